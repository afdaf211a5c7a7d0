//! Events and their filters.

use skep_engine::event::{Event, EventKind};
use skep_wire::bodies::{Actor, EventMessage};

use crate::request::Filters;

/// Actions that contain details after a colon, for example `health_status: healthy`. A filter can
/// leave out the details.
const ACTIONS_WITH_DETAILS: [&str; 3] = ["health_status", "exec_create", "exec_start"];

pub(crate) fn event_message(event: &Event) -> EventMessage {
    let is_old_kind = matches!(event.kind, EventKind::Container | EventKind::Image);
    let id = Some(&event.id).filter(|id| is_old_kind && !id.is_empty()).cloned();
    let image = event.attributes.get("image").cloned();
    EventMessage {
        status: is_old_kind.then(|| event.action.clone()),
        id,
        from: image.filter(|_| event.kind == EventKind::Container),
        kind: event.kind.name().to_owned(),
        action: event.action.clone(),
        actor: Actor { id: event.id.clone(), attributes: event.attributes.clone() },
        scope: event.kind.scope().to_owned(),
        time: event.at_ns / 1_000_000_000,
        time_nano: event.at_ns,
    }
}

/// Returns whether a client with these filters wants the event. As in Docker, unknown filters are
/// ignored.
pub(crate) fn wants_event(filters: &Filters, event: &Event) -> bool {
    let name = event.attributes.get("name").map_or("", String::as_str);
    // A filter that is named after an object kind, such as `container` or `volume`, rejects all
    // events about other kinds of objects.
    let kinds = ["container", "volume", "network", "daemon", "plugin", "node", "service", "secret", "config"];
    let is_named = |kind: &&str| {
        !filters.has(kind)
            || (event.kind.name() == *kind
                && (filters.allows_prefix_of(kind, &event.id) || filters.allows_prefix_of(kind, name)))
    };
    filters.allows("type", event.kind.name())
        && filters.allows("scope", event.kind.scope())
        && wants_action(filters, &event.action)
        && filters.allows_labels(&event.attributes)
        && kinds.iter().all(is_named)
        && wants_image(filters, event)
}

fn wants_action(filters: &Filters, action: &str) -> bool {
    let is_short = |wanted: &str| {
        ACTIONS_WITH_DETAILS.contains(&wanted) && action.split_once(':').is_some_and(|(start, _)| start == wanted)
    };
    filters.allows("event", action) || filters.values("event").any(is_short)
}

/// Returns whether the event matches the `image` filter. The event must be about one of the
/// filter's images, or about a container that uses such an image. The filter may omit the image
/// tag.
fn wants_image(filters: &Filters, event: &Event) -> bool {
    let attribute = if event.kind == EventKind::Image { "name" } else { "image" };
    let name = event.attributes.get(attribute).map_or("", String::as_str);
    let texts = [event.id.as_str(), name];
    texts.iter().any(|text| filters.allows("image", text) || filters.allows("image", without_tag(text)))
}

fn without_tag(name: &str) -> &str {
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: EventKind, action: &str, id: &str, attributes: &[(&str, &str)]) -> Event {
        let attributes = attributes.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Event { at_ns: 1_797_519_524_498_536_551, kind, action: action.into(), id: id.into(), attributes }
    }

    #[test]
    fn events_have_the_same_fields_as_in_docker() {
        let text = |event: &Event| serde_json::to_string(&event_message(event)).unwrap();
        let create = event(EventKind::Container, "create", "9dd5", &[("name", "evc"), ("image", "busybox")]);
        assert_eq!(
            text(&create),
            r#"{"status":"create","id":"9dd5","from":"busybox","Type":"container","Action":"create","Actor":{"ID":"9dd5","Attributes":{"image":"busybox","name":"evc"}},"scope":"local","time":1797519524,"timeNano":1797519524498536551}"#
        );
        let prune = event(EventKind::Image, "prune", "", &[("reclaimed", "0")]);
        assert_eq!(
            text(&prune),
            r#"{"status":"prune","Type":"image","Action":"prune","Actor":{"ID":"","Attributes":{"reclaimed":"0"}},"scope":"local","time":1797519524,"timeNano":1797519524498536551}"#
        );
        assert!(text(&event(EventKind::Volume, "create", "v", &[])).starts_with(r#"{"Type":"volume","Action""#));
    }

    #[test]
    fn events_can_be_filtered() {
        let start = event(EventKind::Container, "start", "9dd5", &[("name", "web"), ("image", "x:5/bb:1"), ("a", "b")]);
        let health = event(EventKind::Container, "health_status: healthy", "9dd5", &[("name", "web")]);
        let tag = event(EventKind::Image, "tag", "sha256:12", &[("name", "bb:1")]);
        let volume = event(EventKind::Volume, "create", "web", &[]);
        let all = [&start, &health, &tag, &volume];
        let table: [(&str, [bool; 4]); 14] = [
            ("{}", [true; 4]),
            (r#"{"nope":["x"]}"#, [true; 4]),
            (r#"{"type":{"container":true}}"#, [true, true, false, false]),
            (r#"{"type":["image","volume"]}"#, [false, false, true, true]),
            (r#"{"event":["start","create"]}"#, [true, false, false, true]),
            (r#"{"event":["health_status"]}"#, [false, true, false, false]),
            (r#"{"event":["health_status: unhealthy"]}"#, [false; 4]),
            (r#"{"container":["web"]}"#, [true, true, false, false]),
            (r#"{"container":["9d"]}"#, [true, true, false, false]),
            (r#"{"volume":["web"]}"#, [false, false, false, true]),
            (r#"{"image":["x:5/bb"]}"#, [true, false, false, false]),
            (r#"{"image":["bb:1","sha256:12"]}"#, [false, false, true, false]),
            (r#"{"label":["a=b"]}"#, [true, false, false, false]),
            (r#"{"scope":["swarm"]}"#, [false; 4]),
        ];
        for (text, expected) in table {
            let filters = Filters::parse(text).unwrap();
            assert_eq!(all.map(|event| wants_event(&filters, event)), expected, "{text}");
        }
    }
}
