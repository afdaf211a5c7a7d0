//! The API endpoint that streams events.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::Answer;
use super::swarm::changes::LeaderEvents;
use crate::call::{Call, now_ns};
use crate::error::HttpError;
use crate::model::{event_message, wants_event};
use crate::request::{Filters, parse_event_time};

/// Maximum time for which a client can follow the events. Longer times would overflow the clock.
const FOLLOW_TIME_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

routes! {
    GET "/events" => follow,
}

/// Sends the stored events since the time `since`. Then sends new events until the time `until`, or
/// until the client disconnects.
async fn follow(call: Call) -> Answer {
    let since_ns = parse_event_time(call.query.text("since"))?;
    let until_ns = parse_event_time(call.query.text("until"))?;
    let filters = Filters::parse(call.query.text("filters"))?;
    if let (Some(since), Some(until)) = (since_ns, until_ns)
        && until < since
    {
        let [since, until] = ["since", "until"].map(|key| call.query.text(key));
        let message = format!("`since` time ({since}) cannot be after `until` time ({until})");
        return Err(HttpError::invalid(message));
    }
    let mut events = call.api.config.events.subscribe(since_ns);
    let (client, node) = (call.client.clone(), call.api.config.node.clone());
    let needs_leader = client.is_limited() && !node.swarm().is_manager;
    let mut from_leader = if needs_leader { Some(LeaderEvents::open(&call, since_ns).await?) } else { None };
    Ok(call.stream("application/json", move |sender| async move {
        let last_ns = until_ns.unwrap_or(u64::MAX);
        let end = Instant::now() + Duration::from_nanos(last_ns.saturating_sub(now_ns())).min(FOLLOW_TIME_MAX);
        loop {
            // Apply the deadline only when waiting for a new event. Stored events are sent even
            // after the deadline.
            let next = if let Some(leader) = &mut from_leader {
                timeout_at(end, leader.next()).await.map(|event| event.map(Arc::new))
            } else if let Some(event) = events.next_kept() {
                Ok(Some(event))
            } else {
                timeout_at(end, events.next()).await
            };
            let Ok(Some(event)) = next else { return };
            if event.at_ns > last_ns {
                return;
            }
            let is_wanted = wants_event(&filters, &event) && client.sees(&event, &*node);
            if is_wanted && sender.send_json(&event_message(&event)).await.is_err() {
                return;
            }
        }
    }))
}
