//! Stored forms that no other file knows: the independent flags that encode an instance's state, and the text of a
//! version's reason.

use std::{borrow::Cow, collections::BTreeMap, ops::Not};

use palisade_capacity::moves::Move;
use palisade_contract::{InstanceId, WorkloadId};
use palisade_instances::{InstanceData, Loss, Place, Seen, State, Stop};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    VersionReason,
    instance::{InstanceRow, Ops, Trial},
};

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Why {
    Removed,
    Replaced,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Life {
    Live,
    Leaving { why: Why, told: bool },
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct StoredOps<'a> {
    #[serde(skip_serializing_if = "Not::not")]
    down: bool,
    #[serde(skip_serializing_if = "Not::not")]
    draining: bool,
    #[serde(flatten)]
    rest: Cow<'a, Ops>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stored<'a> {
    id: InstanceId,
    name: Cow<'a, str>,
    number: u64,
    workload: WorkloadId,
    workload_name: Cow<'a, str>,
    #[serde(default)]
    tenant: Cow<'a, str>,
    version: u64,
    generation: u64,
    #[serde(default)]
    restarts: u64,
    life: Life,
    #[serde(default)]
    place: Cow<'a, Option<Place>>,
    #[serde(default)]
    seen: Cow<'a, Seen>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    trial: Option<Trial>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stop_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Not::not")]
    finished: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    unreachable: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    spared: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    port_changes: Option<u32>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    volumes: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    ops: StoredOps<'a>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    moving: Option<Move>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replaces: Option<InstanceId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    succeeds: Option<InstanceId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bound_to: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stops_within_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cut_off_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Not::not")]
    fenced: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    priority: i64,
    created_at_ms: u64,
}

impl Stored<'_> {
    /// The state that the flags mean. Nothing if it follows from the agent's last report.
    fn state(&self) -> Option<State> {
        Some(match (self.life, self.stop_at_ms) {
            (Life::Live, _) if self.finished => State::Finished,
            (Life::Live, Some(at_ms)) => State::Stopping(Stop::Restart { at_ms }),
            (Life::Live, None) if self.ops.draining => State::Stopping(Stop::Unlisted),
            (Life::Live, None) => return None,
            (Life::Leaving { why, told: sent }, at_ms) => match why {
                _ if self.finished => State::Stopping(Stop::Forget { sent }),
                _ if self.fenced => State::Lost(Loss::Fenced { sent }),
                _ if self.spared => State::Lost(Loss::Spared),
                Why::Replaced => State::Lost(Loss::Replaced { sent }),
                Why::Removed => State::Stopping(Stop::Remove { at_ms, sent }),
            },
        })
    }
}

impl<'de> Deserialize<'de> for InstanceRow {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let row = Stored::deserialize(deserializer)?;
        let state = row.state();
        let mut data = InstanceData::new(row.id);
        data.place = row.place.into_owned();
        data.seen = row.seen.into_owned();
        data.generation = row.generation;
        data.is_off = row.ops.down;
        data.unreachable = row.unreachable;
        data.port_changes = row.port_changes;
        data.stops_within_ms = row.stops_within_ms;
        data.cut_off_at_ms = row.cut_off_at_ms;
        data.volumes = row.volumes;
        data.state = state.unwrap_or_else(|| data.observed_state());

        Ok(Self {
            instance: data.into(),
            name: row.name.into_owned(),
            number: row.number,
            workload: row.workload,
            workload_name: row.workload_name.into_owned(),
            tenant: row.tenant.into_owned(),
            version: row.version,
            restarts: row.restarts,
            trial: row.trial,
            lease: row.lease,
            ops: row.ops.rest.into_owned(),
            moving: row.moving,
            replaces: row.replaces,
            succeeds: row.succeeds,
            bound_to: row.bound_to,
            priority: row.priority,
            created_at_ms: row.created_at_ms,
        })
    }
}

impl Serialize for InstanceRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let state = self.state;
        let why = if matches!(state, State::Lost(_)) { Why::Replaced } else { Why::Removed };
        let (down, draining) = (self.is_off, self.is_unlisted());
        let stored = Stored {
            life: state.sent().map_or(Life::Live, |told| Life::Leaving { why, told }),
            stop_at_ms: state.delay_ends_ms(),
            finished: state.has_finished(),
            spared: state == State::Lost(Loss::Spared),
            fenced: matches!(state, State::Lost(Loss::Fenced { .. })),
            ops: StoredOps { down, draining, rest: Cow::Borrowed(&self.ops) },
            id: self.id.clone(),
            name: Cow::Borrowed(&self.name),
            number: self.number,
            workload: self.workload.clone(),
            workload_name: Cow::Borrowed(&self.workload_name),
            tenant: Cow::Borrowed(&self.tenant),
            version: self.version,
            generation: self.generation,
            restarts: self.restarts,
            place: Cow::Borrowed(&self.place),
            seen: Cow::Borrowed(&self.seen),
            trial: self.trial,
            unreachable: self.unreachable,
            port_changes: self.port_changes,
            volumes: self.volumes.clone(),
            lease: self.lease.clone(),
            moving: self.moving.clone(),
            replaces: self.replaces.clone(),
            succeeds: self.succeeds.clone(),
            bound_to: self.bound_to.clone(),
            stops_within_ms: self.stops_within_ms,
            cut_off_at_ms: self.cut_off_at_ms,
            priority: self.priority,
            created_at_ms: self.created_at_ms,
        };
        stored.serialize(serializer)
    }
}

/// The reason of a version whose row is from before 0.7.0, and so has no code.
pub(super) fn version_reason(text: &str) -> VersionReason {
    use VersionReason::{Apply, AutoRevert, Resume, Rollback, Scale, Start, Stop, Up};
    let target = text.rsplit_once(" to ").and_then(|(_, version)| version.parse().ok());
    let known: &[VersionReason] = match target {
        Some(to) => &[Rollback { to }, AutoRevert { to }],
        None => &[Apply, Up, Scale, Start, Stop, Resume],
    };
    let found = known.iter().find(|reason| reason.to_string() == text);
    found.copied().unwrap_or(VersionReason::Unknown)
}
