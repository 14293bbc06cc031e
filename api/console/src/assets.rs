//! Scripts and styles, compiled into the binary.

use std::sync::LazyLock;

use http::{StatusCode, header};
use palisade_contract::{Error, Result};
use ring::digest;

use crate::respond::{self, Response};

macro_rules! assets {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../assets/", $name)))),*]
    };
}

pub(crate) const ALL: &[(&str, &str)] = assets![
    "console.css",
    "parts.css",
    "history.css",
    "app.css",
    "icon.svg",
    "actions.js",
    "ansi.js",
    "clicks.js",
    "editor.js",
    "fragment.js",
    "live.js",
    "logs.js",
    "main.js",
    "page.js",
    "stream.js",
    "terminal.js",
    "vendor/addon-fit.mjs",
    "vendor/xterm.css",
    "vendor/xterm.mjs",
];

/// Changes with any asset, so that browsers can cache them for good.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut hash = digest::Context::new(&digest::SHA256);
    ALL.iter().for_each(|(_, text)| hash.update(text.as_bytes()));
    hex::encode(&hash.finish().as_ref()[..6])
});

pub(crate) fn url(name: &str) -> String {
    format!("assets/{}/{name}", *VERSION)
}

pub(crate) fn serve(version: &str, name: &str) -> Result<Response> {
    let found = ALL.iter().find(|(known, _)| *known == name);
    let (_, text) = found.ok_or_else(|| Error::not_found("asset", name))?;
    let media = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let mut response = respond::bytes(StatusCode::OK, media, *text);
    // During an upgrade, the page can come from a replica of another version.
    if version == *VERSION {
        respond::set(&mut response, header::CACHE_CONTROL, "max-age=31536000, immutable");
    }
    Ok(response)
}
