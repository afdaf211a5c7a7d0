//! Replaces variables in strings: `$NAME`, `${NAME}`, `${NAME:-default}` and similar forms.

use std::collections::BTreeMap;

use crate::remark::{Place, Remarks, Result};
use crate::yaml::{MemoryBudget, Value, YamlNode};

/// Maximum nesting depth of `${`. A text with deeper nesting is refused.
const NESTING_MAX: usize = 16;

/// Variables by name.
pub(super) type Variables = BTreeMap<String, String>;

/// Replaces variables by their values.
pub(super) struct Interpolator<'a> {
    /// Sets of variables, highest priority first.
    pub(super) variables: &'a [&'a Variables],
    pub(super) remarks: &'a mut Remarks,
    pub(super) budget: &'a mut MemoryBudget,
    /// The variable whose value this is. Messages then quote nothing, because the value may be a password.
    pub(super) private_name: Option<&'a str>,
}

impl Interpolator<'_> {
    /// Replaces the variables in all values of a tree. Keys stay as they are.
    pub(super) fn tree(&mut self, node: &mut YamlNode) -> Result<()> {
        if let Value::Text { text, is_plain } = &mut node.value
            && text.contains('$')
        {
            *text = self.text(text, &node.place)?;
            *is_plain = false;
        }
        node.children_mut().into_iter().try_for_each(|child| self.tree(child))
    }

    pub(super) fn text(&mut self, text: &str, place: &Place) -> Result<String> {
        self.nested(text, place, 0)
    }

    fn nested(&mut self, text: &str, place: &Place, depth: usize) -> Result<String> {
        let (mut done, mut rest) = (String::new(), text);
        while let Some((before, after)) = rest.split_once('$') {
            done.push_str(before);
            let (value, length) = if let Some(inner) = after.strip_prefix('{') {
                let end = closing_brace(inner).filter(|_| depth < NESTING_MAX);
                let end = end.ok_or_else(|| place.error("a \"${\" has no \"}\"; write $$ for a dollar sign"))?;
                (self.braced(&inner[..end], place, depth)?, end + 2)
            } else {
                match name_length(after) {
                    0 => ("$".to_owned(), usize::from(after.starts_with('$'))),
                    length => (self.value_or_notice(&after[..length], place), length),
                }
            };
            self.budget.spend(value.len(), place)?;
            done.push_str(&value);
            rest = &after[length..];
        }
        Ok(done + rest)
    }

    /// Evaluates the expression between `${` and `}`.
    fn braced(&mut self, inner: &str, place: &Place, depth: usize) -> Result<String> {
        let (name, rest) = inner.split_at(name_length(inner));
        let (must_be_filled, operation) = rest.strip_prefix(':').map_or((false, rest), |operation| (true, operation));
        let value = self.value(name).filter(|value| !(must_be_filled && value.is_empty()));
        match (operation.split_at_checked(1).filter(|_| !name.is_empty()), value) {
            _ if rest.is_empty() && !name.is_empty() => Ok(self.value_or_notice(name, place)),
            (Some(("-" | "?", _)), Some(value)) => Ok(value),
            (Some(("-", other)), None) | (Some(("+", other)), Some(_)) => self.nested(other, place, depth + 1),
            (Some(("+", _)), None) => Ok(String::new()),
            (Some(("?", reason)), None) => {
                let reason = self.nested(reason, place, depth + 1)?;
                let reason = if reason.is_empty() { "set it in the environment or in .env" } else { &reason };
                self.remarks.lacks_variable = true;
                self.remarks.miss(place, format!("the variable {name} needs a value: {reason}"));
                Ok(String::new())
            }
            _ if self.private_name.is_some() => Err(place.error("a ${ in the value begins no variable; put the value in single quotes")),
            _ => Err(place.error(format!(
                "\"${{{inner}}}\" is not a variable; write ${{NAME}}, ${{NAME:-default}} or ${{NAME:?error}}, or $$ for a \
                 dollar sign"
            ))),
        }
    }

    fn value(&mut self, name: &str) -> Option<String> {
        self.remarks.used_variables.insert(name.to_owned());
        self.variables.iter().find_map(|variables| variables.get(name)).cloned()
    }

    fn value_or_notice(&mut self, name: &str, place: &Place) -> String {
        self.value(name).unwrap_or_else(|| {
            let message = match self.private_name {
                Some(own) => format!(
                    "the value of {own} loses a part after a $, which names no variable; put the value in single quotes"
                ),
                None => format!("the variable {name} is not set, so it is empty"),
            };
            self.remarks.notice(place, message);
            String::new()
        })
    }
}

/// Returns the length of the variable name at the start of a text.
fn name_length(text: &str) -> usize {
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return 0;
    }
    text.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').count()
}

/// Returns the position of the matching `}`. The text begins after the opening `{`.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 1_usize;
    text.bytes().position(|byte| {
        open = open + usize::from(byte == b'{') - usize::from(byte == b'}');
        open == 0
    })
}
