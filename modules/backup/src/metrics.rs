//! The state of scheduled backups, for Prometheus.

use palisade_contract::{Context, Result};
use palisade_metrics::Collectors;

use super::{Source, schedule, setting::Status};

pub(super) fn register(cx: &Context, source: Option<&Source>) {
    let Some(collectors) = cx.optional_service::<Collectors>() else { return };
    let own_hours = source.and_then(Source::schedule).map(|config| config.every_hours);
    collectors.replica("backup-schedule", move |scrape, samples| -> Result<()> {
        let every_hours = match Status::read(&scrape.view)? {
            Some(status) if own_hours.is_none() => status.every_hours()?,
            _ => own_hours.unwrap_or(0),
        };
        let help = "Time between scheduled backups of the state, or 0.";
        samples
            .gauge("palisade_backup_interval_seconds", help)
            .set(f64::from(every_hours) * 3600.0);
        Ok(())
    });
    collectors.cluster("backup", move |scrape, samples| -> Result<()> {
        let status = Status::read(&scrape.view)?;
        let setting_fails = status.as_ref().is_some_and(|status| status.row.failed_ms.is_some());
        let row = match status {
            Some(status) if own_hours.is_none() => status.row,
            _ => schedule::read(&scrape.view)?,
        };
        samples
            .gauge(
                "palisade_backup_last_success_timestamp_seconds",
                "When the last scheduled backup was created, in Unix seconds, or 0.",
            )
            .set(row.good_at_ms as f64 / 1000.0);
        samples
            .gauge("palisade_backup_size_bytes", "Size of the last scheduled backup.")
            .set(row.bytes as f64);
        samples
            .gauge(
                "palisade_backup_failing",
                "Whether the last attempt at a scheduled backup failed.",
            )
            .set((setting_fails || row.failed_ms.is_some()).into());
        Ok(())
    });
}
