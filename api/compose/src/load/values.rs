//! Converts the numbers and booleans in variables, labels and options to texts, as Docker does.

use crate::remark::Remarks;
use crate::yaml::{TEXT_MAPS, TypedScalar, Value, YamlNode};

/// Converts the values of all services and objects. Adds a notice if a text differs from the file.
pub(super) fn convert_to_texts(document: &mut YamlNode, remarks: &mut Remarks) {
    for object in document.children_mut().into_iter().flat_map(YamlNode::children_mut) {
        below(object, remarks);
    }
}

fn below(node: &mut YamlNode, remarks: &mut Remarks) {
    for key in TEXT_MAPS {
        let values = node.get_mut(key).and_then(YamlNode::map_mut).into_iter().flatten();
        values.for_each(|(name, value)| convert(name, value, remarks));
    }
    node.children_mut().into_iter().for_each(|child| below(child, remarks));
}

fn convert(name: &str, node: &mut YamlNode, remarks: &mut Remarks) {
    let Value::Text { text, is_plain: true } = &node.value else { return };
    let Some(converted) = TypedScalar::of(text).map(|value| value.to_string()) else { return };
    if converted != *text {
        let message = format!("{name} gets the value {converted}, as in Docker; put quotes around {text} to keep it");
        remarks.notice(&node.place, message);
    }
    node.value = Value::Text { text: converted, is_plain: false };
}
