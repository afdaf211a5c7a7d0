//! API endpoints for plugins. Skep has no plugins.

use super::Answer;
use crate::call::{Call, Reply};
use crate::error::HttpError;

routes! {
    GET "/plugins" => list,
    GET "/plugins/privileges" => unsupported,
    POST "/plugins/pull" => unsupported,
    POST "/plugins/create" => unsupported,
    GET "/plugins/{}/json" => missing,
    DELETE "/plugins/{}" => missing,
    POST "/plugins/{}/enable" => missing,
    POST "/plugins/{}/disable" => missing,
    POST "/plugins/{}/upgrade" => missing,
    POST "/plugins/{}/push" => missing,
    POST "/plugins/{}/set" => missing,
}

async fn list(call: Call) -> Answer {
    call.query.filters(&["capability", "enabled"])?;
    Ok(Reply::json(&[(); 0]))
}

async fn missing(call: Call) -> Answer {
    Err(HttpError::not_found(format!("plugin {:?} not found", call.name)))
}

async fn unsupported(_: Call) -> Answer {
    Err(HttpError::unsupported("Skep has no plugins; it has drivers for volumes, networks and logs of its own"))
}
