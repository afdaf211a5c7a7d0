//! Reads the syntax of a file, and computes the memory of its trees before they are built.

use std::collections::BTreeMap;

use super::sys::Libyaml;
use super::tree::{MAP_BYTES, MemoryBudget, YamlNode};
use crate::remark::{ComposeError, Place, Result};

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
#[derive(Debug)]
pub(super) struct SyntaxError {
    /// The position of the problem in bytes.
    pub(super) offset: usize,
    pub(super) message: String,
}

impl SyntaxError {
    fn explain(&self, text: &str, file: &Place) -> ComposeError {
        let line = 1 + text.bytes().take(self.offset).filter(|byte| *byte == b'\n').count();
        let advice = match text.as_bytes().get(self.offset) {
            Some(b'\t') => "; replace the tab with spaces",
            Some(b'\\') => "; remove the backslash, or write \\\\ to keep it",
            Some(b':') => "; if this colon belongs to a value, put quotes around the value",
            _ => "",
        };
        file.at_line(line).error(format!("this is not valid YAML: {}{advice}", self.message))
    }
}

/// Returns the tokens of all documents of a file with their aliases resolved, and adds the size of
/// their trees to the budget.
pub(super) fn read(text: &str, file: &Place, budget: &mut MemoryBudget) -> Result<Vec<Token>> {
    let mut tokens = Vec::new();
    // The keys of `sizes` and the values of `anchors` are positions in `tokens`.
    let (mut anchors, mut sizes) = (BTreeMap::<String, usize>::new(), BTreeMap::<usize, usize>::new());
    let mut open: Vec<(usize, usize)> = Vec::new();
    for token in Libyaml::new(text) {
        let mut token = token.map_err(|error| error.explain(text, file))?;
        let (place, own) = (file.at_line(token.line), (tokens.len(), budget.used()));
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
        budget.spend(bytes, &place)?;
        if let Some(name) = &token.anchor {
            anchors.insert(name.clone(), tokens.len());
        }
        tokens.push(token);
        if let Some((start, before)) = ended.filter(|(start, _)| tokens[*start].anchor.is_some()) {
            sizes.insert(start, budget.used() - before);
        }
    }
    Ok(tokens)
}

pub(super) fn check_depth(depth: usize, place: &Place) -> Result<()> {
    if depth > DEPTH_MAX { Err(place.error(format!("the file has more than {DEPTH_MAX} levels"))) } else { Ok(()) }
}
