//! The findings about replicas that run, but that their peers cannot call.

use palisade_contract::{Finding, Severity};
use palisade_state::{Store, port::ClusterStatus};

pub(super) fn findings(store: &dyn Store, status: &ClusterStatus) -> Vec<Finding> {
    let behind = status.members.iter().filter(|member| store.is_firewalled(member.id));
    let findings = behind.map(|member| Finding {
        check: "cluster.fault".to_owned(),
        severity: Severity::Error,
        message: format!("replica {} runs, but the other replicas cannot connect to it", member.id),
        fix: format!("let the other replicas through the firewall to {}", member.peer_addr),
        count: None,
    });
    findings.collect()
}
