//! The finding `servers.down` for a cluster that cannot report it, because too many of its replicas are down.

use std::net::IpAddr;

use palisade_client::ClientError;
use palisade_contract::{doctor::SERVERS_DOWN, host::host_of};
use serde_json::Value;

use super::finding;
use crate::commands::survey::{ReplicaProbe, Survey};

const CHECK_SERVERS: &str = "Check your own connection, then the servers' power and network, and read \
    `journalctl -u palisade` there. If they return, so does everything on them. Continue only if they are gone for good.";

/// No server of the context can be reached.
pub(super) fn all_down() -> Value {
    let steps = [
        CHECK_SERVERS,
        "If someone has rebuilt the cluster already, run `palisade context refresh --addr NEW_SERVER:7401`, or with SSH \
         `palisade context set-ssh root@NEW_SERVER --addr ITS_ADDRESS:7401`, and stop here.",
        "If a node's disk has survived, its data is newer than any backup: follow \"All replicas are lost\" in \
         docs/guides/recovery.md, and stop here.",
        "Rebuild the cluster and its apps on a bare server: run \
         `palisade cluster install --recovery-file palisade-recovery.json root@NEW_SERVER`.",
    ];
    finding(SERVERS_DOWN, "error", "no server with a replica responds", &steps.join("\n"))
}

/// The cause of a self-check that has failed, if that is a lack of servers.
pub(super) fn cause(seen: &Survey) -> Option<Value> {
    let silent = Vec::from_iter(seen.0.iter().filter(|one| is_down(one)).map(host));
    if silent.is_empty() || seen.most_answer() {
        return None;
    }
    let Some(survivor) = seen.best().map(host) else {
        return (silent.len() == seen.0.len()).then(all_down);
    };

    let steps = [
        CHECK_SERVERS.to_owned(),
        format!(
            "Turn the survivor into a cluster of one: on {survivor}, run `systemctl stop palisade`, \
             `palisade cluster recover /var/lib/palisade --yes` and `systemctl start palisade`. It may lack the last \
             changes; without --yes, the command shows what it has."
        ),
        "Wait two minutes, until the other nodes count as lost. Then run `palisade doctor` again, which has the steps \
         for the servers and the data."
            .to_owned(),
    ];
    let message =
        format!("the servers {} are down, so the replicas have no quorum", silent.join(", "));
    Some(finding(SERVERS_DOWN, "error", &message, &steps.join("\n")))
}

fn host(probe: &ReplicaProbe) -> &str {
    host_of(probe.address.host_port())
}

/// A replica that refuses a call runs. One on this machine, as that of `palisade dev`, has no server to lose.
fn is_down(probe: &ReplicaProbe) -> bool {
    let host = host(probe);
    let is_here = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    !is_here
        && matches!(probe.said, Err(ClientError::Unreachable { .. } | ClientError::Silent { .. }))
}
