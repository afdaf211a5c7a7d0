//! Builds the syntax tree from the tokens by recursive descent.

use serde_json::Value;

use super::functions;
use super::lexer::{Lexeme, Token};
use super::tree::{
    BranchKind, LocatedProblem, OperandKind, Pipeline, Span, TemplateBranch, TemplateCommand, TemplateNode,
    TemplateOperand,
};

type ParseResult<T> = Result<T, LocatedProblem>;

/// Maximum nesting depth of blocks and parentheses. A deeper template is rejected, so that it
/// cannot overflow the stack. Real templates have only a few levels.
const MAX_DEPTH: usize = 64;

/// Keywords of the language. No function can have one of these names.
const KEYWORDS: [&str; 10] = ["if", "else", "end", "range", "with", "break", "continue", "define", "template", "block"];

/// Builds the syntax tree of a whole template. `length` is the length of the source in bytes.
pub(super) fn parse(lexemes: &[Lexeme], length: usize) -> ParseResult<Vec<TemplateNode>> {
    let variables = vec!["$".to_owned()];
    let mut parser = Parser { lexemes, next: 0, length, variables, depth: 0, loops: 0 };
    let (nodes, stop) = parser.nodes()?;
    match stop {
        Stop::Source => Ok(nodes),
        Stop::End => parser.unexpected("{{end}}".to_owned(), "text or an action"),
        Stop::Else => parser.unexpected("{{else}}".to_owned(), "text or an action"),
    }
}

/// The token that ended a block: the end of the source, `{{end}}` or `{{else`. After `{{else`, the
/// caller must still read the rest of the action, which can be `}}` or `if ...}}`.
enum Stop {
    Source,
    End,
    Else,
}

struct Parser<'a> {
    lexemes: &'a [Lexeme],
    next: usize,
    length: usize,
    variables: Vec<String>,
    depth: usize,
    loops: usize,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> Option<&'a Token> {
        self.lexemes.get(self.next).map(|lexeme| &lexeme.token)
    }

    fn peek_word(&self) -> Option<&'a str> {
        match self.peek() {
            Some(Token::Word(word)) => Some(word),
            _ => None,
        }
    }

    fn is_sign(&self, offset: usize, sign: &str) -> bool {
        matches!(self.lexemes.get(self.next + offset), Some(Lexeme { token: Token::Sign(found), .. }) if *found == sign)
    }

    /// Returns the position of the next token, or the end of the source.
    fn here(&self) -> Span {
        self.lexemes.get(self.next).map_or(Span { start: self.length, end: self.length }, |lexeme| lexeme.span)
    }

    fn fault<T>(&self, problem: String) -> ParseResult<T> {
        Err(LocatedProblem { span: self.here(), problem })
    }

    fn unexpected<T>(&self, found: String, wanted: &'static str) -> ParseResult<T> {
        self.fault(format!("unexpected {found}, expected {wanted}"))
    }

    fn unexpected_next<T>(&self, wanted: &'static str) -> ParseResult<T> {
        let found = match self.peek() {
            None => "the end".to_owned(),
            Some(token) => describe(token),
        };
        self.unexpected(found, wanted)
    }

    fn expect_close(&mut self) -> ParseResult<()> {
        if self.peek() == Some(&Token::Close) {
            self.next += 1;
            return Ok(());
        }
        self.unexpected_next("}}")
    }

    fn enter(&mut self) -> ParseResult<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return self.fault(format!("blocks and parentheses are nested more than {MAX_DEPTH} levels deep"));
        }
        Ok(())
    }

    /// Parses syntax tree nodes until the end of the source, `{{end}}` or `{{else`.
    fn nodes(&mut self) -> ParseResult<(Vec<TemplateNode>, Stop)> {
        let mut nodes = Vec::new();
        while let Some(token) = self.peek() {
            self.next += 1;
            if let Token::Text(text) = token {
                nodes.push(TemplateNode::Text(text.clone()));
                continue;
            }
            match self.peek_word() {
                Some("end") => {
                    self.next += 1;
                    self.expect_close()?;
                    return Ok((nodes, Stop::End));
                }
                Some("else") => {
                    self.next += 1;
                    return Ok((nodes, Stop::Else));
                }
                _ => nodes.push(self.node()?),
            }
        }
        Ok((nodes, Stop::Source))
    }

    /// Parses one action. Its `{{` has already been read.
    fn node(&mut self) -> ParseResult<TemplateNode> {
        match self.peek_word() {
            Some("if") => self.branch(BranchKind::If, "if"),
            Some("with") => self.branch(BranchKind::With, "with"),
            Some("range") => self.branch(BranchKind::Range, "range"),
            Some("break") => self.jump(TemplateNode::Break, "break"),
            Some("continue") => self.jump(TemplateNode::Continue, "continue"),
            Some(word @ ("define" | "template" | "block")) => {
                self.fault(format!("{} is not supported: write its text directly at this place", in_braces(word)))
            }
            _ => {
                let pipeline = self.pipeline(1)?;
                self.expect_close()?;
                Ok(TemplateNode::Action(pipeline))
            }
        }
    }

    fn jump(&mut self, node: TemplateNode, word: &'static str) -> ParseResult<TemplateNode> {
        if self.loops == 0 {
            return self.fault(in_braces(word) + " is outside of {{range}}");
        }
        self.next += 1;
        self.expect_close()?;
        Ok(node)
    }

    /// Parses `if`, `with` or `range`, from the keyword to `{{end}}`. Variables that are declared
    /// in the block go out of scope at its end.
    fn branch(&mut self, kind: BranchKind, word: &'static str) -> ParseResult<TemplateNode> {
        let opening = self.here();
        self.enter()?;
        self.next += 1;
        let known = self.variables.len();
        let pipeline = self.pipeline(if kind == BranchKind::Range { 2 } else { 1 })?;
        self.expect_close()?;
        let (body, stop) = self.body(kind)?;
        let otherwise = match stop {
            Stop::End => Vec::new(),
            Stop::Else => self.otherwise(kind)?,
            Stop::Source => return Err(LocatedProblem { span: opening, problem: in_braces(word) + " has no {{end}}" }),
        };
        self.variables.truncate(known);
        self.depth -= 1;
        Ok(TemplateNode::Branch(Box::new(TemplateBranch { kind, pipeline, body, otherwise })))
    }

    fn body(&mut self, kind: BranchKind) -> ParseResult<(Vec<TemplateNode>, Stop)> {
        let inside = usize::from(kind == BranchKind::Range);
        self.loops += inside;
        let known = self.variables.len();
        let body = self.nodes()?;
        self.variables.truncate(known);
        self.loops -= inside;
        Ok(body)
    }

    /// Parses an `else` branch, starting after the `else` keyword. The branch is a plain block, an
    /// `else if` or an `else with`. A single `{{end}}` closes the whole chain of branches.
    fn otherwise(&mut self, kind: BranchKind) -> ParseResult<Vec<TemplateNode>> {
        match (self.peek_word(), kind) {
            (Some("if"), BranchKind::If | BranchKind::With) => Ok(vec![self.branch(BranchKind::If, "if")?]),
            (Some("with"), BranchKind::If | BranchKind::With) => Ok(vec![self.branch(BranchKind::With, "with")?]),
            _ => {
                self.expect_close()?;
                match self.nodes()? {
                    (nodes, Stop::End) => Ok(nodes),
                    (_, Stop::Source) => self.fault("{{else}} has no {{end}}".to_owned()),
                    (_, Stop::Else) => self.unexpected("a second {{else}}".to_owned(), "{{end}}"),
                }
            }
        }
    }

    /// Parses a pipeline up to `}}` or `)`. The parameter `most` is the maximum number of variables
    /// that the pipeline may declare or assign.
    fn pipeline(&mut self, most: usize) -> ParseResult<Pipeline> {
        let (variables, assigns) = self.declaration(most)?;
        let mut commands = vec![self.command()?];
        while self.is_sign(0, "|") {
            self.next += 1;
            commands.push(self.command()?);
        }
        // Declare the new variables only after the pipeline is parsed. So in `$x := $x`, the second
        // `$x` refers to the earlier variable.
        if assigns {
            for name in &variables {
                self.known(name)?;
            }
        } else {
            self.variables.extend(variables.iter().cloned());
        }
        Ok(Pipeline { variables, assigns, commands })
    }

    fn declaration(&mut self, most: usize) -> ParseResult<(Vec<String>, bool)> {
        let mut names = Vec::new();
        let mut offset = 0;
        while let Some(Lexeme { token: Token::Variable(name, path), .. }) = self.lexemes.get(self.next + offset) {
            names.push(name.clone());
            let declares = self.is_sign(offset + 1, ":=");
            if path.is_empty() && names.len() <= most && (declares || self.is_sign(offset + 1, "=")) {
                self.next += offset + 2;
                return Ok((names, !declares));
            }
            if !self.is_sign(offset + 1, ",") {
                break;
            }
            offset += 2;
        }
        Ok((Vec::new(), false))
    }

    fn command(&mut self) -> ParseResult<TemplateCommand> {
        let mut operands = Vec::new();
        while !self.command_ends() {
            operands.push(self.operand()?);
        }
        if operands.is_empty() {
            self.unexpected_next("a value or a function")
        } else {
            Ok(TemplateCommand { operands })
        }
    }

    fn command_ends(&self) -> bool {
        matches!(self.peek(), None | Some(Token::Close)) || self.is_sign(0, "|") || self.is_sign(0, ")")
    }

    fn operand(&mut self) -> ParseResult<TemplateOperand> {
        let span = self.here();
        let kind = match self.peek() {
            Some(Token::Literal(value)) => OperandKind::Literal(value.clone()),
            Some(Token::Path(names)) => OperandKind::Field(names.clone()),
            Some(Token::Variable(name, names)) => {
                self.known(name)?;
                OperandKind::Variable(name.clone(), names.clone())
            }
            Some(Token::Word(word)) => self.word(word)?,
            Some(Token::Sign("(")) => return self.nested(),
            _ => return self.unexpected_next("a value or a function"),
        };
        self.next += 1;
        Ok(TemplateOperand { span, kind })
    }

    fn nested(&mut self) -> ParseResult<TemplateOperand> {
        let start = self.here().start;
        self.enter()?;
        self.next += 1;
        let pipeline = self.pipeline(1)?;
        if !self.is_sign(0, ")") {
            return self.unexpected_next(")");
        }
        let mut end = self.here().end;
        self.next += 1;
        let mut names = Vec::new();
        if let Some(Lexeme { token: Token::Path(path), is_adjacent: true, span }) = self.lexemes.get(self.next) {
            names.clone_from(path);
            end = span.end;
            self.next += 1;
        }
        self.depth -= 1;
        Ok(TemplateOperand { span: Span { start, end }, kind: OperandKind::Nested(Box::new(pipeline), names) })
    }

    fn word(&self, word: &str) -> ParseResult<OperandKind> {
        match word {
            "true" => return Ok(OperandKind::Literal(Value::Bool(true))),
            "false" => return Ok(OperandKind::Literal(Value::Bool(false))),
            "nil" => return Ok(OperandKind::Literal(Value::Null)),
            _ if KEYWORDS.contains(&word) => return self.unexpected_next("a value or a function"),
            _ => (),
        }
        match functions::NAMES.iter().find(|name| **name == word) {
            Some(name) => Ok(OperandKind::Function(name)),
            None => {
                let known = functions::NAMES.join(", ");
                self.fault(format!("function {word:?} is not defined; the functions are {known}"))
            }
        }
    }

    fn known(&self, name: &String) -> ParseResult<()> {
        if self.variables.contains(name) { Ok(()) } else { self.fault(format!("variable {name} is not defined")) }
    }
}

fn describe(token: &Token) -> String {
    match token {
        Token::Text(_) => "text".to_owned(),
        Token::Open => "{{".to_owned(),
        Token::Close => "}}".to_owned(),
        Token::Word(word) => word.clone(),
        Token::Path(names) => format!(".{}", names.join(".")),
        Token::Variable(name, _) => name.clone(),
        Token::Literal(value) => value.to_string(),
        Token::Sign(sign) => (*sign).to_owned(),
    }
}

/// Returns a keyword as a template has it, such as `{{if}}`.
fn in_braces(word: &str) -> String {
    ["{{", word, "}}"].concat()
}
