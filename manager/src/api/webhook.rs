//! Wraps the text of a notification in the request that its receiver documents.
//!
//! *Source:* Slack's "incoming webhooks", Discord's "Execute Webhook", the trigger "When a Teams webhook
//! request is received", Google Chat's `spaces.messages.create`, and ntfy's "Publishing".

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Request, Uri};
use serde_json::{Value, json};

/// The form of the messages of a webhook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WebhookForm {
    /// Also for Mattermost and for programs.
    Slack,
    Discord,
    Teams,
    GoogleChat,
    Ntfy,
}

/// Each form, with its prefix in a URL and with the domains that imply it.
const FORMS: [(WebhookForm, &str, &[&str]); 5] = [
    (WebhookForm::Slack, "slack+", &[]),
    (WebhookForm::Discord, "discord+", &["discord.com", "discordapp.com"]),
    (WebhookForm::Teams, "teams+", &["logic.azure.com", "logic.azure.us", "api.powerplatform.com"]),
    (WebhookForm::GoogleChat, "google-chat+", &["chat.googleapis.com"]),
    (WebhookForm::Ntfy, "ntfy+", &["ntfy.sh"]),
];

/// The receiver of notifications. `Debug` omits the URL, because it is a credential.
pub struct Webhook<'a> {
    form: WebhookForm,
    /// The URL without a prefix.
    pub(crate) url: &'a str,
}

impl std::fmt::Debug for Webhook<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Webhook").field("form", &self.form).finish_non_exhaustive()
    }
}

impl<'a> Webhook<'a> {
    /// Reads the form from the prefix of a URL, or else from its host.
    #[must_use]
    pub fn new(url: &'a str) -> Self {
        let named =
            FORMS.iter().find_map(|(form, prefix, _)| Some(Self { form: *form, url: url.strip_prefix(prefix)? }));
        named.unwrap_or_else(|| {
            let uri = url.parse::<Uri>().unwrap_or_default();
            let host = format!(".{}", uri.host().unwrap_or_default().to_ascii_lowercase());
            let implied = FORMS.iter().find(|(.., domains)| domains.iter().any(|it| host.ends_with(&format!(".{it}"))));
            Self { form: implied.map_or(WebhookForm::Slack, |(form, ..)| *form), url }
        })
    }

    /// Returns how many bytes the text of a message may have.
    #[must_use]
    pub fn text_bytes_max(&self) -> usize {
        // Discord refuses more than 2,000 characters, and Slack more than 3,000. The others accept 4,096 bytes.
        if self.form == WebhookForm::Discord { 1_950 } else { 2_900 }
    }

    /// Returns the request for a text without backticks and angle brackets. Programs read `events`.
    ///
    /// # Errors
    /// If the URL is malformed.
    pub fn request(&self, text: &str, swarm: &str, events: &[Value]) -> Result<Request<Bytes>, http::Error> {
        let block = |text: &str| format!("```\n{text}\n```");
        let inert = block(&text.replace('@', "@\u{200b}").replace("://", ":\u{200b}//"));
        let mut url = self.url.to_owned();
        let body = match self.form {
            // Slack shows `blocks`, and Mattermost shows `text`.
            WebhookForm::Slack => {
                let section = json!({"type": "section", "text": {"type": "plain_text", "text": text, "emoji": false}});
                json!({"text": inert, "blocks": [section], "swarm": swarm, "events": events})
            }
            WebhookForm::Discord => {
                url = discord_url(self.url);
                json!({"content": block(text), "allowed_mentions": {"parse": []}})
            }
            // The same hosts serve the workflows of users, which read the other fields.
            WebhookForm::Teams => {
                json!({"type": "message", "attachments": [card(text)], "text": inert, "swarm": swarm, "events": events})
            }
            WebhookForm::GoogleChat => json!({"text": block(text)}),
            WebhookForm::Ntfy => {
                let request = Request::post(url).header(CONTENT_TYPE, "text/plain; charset=utf-8");
                return request.body(text.to_owned().into());
            }
        };
        Request::post(url).header(CONTENT_TYPE, "application/json").body(body.to_string().into())
    }
}

/// Returns the address for Discord's own form. Without `wait`, Discord also accepts what it cannot store.
fn discord_url(url: &str) -> String {
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let mut parameters: Vec<&str> = query.split('&').filter(|it| !it.is_empty() && !it.starts_with("wait=")).collect();
    parameters.push("wait=true");
    format!("{}?{}", path.trim_end_matches("/slack"), parameters.join("&"))
}

/// Returns an Adaptive Card. Unlike a `TextBlock`, a `TextRun` has no Markdown.
fn card(text: &str) -> Value {
    let mut body = Vec::new();
    for paragraph in text.split("\n\n") {
        for (place, line) in paragraph.lines().enumerate() {
            let (spacing, weight) = if place == 0 { ("Medium", "Bolder") } else { ("None", "Default") };
            let run = json!({"type": "TextRun", "text": line, "weight": weight});
            body.push(json!({"type": "RichTextBlock", "spacing": spacing, "inlines": [run]}));
        }
    }
    json!({
        "contentType": "application/vnd.microsoft.card.adaptive",
        "contentUrl": null,
        "content": {
            "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
            "type": "AdaptiveCard",
            "version": "1.2",
            "body": body,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(url: &str) -> Value {
        serde_json::from_slice(Webhook::new(url).request("a\n\nb\nc", "", &[]).unwrap().body()).unwrap()
    }

    #[test]
    fn prefix_or_host_chooses_the_form() {
        for (url, form) in [
            ("https://hooks.slack.com/services/a", WebhookForm::Slack),
            ("https://ptb.Discord.com/api/webhooks/1/a", WebhookForm::Discord),
            ("https://notdiscord.com/discord.com", WebhookForm::Slack),
            ("https://prod-1.westus.logic.azure.com:443/workflows/a?sig=b", WebhookForm::Teams),
            ("https://a.b.environment.api.powerplatform.com:443/powerautomate/a", WebhookForm::Teams),
            ("https://chat.googleapis.com/v1/spaces/a/messages?key=b", WebhookForm::GoogleChat),
            ("https://ntfy.sh/topic", WebhookForm::Ntfy),
            ("ntfy+https://push.example.com/topic", WebhookForm::Ntfy),
            ("slack+https://ntfy.sh/topic?template=yes", WebhookForm::Slack),
        ] {
            assert_eq!(Webhook::new(url).form, form, "{url}");
        }
    }

    #[test]
    fn discord_is_asked_to_confirm_its_own_form() {
        assert_eq!(discord_url("https://d/1/a"), "https://d/1/a?wait=true");
        assert_eq!(discord_url("https://d/1/a/slack?wait=false&thread_id=2"), "https://d/1/a?thread_id=2&wait=true");
    }

    #[test]
    fn each_receiver_gets_its_documented_body() {
        let block = "```\na\n\nb\nc\n```";
        assert_eq!(body("discord+http://h/"), json!({"content": block, "allowed_mentions": {"parse": []}}));
        assert_eq!(body("google-chat+http://h/"), json!({"text": block}));
        assert_eq!(body("teams+http://h/")["attachments"][0]["content"]["body"][2]["inlines"][0]["text"], "c");
        assert_eq!(Webhook::new("ntfy+http://h/").request("a", "", &[]).unwrap().body(), "a");
    }
}
