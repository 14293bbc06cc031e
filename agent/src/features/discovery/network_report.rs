//! Sends the node's network report at the start of a session, and each change of it.

use std::time::Duration;

use palisade_backoff::doubled;
use palisade_proto::agent::{NetworkReport, network_client::NetworkClient};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, transport::Channel};

use crate::{router::Router, tls::describe};

const CALL_LIMIT: Duration = Duration::from_secs(15);
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(10);

pub(super) async fn report(channel: Channel, router: &Router) {
    let (mut client, mut reports) = (NetworkClient::new(channel), router.network.subscribe());
    let (mut pause, mut logged) = (RETRY_MIN, None);
    reports.mark_changed();
    while reports.changed().await.is_ok() {
        let json = reports.borrow_and_update().as_ref().map(serde_json::to_vec);
        let Some(Ok(json)) = json else { continue };
        let sent = timeout(CALL_LIMIT, client.report(NetworkReport { json })).await;
        match sent.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time"))) {
            Ok(_) => (pause, logged) = (RETRY_MIN, None),
            // The replica's binary has no network module.
            Err(status) if status.code() == Code::Unimplemented => break,
            Err(status) => {
                let reason = describe(&status);
                if logged.as_ref() != Some(&reason) {
                    tracing::warn!(reason, "cannot report the state of the network; retrying");
                    logged = Some(reason);
                }
                sleep(pause).await;
                pause = doubled(pause, RETRY_MAX);
                reports.mark_changed();
            }
        }
    }
}
