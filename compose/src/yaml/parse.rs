//! Builds trees from the events of the YAML parser. Resolves aliases and the merge key `<<`.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput, Tag};

use super::tree::{Map, MemoryBudget, MergeTag, Value, YamlNode};
use crate::remark::{Place, Result};

/// Maximum depth of a tree. Real Compose files need eight levels. The limit prevents a stack
/// overflow, because the tree functions are recursive.
const DEPTH_MAX: usize = 48;

/// Parses a file and returns its non-empty YAML documents.
pub(crate) fn parse(text: &str, file: &Place, budget: &mut MemoryBudget) -> Result<Vec<YamlNode>> {
    let mut builder = TreeBuilder { events: Parser::new_from_str(text), file, anchors: BTreeMap::new(), budget };
    let mut documents = Vec::new();
    loop {
        match builder.next()? {
            (Event::StreamEnd, _) => break,
            (Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd, _) => {}
            (event, place) => documents.push(builder.node(event, place, 0)?),
        }
    }
    documents.retain(|document| !matches!(document.value, Value::Null));
    Ok(documents)
}

struct TreeBuilder<'a> {
    events: Parser<'a, StrInput<'a>>,
    file: &'a Place,
    anchors: BTreeMap<usize, YamlNode>,
    budget: &'a mut MemoryBudget,
}

impl<'a> TreeBuilder<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Place)> {
        match self.events.next_event() {
            Some(Ok((event, span))) => Ok((event, self.file.at_line(span.start.line()))),
            Some(Err(error)) => {
                Err(self.file.at_line(error.marker().line()).error(format!("this is not valid YAML: {}", error.info())))
            }
            None => Ok((Event::StreamEnd, self.file.clone())),
        }
    }

    fn node(&mut self, event: Event<'a>, place: Place, depth: usize) -> Result<YamlNode> {
        check_depth(depth, &place)?;
        self.budget.spend(size_of::<YamlNode>(), &place)?;
        let (value, anchor, tag) = match event {
            Event::Alias(anchor) => return self.alias(anchor, &place, depth),
            Event::Scalar(text, style, anchor, tag) => {
                let is_text = tag.as_ref().is_some_and(|tag| tag.is_yaml_core_schema() && tag.suffix == "str");
                (scalar(text.into_owned(), style == ScalarStyle::Plain && !is_text), anchor, tag)
            }
            Event::SequenceStart(anchor, tag) => (self.list(depth)?, anchor, tag),
            Event::MappingStart(anchor, tag) => (self.map(depth)?, anchor, tag),
            _ => return Err(place.error("this is not valid YAML: a value is missing")),
        };
        let node = YamlNode { tag: merge_tag(tag.as_deref(), &place)?, place, value };
        if anchor != 0 {
            self.anchors.insert(anchor, self.budget.copy(&node, &node.place)?);
        }
        Ok(node)
    }

    fn alias(&mut self, anchor: usize, place: &Place, depth: usize) -> Result<YamlNode> {
        let node = self.anchors.get(&anchor);
        let node =
            node.ok_or_else(|| place.error("this alias is a part of its own anchor; move it out of the anchor"))?;
        check_depth(depth + node.depth(), place)?;
        self.budget.copy(node, place)
    }

    fn list(&mut self, depth: usize) -> Result<Value> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd, _) => return Ok(Value::List(items)),
                (event, place) => items.push(self.node(event, place, depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Value> {
        let (mut own, mut inherited) = (Map::new(), Map::new());
        loop {
            let key = match self.next()? {
                (Event::MappingEnd, _) => break,
                (event, place) => self.node(event, place, depth + 1)?,
            };
            let (event, place) = self.next()?;
            let node = YamlNode { place: key.place.clone(), ..self.node(event, place, depth + 1)? };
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

fn check_depth(depth: usize, place: &Place) -> Result<()> {
    if depth > DEPTH_MAX { Err(place.error(format!("the file has more than {DEPTH_MAX} levels"))) } else { Ok(()) }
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

fn merge_tag(tag: Option<&Tag>, place: &Place) -> Result<MergeTag> {
    let Some(tag) = tag.filter(|tag| !tag.is_yaml_core_schema()) else { return Ok(MergeTag::Merge) };
    match tag.suffix.as_str() {
        "reset" => Ok(MergeTag::Reset),
        "override" => Ok(MergeTag::Override),
        _ => Err(place.error(format!("the tag {tag} is unknown; use !reset or !override, or put the text in quotes"))),
    }
}
