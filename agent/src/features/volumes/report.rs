//! Reports all of the node's volumes at the start of a session, and then each that changes.

use std::{convert::Infallible, time::Duration};

use futures::future::join;
use palisade_backoff::doubled;
use palisade_proto::agent::{VolumeReport, volumes_client::VolumesClient};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, transport::Channel};

use super::VolumeWork;
use crate::{system::blocking, tls::describe};

const CALL_LIMIT: Duration = Duration::from_secs(15);
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// A disk can go back by this much unnoticed. Each checkpoint is a write to the cluster's state.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(300);

/// Runs beside a session. Without one, checkpoints would only push the last reported generation off its list.
pub(super) async fn report(channel: Channel, session: &str, work: &VolumeWork) {
    join(send_reports(channel, session, work), take_checkpoints(work)).await;
}

async fn take_checkpoints(work: &VolumeWork) {
    loop {
        sleep(CHECKPOINT_EVERY).await;
        if let Err(error) = work.volumes.checkpoint_used().await {
            tracing::warn!(%error, "cannot list the node's volumes");
        }
    }
}

/// After a failure it starts again with the complete list.
async fn send_reports(channel: Channel, session: &str, work: &VolumeWork) {
    let (mut client, mut pause, mut logged) =
        (VolumesClient::new(channel), RETRY_MIN, String::new());
    loop {
        let Err(status) = follow(&mut client, session, work).await;
        // The replica's binary has no volumes module.
        if status.code() == Code::Unimplemented {
            return;
        }
        if logged != describe(&status) {
            logged = describe(&status);
            tracing::warn!(reason = logged, "cannot report the node's volumes; retrying");
        }
        sleep(pause).await;
        pause = doubled(pause, RETRY_MAX);
    }
}

async fn follow(
    client: &mut VolumesClient<Channel>,
    session: &str,
    work: &VolumeWork,
) -> Result<Infallible, Status> {
    let disks = &work.volumes.disks;
    let own = disks.clone();
    let mut reports = blocking(move || own.report_all()).await??;
    loop {
        if reports.is_empty() {
            disks.changed.notified().await;
        }
        for mut report in reports {
            report.incarnation.clone_from(&work.incarnation);
            let json = serde_json::to_vec(&report).map_err(std::io::Error::from)?;
            let call = client.report(VolumeReport { session_id: session.to_owned(), json });
            let sent = timeout(CALL_LIMIT, call).await;
            sent.map_err(|_| Status::deadline_exceeded("no response in time"))??;
        }
        let own = disks.clone();
        reports = Vec::from_iter(blocking(move || own.report_changes()).await??);
    }
}
