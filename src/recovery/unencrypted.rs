//! Backups in format 1: refuses them if the replica is set to, and remembers the last one for `doctor`.

use palisade_contract::{Code, Error, Finding, MethodContext, Result, Severity, time::rfc3339};
use palisade_state::{Table, View};
use serde::{Deserialize, Serialize};

const KEY: &str = "last";
/// How long `doctor` reports one, in logical milliseconds.
const REPORTED_MS: u64 = 7 * 24 * 3_600_000;

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Download {
    by: String,
    at_logical_ms: u64,
    /// Wall-clock milliseconds, for display.
    at_ms: u64,
}

pub(super) static DOWNLOADS: Table<String, Download> = Table::new("unencrypted_backups", &[]);

pub(super) fn refusal() -> Error {
    let detail =
        "this replica refuses unencrypted backups, because api.requireEncryptedBackups is set";
    Error::new(Code::AccessDenied, detail)
        .hint("add ?format=2 to the request, or run `palisade cluster backup` with a current CLI")
}

/// A failure is only logged, because a backup must work when the leader's disk is full.
pub(super) async fn record(cx: &MethodContext) {
    let (by, at_ms) = (&cx.principal.name, cx.context.rt.wall_ms());
    let stored = cx.context.commit(|tx| {
        let row = Download { by: by.clone(), at_logical_ms: tx.view().clock().now_ms, at_ms };
        Ok(tx.put(&DOWNLOADS, &KEY.to_owned(), &row)?)
    });
    if let Err(error) = stored.await {
        tracing::warn!(%error, by, "an unencrypted backup was taken, and doctor will not show it");
    }
}

/// It is only a notice on a replica that refuses the next one.
pub(super) fn finding(view: &View, now_ms: u64, is_refused: bool) -> Result<Option<Finding>> {
    let last = DOWNLOADS.get(view, &KEY.to_owned())?.map(|row| row.value);
    let recent = last.filter(|row| now_ms.saturating_sub(row.at_logical_ms) < REPORTED_MS);
    let (severity, fix) = match is_refused {
        true => (Severity::Info, "delete that file once you have an encrypted backup"),
        false => (
            Severity::Warning,
            "add ?format=2 to that request, then set requireEncryptedBackups = true under [api] in each \
             replica.toml and restart the replicas one at a time; otherwise this ends after 7 days",
        ),
    };
    Ok(recent.map(|row| Finding {
        check: "backup.unencrypted".to_owned(),
        severity,
        message: format!("{} took an unencrypted backup at {}", row.by, rfc3339(row.at_ms)),
        fix: fix.to_owned(),
        count: None,
    }))
}

#[cfg(test)]
mod tests {
    use palisade_state::{Store, Tx, memory::MemoryStore};

    use super::*;

    #[test]
    fn the_warning_ends_with_the_setting_or_after_a_week() {
        let store = MemoryStore::default();
        let severity = |now_ms, is_refused| {
            Some(finding(&store.view(), now_ms, is_refused).unwrap()?.severity)
        };
        assert_eq!(severity(0, false), None);
        let mut tx = Tx::new(store.view());
        let row = Download { by: "ci".into(), at_logical_ms: 0, at_ms: 0 };
        tx.put(&DOWNLOADS, &KEY.to_owned(), &row).unwrap();
        assert!(store.apply(tx.build().unwrap().into()).unwrap().is_applied());
        assert_eq!(severity(REPORTED_MS - 1, false), Some(Severity::Warning));
        assert_eq!(severity(0, true), Some(Severity::Info));
        assert_eq!(severity(REPORTED_MS, false), None);
    }
}
