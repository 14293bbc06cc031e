//! Tells a node about its pairs.

use palisade_contract::{Error, NodeId, Result, node_spec::NodeSpecPart};
use palisade_instances::{
    pairs::{self, End, PairRow, Stage},
    volumes::{VOLUMES, VolumeRow},
};
use palisade_node_config::{
    disks::Label,
    failover::{Member, Pair, Pairs, Peer, Phase, Role, Unsent},
    section::{Failover, Section},
    volume_names,
};
use palisade_state::View;

/// Adds the section, unless the node has no pair.
pub(crate) fn add(view: &View, node: &NodeId, part: &mut NodeSpecPart) -> Result<()> {
    let mut section = Pairs::default();
    for row in pairs::on_node(view, node.as_str())? {
        for end in row.ends().filter(|end| end.node == *node) {
            section.port = section.port.max(end.port);
        }
        let role = if row.primary.node == *node { Role::Primary } else { Role::Standby };
        section.pairs.insert(row.id.clone(), pair(view, &row, role)?);
    }

    if section.pairs.is_empty() {
        return Ok(());
    }
    Failover::write(&mut part.host_config, &section).map_err(Error::internal)
}

fn pair(view: &View, row: &PairRow, role: Role) -> Result<Pair> {
    let mut pair = Pair::default();
    pair.term = row.term;
    pair.role = role;
    pair.phase = match row.stage {
        Stage::Switch { attempt, .. } => Phase::Switch(attempt),
        Stage::Takeover => Phase::Takeover,
        _ => Phase::Steady,
    };
    pair.peer = if role == Role::Primary {
        row.standby.as_ref().filter(|_| !row.is_alone).map(peer)
    } else {
        Some(peer(&row.primary))
    };
    if role == Role::Standby {
        pair.lease_limit = row.lease_limit;
    }
    for recorded in &row.members {
        pair.members.push(member(view, recorded, role)?);
    }
    Ok(pair)
}

fn peer(end: &End) -> Peer {
    let mut peer = Peer::default();
    peer.node = end.node.key();
    peer.address = end.address.clone();
    peer.port = end.port;
    peer
}

fn member(view: &View, recorded: &pairs::Member, role: Role) -> Result<Member> {
    let mut member = Member::default();
    member.size_bytes_max = recorded.size_bytes_max;
    member.volume = recorded.primary.clone();
    member.peer_volume = recorded.standby.clone().unwrap_or_default();
    if role == Role::Standby {
        std::mem::swap(&mut member.volume, &mut member.peer_volume);
    }

    let mut volume = VOLUMES.get(view, &member.volume)?.map(|row| row.value).unwrap_or_default();
    member.label = label(&volume);
    if role == Role::Standby
        && let Some(id) = &recorded.unsent
    {
        volume.upkeep.lineage = volume.lineage().to_owned();
        volume.id = id.clone();
        volume.set_role(volume_names::Role::Unsent);

        let mut unsent = Unsent::default();
        unsent.volume = id.clone();
        unsent.label = label(&volume);
        member.unsent = Some(unsent);
    }
    Ok(member)
}

fn label(volume: &VolumeRow) -> Label {
    let mut label = Label::default();
    label.name = volume.name.clone();
    label.tenant = Some(volume.tenant.clone());
    label.lineage = volume.lineage().to_owned();
    label
}
