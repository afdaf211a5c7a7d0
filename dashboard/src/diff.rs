//! Shows the difference between two specs of a service.

use maud::{Html, html};
use skep_api::diff::{DiffLine, lines};
use skep_proto::pb;

use crate::html::shorten;

/// Maximum number of lines of one difference. Further lines are only counted.
const LINES_MAX: usize = 40;

pub(crate) fn between(old: &pb::SpecRecord, new: &pb::SpecRecord) -> Html {
    let [old, new] = [old, new].map(|record| record.spec.clone().unwrap_or_default());
    of_specs(&old, &new)
}

pub(crate) fn of_specs(old: &pb::ServiceSpec, new: &pb::ServiceSpec) -> Html {
    let lines = lines(old, new);
    html! {
        code.diff { @for found in lines.iter().take(LINES_MAX) {
            @let DiffLine { field, is_new, .. } = found;
            @let (name, value) = found.split_at_value();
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
        let hook = DiffLine { field: "PreStop".to_owned(), is_new: true, text: r#"{Env=["KEY=new"]}"#.to_owned() };
        assert_eq!(hook.split_at_value(), ("{", r#"["KEY=new"]}"#));
    }
}
