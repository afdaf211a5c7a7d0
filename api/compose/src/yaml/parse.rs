//! Builds trees from the tokens of a file. Resolves aliases and the merge key `<<`.

use super::tokens::{self, Token, TokenKind, check_depth};
use super::tree::{Map, MemoryBudget, MergeTag, Value, YamlNode};
use crate::remark::{Place, Result};

/// The beginning of the standard tags, such as `!!str`.
const STANDARD_TAG: &str = "tag:yaml.org,2002:";

/// Parses a file and returns its non-empty YAML documents.
pub(crate) fn parse(text: &str, file: &Place, budget: &mut MemoryBudget) -> Result<Vec<YamlNode>> {
    let mut builder = TreeBuilder { tokens: &tokens::read(text, file, budget)?, next: 0, file };
    let mut documents = builder.list(0)?;
    documents.retain(|document| !matches!(document.value, Value::Null));
    Ok(documents)
}

struct TreeBuilder<'a> {
    tokens: &'a [Token],
    /// The position of the next token.
    next: usize,
    file: &'a Place,
}

impl TreeBuilder<'_> {
    /// Returns the next node. Returns `None` at the end of a list, a mapping or the file.
    fn node(&mut self, depth: usize) -> Result<Option<YamlNode>> {
        let Some(token) = self.tokens.get(self.next) else { return Ok(None) };
        self.next += 1;
        let (place, tag) = (self.file.at_line(token.line), token.tag.as_deref());
        check_depth(depth, &place)?;
        let value = match &token.kind {
            TokenKind::End => return Ok(None),
            TokenKind::Alias { start } => return TreeBuilder { next: *start, ..*self }.node(depth),
            TokenKind::Scalar { text, is_plain } => {
                let is_text = tag.is_some_and(|tag| tag.strip_prefix(STANDARD_TAG) == Some("str"));
                scalar(text.clone(), *is_plain && !is_text)
            }
            TokenKind::ListStart => Value::List(self.list(depth + 1)?),
            TokenKind::MapStart => self.map(depth + 1)?,
        };
        Ok(Some(YamlNode { tag: merge_tag(tag, &place)?, place, value }))
    }

    fn list(&mut self, depth: usize) -> Result<Vec<YamlNode>> {
        let mut items = Vec::new();
        while let Some(item) = self.node(depth)? {
            items.push(item);
        }
        items.shrink_to_fit();
        Ok(items)
    }

    fn map(&mut self, depth: usize) -> Result<Value> {
        let (mut own, mut inherited) = (Map::new(), Map::new());
        while let Some(key) = self.node(depth)? {
            let node =
                self.node(depth)?.ok_or_else(|| key.place.error("this is not valid YAML: a value is missing"))?;
            let node = YamlNode { place: key.place.clone(), ..node };
            match key.value {
                Value::Text { text, is_plain: true } if text == "<<" => inherit(node, &mut inherited)?,
                Value::Text { text, .. } => {
                    if let Some(first) = own.insert(text.clone(), node) {
                        let line = first.place.line;
                        return Err(key.place.error(format!("the key {text:?} is already in line {line}; remove one")));
                    }
                }
                _ => return Err(key.place.error("a key must be a text; put quotes around a value that begins with {")),
            }
        }
        inherited.append(&mut own);
        Ok(Value::Map(inherited))
    }
}

fn scalar(text: String, is_plain: bool) -> Value {
    let is_null = is_plain && matches!(text.as_str(), "" | "~" | "null" | "Null" | "NULL");
    if is_null { Value::Null } else { Value::Text { text, is_plain } }
}

/// Adds the entries of the mappings to which a merge key (`<<`) refers. If several mappings have
/// the same key, the first mapping wins.
fn inherit(node: YamlNode, inherited: &mut Map) -> Result<()> {
    match node.value {
        Value::Map(mut map) => {
            map.append(inherited);
            *inherited = map;
            Ok(())
        }
        Value::List(items) => items.into_iter().try_for_each(|item| inherit(item, inherited)),
        _ => Err(node.place.error("\"<<\" needs a mapping or a list of mappings, as in <<: *defaults")),
    }
}

fn merge_tag(tag: Option<&str>, place: &Place) -> Result<MergeTag> {
    let Some(tag) = tag.filter(|tag| *tag != "!" && !tag.starts_with(STANDARD_TAG)) else { return Ok(MergeTag::Merge) };
    match tag {
        "!reset" => Ok(MergeTag::Reset),
        "!override" => Ok(MergeTag::Override),
        _ => Err(place.error(format!("the tag {tag} is unknown; use !reset or !override, or put the text in quotes"))),
    }
}
