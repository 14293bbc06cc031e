//! Server logging: lines on stderr, filtered by `PALISADE_LOG`.

pub(crate) mod journal;

use std::io::IsTerminal;

use tracing::Level;
use tracing_subscriber::{
    EnvFilter, Layer, Registry, fmt::writer::BoxMakeWriter, prelude::*, reload,
};

/// Names the filter, such as `info` or `palisade_raft=debug`.
pub(crate) const FILTER_VARIABLE: &str = "PALISADE_LOG";
// openraft repeats at each attempt that a peer is gone; `palisade_raft` says it once.
const FILTER_DEFAULT: &str = "info,openraft=error";

/// Initializes logging. It is safe to call twice. `PALISADE_LOG_FORMAT=json` writes each line as a JSON object.
pub fn start() {
    install(filter(None));
}

/// As [`start`], and lets the `telemetry` section of the node's spec change the level.
pub(crate) fn start_for_agent() {
    let (layer, handle) = reload::Layer::new(filter(None));
    install(layer);
    palisade_agent::telemetry::on_log_level(move |level| {
        if let Err(error) = handle.reload(filter(level)) {
            tracing::warn!(%error, "cannot change the log level");
        }
    });
}

fn filter(level: Option<Level>) -> EnvFilter {
    let filter = match level {
        // Libraries stay at `info`: their debug output is large, and can contain what they transfer.
        Some(level) => EnvFilter::new(format!("{},palisade={level}", level.min(Level::INFO))),
        None => EnvFilter::try_from_env(FILTER_VARIABLE)
            .unwrap_or_else(|_| EnvFilter::new(FILTER_DEFAULT)),
    };
    // bollard logs whole requests, which hold the secrets of containers.
    "bollard=off".parse().into_iter().fold(filter, EnvFilter::add_directive)
}

fn install(filter: impl Layer<Registry> + Send + Sync) {
    let writer = if journal::is_stderr() {
        BoxMakeWriter::new(journal::Journal)
    } else {
        BoxMakeWriter::new(std::io::stderr)
    };
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        // Reporting a failed write would panic once the terminal has hung up.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal());
    let is_json = std::env::var("PALISADE_LOG_FORMAT").is_ok_and(|format| format == "json");
    let filtered = tracing_subscriber::registry().with(filter);
    // Fails only when there is a subscriber already, as in tests.
    let _ = match is_json {
        true => filtered.with(lines.json().with_ansi(false)).try_init(),
        false => filtered.with(lines).try_init(),
    };
}
