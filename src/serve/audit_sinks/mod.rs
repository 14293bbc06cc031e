//! The audit sinks that `[audit]` in `replica.toml` turns on: a file and syslog.

pub(super) mod file;
mod syslog;
#[cfg(test)]
mod tests;

use std::{path::Path, sync::Arc};

use palisade_audit::line::Entry;
use palisade_contract::{Code, Error, Extension, Module, Result, audit::AuditBatch};
use serde::Serialize;

use self::{file::FileSink, syslog::SyslogSink};
use crate::replica::config::audit::AuditConfig;

/// The module that registers the configured sinks.
pub(super) struct ConfiguredSinks(Vec<Extension>);

impl ConfiguredSinks {
    /// The sinks of the replica in `dir`, or what is wrong with their settings.
    pub(super) fn new(config: &AuditConfig, dir: &Path) -> std::result::Result<Self, String> {
        let mut sinks = vec![];
        if let Some(file) = &config.file {
            sinks.push(Extension::audit_sink(
                "file",
                "builtin",
                Arc::new(FileSink::new(dir.join(file))),
            ));
        }
        if let Some(address) = config.syslog_address()? {
            let sink = SyslogSink::new(address, config.facility()?);
            sinks.push(Extension::audit_sink("syslog", "builtin", Arc::new(sink)));
        }
        Ok(Self(sinks))
    }
}

impl Module for ConfiguredSinks {
    fn name(&self) -> &'static str {
        "audit-configured-sinks"
    }

    fn extensions(&self) -> Vec<Extension> {
        self.0.clone()
    }
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "camelCase")]
enum Line<'a> {
    Missing {
        cluster: &'a str,
        from: u64,
        to: u64,
    },
    Record {
        cluster: &'a str,
        #[serde(flatten)]
        entry: &'a Entry,
    },
}

/// One line of JSON, without its line feed.
struct Message {
    /// The record's time.
    at: Option<String>,
    json: String,
}

fn messages(batch: &AuditBatch) -> Result<Vec<Message>> {
    let cluster = batch.cluster.as_str();
    let json = |line: Line<'_>| serde_json::to_string(&line).map_err(Error::internal);
    let mut all = vec![];
    if let Some((from, to)) = batch.missing {
        all.push(Message { at: None, json: json(Line::Missing { cluster, from, to })? });
    }
    for entry in batch.records.iter().map(Entry::from) {
        let json = json(Line::Record { cluster, entry: &entry })?;
        all.push(Message { at: Some(entry.at), json });
    }
    Ok(all)
}

/// An error whose text reaches `doctor`.
fn failed(text: String) -> Error {
    Error::new(Code::Unavailable, text)
}
