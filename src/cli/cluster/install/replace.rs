//! Compares the listed machines with the cluster's records, and decides which dead replicas and nodes they replace.

use palisade_cli::output::{Exit, Failure, Outcome};

use super::{
    check::{Replica, Target},
    records::{Cluster, Member, Node},
};

/// A member that has not responded to the leader for this long can be replaced.
const SILENT_MS: u64 = 2_000;

fn is_silent(member: &Member) -> bool {
    member.last_ack_ms.is_some_and(|silence| silence > SILENT_MS)
}

/// The name that the cluster derives from a host name.
pub(super) fn plain_name(hostname: &str) -> String {
    let label = hostname.split('.').next().unwrap_or_default().to_lowercase();
    label.replace(|c: char| !c.is_ascii_alphanumeric(), "-").trim_matches('-').to_owned()
}

/// The voters that no listed machine runs, or is enrolled to replace.
fn unlisted<'a>(targets: &[Target], cluster: &'a Cluster) -> Vec<&'a Member> {
    let replicas = || targets.iter().filter_map(|target| target.replica.as_ref());
    let is_listed = |member: &Member| {
        replicas()
            .any(|replica| replica.id == Some(member.id) || replica.api_addr == member.api_addr)
    };
    let has_successor = |member: &Member| {
        cluster
            .pending
            .iter()
            .any(|pending| pending.replaces == Some(member.id) && is_listed(pending))
    };
    cluster.voters().filter(|member| !is_listed(member) && !has_successor(member)).collect()
}

/// Sets what each machine replaces. A replica that responds, or a node that is connected, is never replaced.
pub(super) fn assign(targets: &mut [Target], cluster: &Cluster, nodes: &[Node]) -> Outcome {
    let mut unlisted = unlisted(targets, cluster);
    for target in targets {
        let refuse = |problem: String| {
            Failure::new(
                Exit::Conflict,
                format!("cannot use {}: {problem}", target.machine.destination),
            )
        };
        if let Some(replica) = &mut target.replica {
            replica.replaces = replaced_replica(replica, cluster, &mut unlisted).map_err(refuse)?;
        }
        target.replaces_node = replaced_node(target, cluster, nodes).map_err(refuse)?;
    }
    Ok(())
}

fn replaced_replica(
    replica: &Replica,
    cluster: &Cluster,
    unlisted: &mut Vec<&Member>,
) -> Result<Option<u64>, String> {
    if let Some(id) = replica.id {
        if cluster.members.iter().chain(&cluster.pending).any(|member| member.id == id) {
            return Ok(None);
        }
        return Err(format!(
            "the cluster has removed its replica {id}; list it with --node, or first run \
             `palisade cluster repair /var/lib/palisade` there, with an admin's context"
        ));
    }

    // An interrupted run may have reserved the address.
    if let Some(pending) =
        cluster.pending.iter().find(|pending| pending.api_addr == replica.api_addr)
    {
        return Ok(Some(pending.id));
    }
    if let Some(member) = cluster.member_at(&replica.api_addr) {
        if is_silent(member) {
            return Ok(Some(member.id));
        }
        return Err(format!(
            "its /var/lib/palisade is empty, but replica {} still responds at {}; see `palisade cluster status`",
            member.id, member.api_addr
        ));
    }

    if let Some(alive) = unlisted.iter().find(|member| !is_silent(member)) {
        return Err(format!(
            "replica {} at {} responds, and is not listed; to add or replace a replica, list all that are alive",
            alive.id, alive.api_addr
        ));
    }
    Ok(unlisted.pop().map(|member| member.id))
}

/// A name alone does not show that a node is gone. The machine must also have its address, or replace its replica.
fn replaced_node(
    target: &Target,
    cluster: &Cluster,
    nodes: &[Node],
) -> Result<Option<Node>, String> {
    if !target.runs_agent || target.facts.agent.is_some() {
        return Ok(None);
    }
    let name = plain_name(&target.facts.hostname);
    let Some(node) = nodes.iter().find(|node| node.name == name) else { return Ok(None) };
    if node.status.replica.is_some() {
        // In a rebuild, a machine inherits the name of a former node. The cluster then gives this one another.
        if node.facts.hostname.as_deref().is_some_and(|own| plain_name(own) != name) {
            return Ok(None);
        }
        return Err(format!(
            "a node named {name} is connected; change this machine's host name, or try again if that node has just died"
        ));
    }

    let address = &node.status.address;
    let has_address = target.facts.addresses.iter().any(|ip| ip.to_string() == *address);
    let replaced = target.replica.as_ref().and_then(|replica| cluster.member(replica.replaces?));
    let replaces_its_replica = replaced.is_some_and(|member| member.host() == address);
    Ok((has_address || replaces_its_replica).then(|| node.clone()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{
        super::{check::tests::target, records::decode},
        *,
    };

    /// Three replicas, of which the third has been silent for this long.
    fn cluster(silence_ms: Option<u64>, pending: &[Value]) -> Cluster {
        let member = |id: u8, silence| json!({"id": id, "apiAddr": format!("10.0.0.{id}:7401"), "voter": true, "lastAckMs": silence});
        let members = [member(1, None), member(2, Some(0)), member(3, silence_ms)];
        decode(&json!({"cluster": "cl_1", "members": members, "pending": pending})).unwrap()
    }

    fn holder(id: u8) -> Target {
        let mut holder = target(id);
        holder.replica.as_mut().unwrap().id = Some(id.into());
        holder
    }

    /// What a machine replaces when it is listed after the first two.
    fn replaced_by(third: Target, cluster: &Cluster) -> Outcome<Option<u64>> {
        let mut targets = [holder(1), holder(2), third];
        assign(&mut targets, cluster, &[])?;
        Ok(targets[2].replica.as_ref().unwrap().replaces)
    }

    #[test]
    fn only_a_silent_replica_is_replaced_at_its_own_or_another_address() {
        for machine in [3, 4] {
            assert_eq!(replaced_by(target(machine), &cluster(Some(60_000), &[])).unwrap(), Some(3));
            for silence_ms in [Some(10), None] {
                let refusal = replaced_by(target(machine), &cluster(silence_ms, &[])).unwrap_err();
                assert!(refusal.detail.contains("responds"), "{refusal:?}");
            }
        }
        assert_eq!(replaced_by(holder(3), &cluster(Some(60_000), &[])).unwrap(), None);
    }

    #[test]
    fn an_interrupted_replacement_continues_and_a_removed_replica_is_refused() {
        let cluster =
            cluster(Some(60_000), &[json!({"id": 4, "apiAddr": "10.0.0.4:7401", "replaces": 3})]);
        assert_eq!(replaced_by(target(4), &cluster).unwrap(), Some(4));
        assert_eq!(replaced_by(holder(4), &cluster).unwrap(), None);
        assert!(replaced_by(holder(5), &cluster).unwrap_err().detail.contains("has removed"));
    }

    #[test]
    fn a_node_is_not_replaced_for_its_name_alone() {
        let is_replaced = |address: &str, session: Option<u64>| {
            let node = json!({
                "id": "n", "name": "host-4", "pool": "default", "tenant": "", "agentVersion": "", "revision": 1,
                "status": {"phase": "lost", "replica": session, "address": address, "message": ""},
            });
            let mut targets = [holder(1), holder(2), target(4)];
            let assigned =
                assign(&mut targets, &cluster(Some(60_000), &[]), &[decode(&node).unwrap()]);
            assigned.map(|()| targets[2].replaces_node.is_some())
        };
        assert!(is_replaced("10.0.0.4", None).unwrap());
        assert!(is_replaced("10.0.0.3", None).unwrap());
        assert!(!is_replaced("10.0.0.9", None).unwrap());
        assert!(is_replaced("10.0.0.4", Some(1)).is_err());
    }
}
