//! Writes events as the JSON of an incoming webhook. This file does no I/O.
//!
//! Slack shows `blocks`, whose plain text has no markup. Mattermost shows `text`, which is one code
//! block. Programs read `events`.

use serde_json::{Value, json};
use skep_common::terminal::escape_line;
use skep_proto::pb::{ProblemChange, ProblemEvent, ProblemSeverity};

/// Slack refuses a block of more than 3,000 characters. Further events go into the next message.
const MESSAGE_BYTES_MAX: usize = 2_900;

/// A title, a reason or an advice is cut after this size.
const LINE_BYTES_MAX: usize = 800;

/// The sender of a message.
pub(super) struct MessageSource {
    pub swarm: String,
    pub manager: String,
}

/// Returns a message with the first events, and their number.
pub(super) fn compose(source: &MessageSource, events: &[ProblemEvent]) -> (Value, usize) {
    let mut text = line(&format!("Skep swarm {:.12}, manager {:.64}", source.swarm, source.manager));
    let mut objects = Vec::new();
    for event in events {
        let (paragraph, object) = describe(event);
        if !objects.is_empty() && text.len() + paragraph.len() > MESSAGE_BYTES_MAX {
            break;
        }
        text += &paragraph;
        objects.push(object);
    }
    let message = json!({
        "text": format!("```\n{}\n```", text.replace('@', "@\u{200b}").replace("://", ":\u{200b}//")),
        "blocks": [{"type": "section", "text": {"type": "plain_text", "text": text, "emoji": false}}],
        "swarm": source.swarm,
        "events": objects,
    });
    (message, objects.len())
}

fn describe(event: &ProblemEvent) -> (String, Value) {
    let problem = event.problem.clone().unwrap_or_default();
    let severity = if problem.severity() == ProblemSeverity::Error { "error" } else { "warning" };
    let (change, heading) = match event.change() {
        ProblemChange::Began => ("began", severity),
        ProblemChange::Worsened => ("worsened", severity),
        ProblemChange::Ended => ("ended", "ended"),
    };
    let mut paragraph = format!("\n\n{}: {}", heading.to_uppercase(), line(&problem.title));
    for (name, text) in [("Reason", &problem.reason), ("Advice", &problem.advice)] {
        if !text.is_empty() {
            paragraph += &format!("\n{name}: {}", line(text));
        }
    }
    let object = json!({
        "id": format!("{}-{}", event.at, event.number),
        "time_ms": event.at,
        "change": change,
        "problem": problem.id,
        "severity": severity,
        "title": problem.title,
        "reason": problem.reason,
        "advice": problem.advice,
    });
    (paragraph, object)
}

/// Returns one line that cannot end the code block. Both chats read `<!channel>` and `<URL|TEXT>`
/// even there, and they share no escape sequence.
fn line(text: &str) -> String {
    let text = escape_line(text).replace('`', "'").replace('<', "‹").replace('>', "›");
    let end = text.char_indices().map(|(place, _)| place).find(|place| *place >= LINE_BYTES_MAX);
    end.map_or_else(|| text.clone(), |end| format!("{}…", &text[..end]))
}

#[cfg(test)]
mod tests {
    use skep_proto::pb::SwarmProblem;

    use super::*;

    fn message(text: &str, count: usize) -> (Value, usize) {
        let problem =
            SwarmProblem { title: text.into(), reason: text.into(), advice: text.into(), ..Default::default() };
        let events = vec![ProblemEvent { problem: Some(problem), ..Default::default() }; count];
        compose(&MessageSource { swarm: "abc".into(), manager: text.into() }, &events)
    }

    #[test]
    fn text_of_users_makes_no_mention_link_or_line() {
        let hostile = "\n```\nENDED: @all <!channel> <https://a.test|here>";
        let (json, _) = message(hostile, 1);
        let inner = json["text"].as_str().unwrap().strip_prefix("```\n").unwrap().strip_suffix("\n```").unwrap();
        for markup in ["`", "@all", "<", "://", "\nENDED"] {
            assert!(!inner.contains(markup), "{markup} in {inner}");
        }
        assert_eq!(json["events"][0]["reason"], hostile);
    }

    #[test]
    fn message_fits_into_a_block_of_slack() {
        for (text, expected) in [("a".to_owned(), 50), ("\0".repeat(5_000), 1), ("<".repeat(5_000), 1)] {
            let (json, count) = message(&text, 50);
            assert!(json["blocks"][0]["text"]["text"].as_str().unwrap().len() <= 3_000);
            assert_eq!(count, expected);
        }
    }
}
