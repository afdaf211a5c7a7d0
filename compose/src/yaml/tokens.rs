//! Reads the syntax of a file, and computes the memory of its trees before they are built.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScalarStyle};

use super::sys::Libyaml;
use super::tree::{MAP_BYTES, MemoryBudget, YamlNode};
use crate::remark::{Place, Result};

/// Maximum depth of a tree. Real Compose files need eight levels. The limit prevents a stack
/// overflow, because the tree functions are recursive.
const DEPTH_MAX: usize = 48;

/// A scalar, an alias, or the start or end of a list or mapping.
#[derive(Debug)]
pub(super) struct Token {
    pub(super) kind: TokenKind,
    /// The anchor that the token defines. For an alias, this is the anchor that it refers to.
    pub(super) anchor: Option<String>,
    pub(super) tag: Option<String>,
    pub(super) line: usize,
}

#[derive(Debug)]
pub(super) enum TokenKind {
    Scalar {
        text: String,
        is_plain: bool,
    },
    ListStart,
    MapStart,
    End,
    /// [`read`] sets `start` to the position of the token with the anchor.
    Alias {
        start: usize,
    },
}

/// A text that is not YAML.
#[derive(Debug, Default)]
pub(super) struct SyntaxError {
    /// The position of the problem in bytes.
    pub(super) offset: usize,
    pub(super) message: String,
}

type Parsed<T> = std::result::Result<T, SyntaxError>;

/// Returns the tokens of all documents of a file, and adds the size of their trees to the budget.
pub(super) fn read(text: &str, file: &Place, budget: &mut MemoryBudget) -> Result<Vec<Token>> {
    let mut repaired = text.to_owned();
    let error = loop {
        let error = match collect(Libyaml::new(&repaired), file, budget)? {
            Ok(tokens) => return Ok(tokens),
            Err(error) => error,
        };
        if !repaired.get(error.offset..).is_some_and(is_skipped_by_docker) {
            break error;
        }
        // The budget also limits the number of attempts.
        budget.spend(text.len(), file)?;
        repaired.remove(error.offset);
    };
    collect(version_1_2(text), file, budget)?.map_err(|_| {
        let line = 1 + repaired.bytes().take(error.offset).filter(|byte| *byte == b'\n').count();
        file.at_line(line).error(format!("this is not valid YAML: {}", error.message))
    })
}

/// Returns whether the text begins with a character that libyaml refuses and Docker skips: the
/// backslash of `\'`, or a tab in a line without a value.
fn is_skipped_by_docker(rest: &str) -> bool {
    let after_blanks = rest.trim_start_matches([' ', '\t']).chars().next();
    rest.starts_with("\\'") || (rest.starts_with('\t') && matches!(after_blanks, None | Some('#' | '\r' | '\n')))
}

/// Reads a text as YAML 1.2, which has some forms that libyaml refuses, such as `[::1]` and `&a.b`.
fn version_1_2(text: &str) -> impl Iterator<Item = Parsed<Token>> {
    Parser::new_from_str(text).filter_map(|parsed| {
        let Ok((event, span)) = parsed else { return Some(Err(SyntaxError::default())) };
        let (kind, anchor, tag) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                (TokenKind::Scalar { text: text.into_owned(), is_plain: style == ScalarStyle::Plain }, anchor, tag)
            }
            Event::SequenceStart(anchor, tag) => (TokenKind::ListStart, anchor, tag),
            Event::MappingStart(anchor, tag) => (TokenKind::MapStart, anchor, tag),
            Event::SequenceEnd | Event::MappingEnd => (TokenKind::End, 0, None),
            Event::Alias(anchor) => (TokenKind::Alias { start: 0 }, anchor, None),
            _ => return None,
        };
        let tag = tag.map(|tag| format!("{}{}", tag.handle, tag.suffix));
        Some(Ok(Token { kind, anchor: (anchor != 0).then(|| anchor.to_string()), tag, line: span.start.line() }))
    })
}

/// Collects the tokens of one parser and resolves their aliases. After a syntax error, the budget
/// is unchanged.
fn collect(
    parser: impl Iterator<Item = Parsed<Token>>,
    file: &Place,
    budget: &mut MemoryBudget,
) -> Result<Parsed<Vec<Token>>> {
    let (mut tokens, mut spent) = (Vec::new(), budget.clone());
    // The keys of `sizes` and the values of `anchors` are positions in `tokens`.
    let (mut anchors, mut sizes) = (BTreeMap::<String, usize>::new(), BTreeMap::<usize, usize>::new());
    let mut open: Vec<(usize, usize)> = Vec::new();
    for token in parser {
        let mut token = match token {
            Ok(token) => token,
            Err(error) => return Ok(Err(error)),
        };
        let (place, own) = (file.at_line(token.line), (tokens.len(), spent.used()));
        let (bytes, ended) = match &mut token.kind {
            TokenKind::Scalar { text, .. } => (size_of::<YamlNode>() + text.len(), Some(own)),
            TokenKind::ListStart => (size_of::<YamlNode>(), None),
            TokenKind::MapStart => (MAP_BYTES, None),
            TokenKind::End => (0, open.pop()),
            TokenKind::Alias { start } => {
                let name = token.anchor.take().unwrap_or_default();
                let unknown = || place.error(format!("the alias *{name} has no anchor; write &{name} above it"));
                let inside = || place.error("this alias is a part of its own anchor; move it out of the anchor");
                *start = *anchors.get(&name).ok_or_else(unknown)?;
                (*sizes.get(start).ok_or_else(inside)?, None)
            }
        };
        if matches!(token.kind, TokenKind::ListStart | TokenKind::MapStart) {
            check_depth(open.len(), &place)?;
            open.push(own);
        }
        spent.spend(bytes, &place)?;
        anchors.extend(token.anchor.clone().map(|name| (name, tokens.len())));
        tokens.push(token);
        if let Some((start, before)) = ended.filter(|(start, _)| tokens[*start].anchor.is_some()) {
            sizes.insert(start, spent.used() - before);
        }
    }
    *budget = spent;
    Ok(Ok(tokens))
}

pub(super) fn check_depth(depth: usize, place: &Place) -> Result<()> {
    if depth > DEPTH_MAX { Err(place.error(format!("the file has more than {DEPTH_MAX} levels"))) } else { Ok(()) }
}
