//! The questions that the planner may ask. None of them changes anything.

use std::{collections::BTreeSet, rc::Rc, sync::Arc};

use palisade_capacity::succession::{Successor, Unplaced};
use palisade_contract::{
    InstanceId, Result,
    node::Node,
    ports::{Demand, Misfit},
    tenants::Amounts,
};
use palisade_instances::{Place, volumes::VolumeRow};

use crate::{
    plan::reach::Reachability,
    records::{InstanceRow, Rows, WorkloadRow},
    spec::WorkloadSpec,
};

/// How a job ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobEnd {
    /// Why it did not succeed.
    pub failure: Option<String>,
    pub template: String,
}

/// The rest of the cluster at one moment. Each method fails if a record cannot be read.
pub(crate) trait Cluster {
    /// An id for a new instance.
    fn new_id(&self) -> InstanceId;

    /// A node by id or name.
    fn node(&self, id_or_name: &str) -> Result<Option<Rc<Node>>>;

    /// All nodes.
    fn nodes(&self) -> Result<Arc<Vec<Node>>>;

    /// Whether a node's agent is connected and cannot apply its spec.
    fn is_stuck(&self, node: &Node) -> Result<bool>;

    /// When the grace period of a node ends that was lost before then, because its machine died.
    fn grace_ends_at(&self, _node: &Node) -> Result<Option<u64>> {
        Ok(None)
    }

    /// Since when a connected node's container engine is down.
    fn engine_down_since(&self, _node: &palisade_contract::NodeId) -> Result<Option<u64>> {
        Ok(None)
    }

    /// Whether a node was lost together with much of its pool.
    fn is_in_outage(&self, node: &Node) -> Result<bool>;

    /// Whether the spec of an instance's node holds it.
    fn is_sent(&self, row: &InstanceRow) -> Result<bool>;

    /// Whether no node's spec has ever held an instance. Nothing while that is still open.
    fn was_never_sent(&self, row: &InstanceRow) -> Result<Option<bool>>;

    /// The longest that an instance of a version waits for its stop signal.
    fn stop_delay_ms(&self, workload: &WorkloadRow, version: u64) -> Result<u64>;

    /// The ports of the TCP routes that lead to the instances of a version, and that go with them.
    fn routed_ports(&self, _workload: &WorkloadRow, _version: u64) -> Result<Vec<u16>> {
        Ok(Vec::new())
    }

    /// Whether no ingress node uses an instance that is about to stop.
    fn is_drained(&self, workload: &WorkloadRow, id: &InstanceId) -> Result<bool>;

    /// Which of a workload's instances the ingress can connect to. Nothing if no ingress serves it.
    fn reachability(&self, workload: &WorkloadRow) -> Result<Option<Rc<Reachability>>>;

    /// A version of a workload's spec, if it is still kept.
    fn version(&self, workload: &WorkloadRow, version: u64) -> Result<Option<Rc<WorkloadSpec>>>;

    /// The place that the placer has found for a pending instance.
    fn place(&self, rows: &Rows, id: &InstanceId) -> Result<Option<Place>>;

    /// Whether the placer has found a node for a request.
    fn is_allocated(&self, id: &InstanceId) -> Result<bool>;

    /// Why no node takes a pending instance. Empty if the placer has not looked at it, or has found a place.
    fn misfits(&self, row: &InstanceRow) -> Result<Vec<Misfit>>;

    /// The node that a request would get now with the vacant places of its workload, and why others would not take it.
    fn try_place(&self, demand: &Demand) -> Result<(Option<String>, Vec<Misfit>)>;

    /// How many of `most` equal requests would get a node now, without preemption.
    fn count_fitting(&self, demand: &Demand, most: usize) -> Result<usize>;

    /// The first of these successors that would get no node if the allocations in `released` were gone.
    fn first_unplaced(
        &self,
        released: &[InstanceId],
        successors: &[Successor],
    ) -> Result<Option<Unplaced>>;

    /// The ports and TCP routes that the other members of a workload's app have on the node of an instance.
    fn ports_of_app(&self, _workload: &WorkloadRow, _row: &InstanceRow) -> Result<Vec<u16>> {
        Ok(Vec::new())
    }

    /// Those of these allocations that can be resized where they are.
    fn resizable(&self, demands: &[Demand]) -> Result<BTreeSet<InstanceId>>;

    /// Whether resource plugins can be asked to change an allocation.
    fn can_reallocate(&self) -> bool {
        false
    }

    /// The changes of plugin resources that a workload's instances hold.
    fn reallocations(&self, _workload: &WorkloadRow) -> Result<super::realloc::Reallocations> {
        Ok(Default::default())
    }

    /// Why the plugins, which have refused to change an instance, would not take a successor in its place either.
    fn plugin_misfit(&self, _row: &InstanceRow) -> Result<Option<String>> {
        Ok(None)
    }

    /// The volume of this name, unless it is being deleted.
    fn volume(&self, tenant: &str, name: &str) -> Result<Option<VolumeRow>>;

    /// The volumes for the `VOLUME` paths of a workload's instances, also those that are being deleted.
    fn image_volumes(&self, _tenant: &str, _workload: &str) -> Result<Vec<VolumeRow>> {
        Ok(Vec::new())
    }

    /// A volume for a `VOLUME` of an instance, if its data must go into a named volume of the spec first.
    fn awaits_adoption(
        &self,
        _spec: &WorkloadSpec,
        _row: &InstanceRow,
    ) -> Result<Option<VolumeRow>> {
        Ok(None)
    }

    /// Whether a volume that an instance holds is being deleted, or has been replaced by a copy.
    fn is_losing_volume(&self, row: &InstanceRow) -> Result<bool>;

    /// Whether this process can move volumes.
    fn moves_volumes(&self) -> bool;

    /// The node to which a volume can move for a workload's newest spec, or why there is none.
    fn destination(
        &self,
        workload: &WorkloadRow,
        volume: &VolumeRow,
    ) -> Result<Result<Node, String>>;

    /// Whether this process runs jobs.
    fn has_jobs(&self) -> bool;

    /// How a job ended; nothing while it is open.
    fn job_end(&self, id: &str) -> Result<Option<JobEnd>>;

    /// Why the tenant's quota does not allow a workload to take so much.
    fn quota_refusal(&self, workload: &WorkloadRow, amounts: Amounts) -> Result<Option<String>>;

    /// The node of an instance.
    fn node_of(&self, row: &InstanceRow) -> Result<Option<Rc<Node>>> {
        let Some(id) = row.node() else { return Ok(None) };
        self.node(id.as_str())
    }

    /// The spec that an instance runs.
    fn spec_of(&self, row: &InstanceRow, workload: &WorkloadRow) -> Result<Rc<WorkloadSpec>> {
        Ok(self.version(workload, row.version)?.unwrap_or_else(|| Rc::new(workload.spec.clone())))
    }
}
