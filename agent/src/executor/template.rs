//! Replaces Docker's placeholders in environments and hostnames, such as `{{.Task.Slot}}`.

use skep_proto::model::template::{TaskValues, TemplateError};

use crate::order::TaskOrder;

/// Replaces every placeholder in `text`.
///
/// # Errors
/// If a placeholder is unknown or not closed.
pub fn expand(text: &str, order: &TaskOrder, hostname: &str) -> Result<String, TemplateError> {
    let template = &order.template;
    let values = TaskValues {
        service: template.service,
        service_name: &template.service_name,
        service_labels: &template.service_labels,
        node: order.node,
        hostname,
        architecture: std::env::consts::ARCH,
        task: order.task,
        slot: order.slot,
    };
    values.expand(text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::executor::container::tests::order;

    #[test]
    fn all_placeholders_are_replaced() {
        let order = order();
        let cases = [
            ("plain", "plain"),
            ("{{.Service.Name}}-{{.Task.Slot}}", "web-3"),
            ("{{ .Node.Hostname }}", "host"),
            ("{{.Service.Labels.tier}}/{{index .Service.Labels \"a.b\"}}", "gold/dotted"),
            ("{{.Service.Labels.none}}", ""),
            ("x}}y", "x}}y"),
            ("{{\"{{\"}}.Data}}", "{{.Data}}"),
        ];
        for (text, expanded) in cases {
            assert_eq!(expand(text, &order, "host").as_deref(), Ok(expanded), "{text}");
        }
        let ids = expand("{{.Service.ID}} {{.Node.ID}} {{.Task.ID}} {{.Task.Name}}", &order, "host").unwrap();
        let name = format!("web.3.{}", order.task);
        assert_eq!(ids, format!("{} {} {} {name}", order.template.service, order.node, order.task));
    }

    #[test]
    fn slot_placeholder_expands_to_the_node_id_for_global_tasks() {
        let order = TaskOrder { slot: 0, ..order() };
        assert_eq!(expand("{{.Task.Slot}}", &order, ""), Ok(order.node.to_string()));
    }

    #[test]
    fn error_message_contains_the_unknown_placeholder() {
        let error = expand("{{.Task.Colour}}", &order(), "").unwrap_err();
        assert!(error.to_string().starts_with("expand \"{{.Task.Colour}}\": known placeholders are"), "{error}");
        assert!(expand("a{{b", &order(), "").is_err());
    }

    proptest! {
        #[test]
        fn expansion_does_not_panic_on_any_text(text in "[{}. a-zA-Z\"]{0,60}") {
            let _ = expand(&text, &order(), "h");
        }
    }
}
