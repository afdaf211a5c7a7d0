//! Builds the page, as text for `curl` and as HTML for a browser.

/// Values on the page. The server counts the requests, and gets the other values from the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PageValues {
    /// Name of the task, for example `hello.2.x1y2`.
    pub task: String,
    /// Slot of the task.
    pub slot: String,
    /// Hostname of the node.
    pub node: String,
    /// Number of requests that this task has answered, including the current request.
    pub requests: u64,
}

/// Returns the page as text, with one line for each value.
#[must_use]
pub(super) fn text(values: &PageValues) -> String {
    let PageValues { task, slot, node, requests } = values;
    format!("Hello from Skep!\n\ntask:     {task}\nslot:     {slot}\nnode:     {node}\nrequests: {requests}\n")
}

/// Returns the page as HTML.
#[must_use]
pub(super) fn html(values: &PageValues) -> String {
    let row = |name: &str, value: &str| format!("<tr><th>{name}</th><td>{}</td></tr>", escape(value));
    let rows = [
        row("task", &values.task),
        row("slot", &values.slot),
        row("node", &values.node),
        row("requests", &values.requests.to_string()),
    ];
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><title>Hello from Skep</title>\
         <style>body{{font:1.1rem system-ui;margin:4rem auto;max-width:40rem}}th{{text-align:left;padding-right:2rem}}</style>\
         <h1>Hello from Skep!</h1><table>{}</table><p>Reload: another task may answer.</p></html>\n",
        rows.concat()
    )
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_page_shows_the_task_details_and_the_request_count() {
        let values = PageValues { task: "hello.2.<x>".into(), slot: "2".into(), node: "one".into(), requests: 7 };
        for part in ["hello.2.<x>", "slot:     2", "node:     one", "requests: 7"] {
            assert!(text(&values).contains(part), "{part}");
        }
        assert!(html(&values).contains("hello.2.&lt;x&gt;"));
        assert!(!html(&values).contains("<x>"));
    }
}
