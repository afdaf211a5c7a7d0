//! Serves the styles and scripts, which are part of the binary.

use std::hash::{DefaultHasher, Hasher};

use axum::extract::Path;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;

const SCRIPT: &str = "text/javascript; charset=utf-8";
const LICENCES: &str =
    concat!(include_str!("../assets/xterm/LICENSE"), "\n", include_str!("../assets/xterm/LICENSE.addon-fit"));

pub(crate) async fn serve(Path(name): Path<String>, headers: HeaderMap) -> Response {
    let (kind, text) = match name.as_str() {
        "logo.svg" => ("image/svg+xml", include_str!("../assets/logo.svg")),
        "style.css" => ("text/css", include_str!("../assets/style.css")),
        "theme.js" => (SCRIPT, include_str!("../assets/theme.js")),
        "page.js" => (SCRIPT, include_str!("../assets/page.js")),
        "logs.js" => (SCRIPT, include_str!("../assets/logs.js")),
        "terminal.js" => (SCRIPT, include_str!("../assets/terminal.js")),
        "xterm.css" => ("text/css", include_str!("../assets/xterm/xterm.css")),
        "xterm.mjs" => (SCRIPT, include_str!("../assets/xterm/xterm.mjs")),
        "addon-fit.mjs" => (SCRIPT, include_str!("../assets/xterm/addon-fit.mjs")),
        "xterm-licence.txt" => ("text/plain; charset=utf-8", LICENCES),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    ([(CACHE_CONTROL, "no-cache")], unless_known(&headers, kind, text.into())).into_response()
}

/// Returns a response with this body, or 304 if the request says that the browser has it.
pub(crate) fn unless_known(request: &HeaderMap, kind: &str, body: Bytes) -> Response {
    let mut hasher = DefaultHasher::new();
    hasher.write(&body);
    let tag = format!("\"{:x}\"", hasher.finish());
    if request.get(IF_NONE_MATCH).is_some_and(|known| known == &tag) {
        return StatusCode::NOT_MODIFIED.into_response();
    }
    ([(CONTENT_TYPE, kind), (ETAG, &tag)], body).into_response()
}
