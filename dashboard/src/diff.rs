//! Shows the difference between two specs of a service.

use maud::{Html, html};
use skep_api::diff::{DiffLine, lines};
use skep_proto::pb;

use crate::html::shorten;

/// Maximum number of lines of one difference. Further lines are only counted.
const LINES_MAX: usize = 40;

pub(crate) fn between(old: &pb::SpecRecord, new: &pb::SpecRecord) -> Html {
    let [old, new] = [old, new].map(|record| record.spec.clone().unwrap_or_default());
    let lines = lines(&old, &new);
    html! {
        code.diff { @for DiffLine { field, is_new, text } in lines.iter().take(LINES_MAX) {
            @let (name, value) = split_at_value(field, text);
            @let line = html! {
                (shorten(&format!("{field}: {name}")))
                @if !value.is_empty() { details { summary { "value" } (shorten(value)) } }
            };
            @if *is_new { ins.good { "+ " (line) } } @else { del.bad { "− " (line) } }
        } }
        @if lines.is_empty() { p.muted { "No visible field differs." } }
        @if lines.len() > LINES_MAX { p.muted { code { "skep service diff" } " shows " (lines.len() - LINES_MAX) " more lines." } }
    }
}

/// Splits a text before the values of its variables, which a shared screen must not reveal. A hook has its own variables.
fn split_at_value<'a>(field: &str, text: &'a str) -> (&'a str, &'a str) {
    let mark = if field.ends_with("Env") { "=" } else { "Env=" };
    text.split_once(mark).unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_of_a_variable_is_folded() {
        let record = |variable: &str| {
            let container = pb::ContainerSpec { env: vec![variable.to_owned()], ..Default::default() };
            let task = pb::TaskSpec { container: Some(container), ..Default::default() };
            let spec = pb::ServiceSpec { task: Some(task), ..Default::default() };
            pb::SpecRecord { spec: Some(spec), ..Default::default() }
        };
        let page = between(&record("KEY=old"), &record("KEY=new")).into_string();
        assert!(page.contains("+ Env: KEY<details><summary>value</summary>new</details>"), "{page}");
        assert_eq!(split_at_value("PreStop", r#"{Env=["KEY=new"]}"#), ("{", r#"["KEY=new"]}"#));
    }
}
