//! The state of scheduled backups, for Prometheus.

use palisade_contract::{Context, Result};
use palisade_metrics::Collectors;

use super::{Source, schedule};

pub(super) fn register(cx: &Context, source: Option<&Source>) {
    let Some(collectors) = cx.optional_service::<Collectors>() else { return };
    let every_hours = source.and_then(Source::schedule).map_or(0, |config| config.every_hours);
    collectors.replica("backup-schedule", move |_, samples| -> Result<()> {
        let help = "Time between scheduled backups in this replica's configuration, or 0.";
        samples
            .gauge("palisade_backup_interval_seconds", help)
            .set(f64::from(every_hours) * 3600.0);
        Ok(())
    });
    collectors.cluster("backup", |scrape, samples| -> Result<()> {
        let row = schedule::read(&scrape.view)?;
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
            .set(row.failed_ms.is_some().into());
        Ok(())
    });
}
