//! The stored machine, and its transitions.

use palisade_contract::{Code, Context, Error, NodeId, Result, node::Node};
use palisade_inventory::{NodeQuestions, ProductUuid};
use palisade_state::{Index, Table, Tx};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{KIND, MachineSpec};

/// Machines by name.
pub(crate) const MACHINES: Table<String, Machine> = Table::new(
    "metal_machines",
    &[
        Index { name: "owner", keys: |row: &Machine| vec![row.spec.owner.clone()] },
        Index { name: "secret", keys: |row: &Machine| vec![row.spec.bmc.password.secret.clone()] },
        Index {
            name: "uuid",
            keys: |row: &Machine| row.product_uuid().iter().map(ProductUuid::canonical).collect(),
        },
    ],
);

/// Where a physical machine is in its lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[schemars(rename = "MetalState")]
pub enum State {
    /// Its BMC has not identified it yet.
    Registered,
    /// It can be installed.
    Available,
    /// A workflow is installing it.
    Provisioning,
    /// It was installed, and is a node.
    InService,
    /// It is being powered off for the last time.
    Retiring,
    /// It is no longer managed.
    Retired,
}

impl State {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Registered => "registered",
            Self::Available => "available",
            Self::Provisioning => "provisioning",
            Self::InService => "in-service",
            Self::Retiring => "retiring",
            Self::Retired => "retired",
        }
    }
}

/// Something that a BMC is asked to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Report the UUID and the power state.
    Read,
    /// Power on.
    On,
    /// Cut the power.
    Off,
    /// Ask the operating system to shut down.
    Shutdown,
    /// Boot from the network at the next start.
    NetworkBoot,
}

impl Action {
    /// What the machine is doing meanwhile.
    #[must_use]
    pub fn doing(self) -> &'static str {
        match self {
            Self::Read => "reading the BMC",
            Self::On => "powering on",
            Self::Off => "powering off",
            Self::Shutdown => "shutting down",
            Self::NetworkBoot => "setting network boot",
        }
    }
}

/// The actions in progress. The fields after `wake` describe the first of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Operation {
    /// Tells it from earlier operations, also of an earlier machine with this name.
    pub id: u64,
    pub actions: Vec<Action>,
    /// The reconciler and key to wake when it ends.
    pub wake: Option<(String, String)>,
    pub since_ms: u64,
    /// Requests that were recorded. Each may have reached the BMC.
    pub sends: u32,
    /// Until then the last request may still take effect.
    pub resend_at_ms: u64,
    /// Reads that failed in a row.
    pub failures: u32,
    pub last_error: String,
}

/// A physical machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Machine {
    /// What the administrator declared.
    pub spec: MachineSpec,
    /// Its state.
    pub state: State,
    /// Its SMBIOS UUID as the BMC reports it. Empty while it is `registered`.
    pub uuid: String,
    /// The job that is installing it.
    pub job: Option<String>,
    /// Why the last operation failed. Empty if it succeeded.
    pub message: String,
    pub(crate) reason: String,
    pub(crate) node: Option<NodeId>,
    pub(crate) model: String,
    pub(crate) serial_number: String,
    pub(crate) power: String,
    pub(crate) observed_wall_ms: Option<u64>,
    pub(crate) operation: Option<Operation>,
    /// The version of the password that the BMC rejected.
    pub(crate) rejected_version: Option<u64>,
    pub(crate) created_wall_ms: u64,
}

#[expect(clippy::missing_errors_doc, reason = "each fails if a record cannot be read or written")]
impl Machine {
    pub(crate) fn new(spec: MachineSpec, created_wall_ms: u64) -> Self {
        Self {
            spec,
            state: State::Registered,
            uuid: String::new(),
            job: None,
            message: String::new(),
            reason: String::new(),
            node: None,
            model: String::new(),
            serial_number: String::new(),
            power: String::new(),
            observed_wall_ms: None,
            operation: None,
            rejected_version: None,
            created_wall_ms,
        }
    }

    /// A machine of this tenant. Another tenant's is `NOT_FOUND`.
    pub fn owned(tx: &mut Tx, tenant: &str, name: &str) -> Result<Self> {
        match tx.get(&MACHINES, &name.to_owned())? {
            Some(row) if row.spec.owner == tenant => Ok(row),
            Some(row) if tenant.is_empty() => {
                Err(missing(name).hint(format!("select it with --tenant {}", row.spec.owner)))
            }
            _ => Err(missing(name)),
        }
    }

    /// The machine, if this job still holds it.
    pub fn claimed(tx: &mut Tx, name: &str, job: &str) -> Result<Option<Self>> {
        Ok(tx.get(&MACHINES, &name.to_owned())?.filter(|row| row.job.as_deref() == Some(job)))
    }

    /// The action in progress.
    #[must_use]
    pub fn action(&self) -> Option<Action> {
        self.operation.as_ref().and_then(|operation| operation.actions.first().copied())
    }

    /// Fails with `CONFLICT` or `INVALID_STATE` unless the machine is idle, identified and no node.
    pub fn require_free(&self, cx: &Context, tx: &mut Tx) -> Result<()> {
        self.require_idle()?;
        if self.state == State::Registered {
            let name = &self.spec.name;
            let detail = format!("machine {name} has not been identified: {}", self.message);
            return Err(Error::new(Code::InvalidState, detail)
                .hint(format!("try again with `palisade metal status {name}`")));
        }
        self.require_no_node(cx, tx)
    }

    /// Gives the machine to a job. Check [`Machine::require_free`] in the same transaction (`METAL-3`).
    pub fn claim(mut self, tx: &mut Tx, job: &str) -> Result<()> {
        (self.job, self.node) = (Some(job.to_owned()), None);
        self.enter(tx, State::Provisioning);
        self.save(tx)
    }

    /// Takes the machine back from its job, as the node that it has become or else as available.
    pub fn release(mut self, tx: &mut Tx, node: Option<NodeId>) -> Result<()> {
        self.enter(tx, if node.is_some() { State::InService } else { State::Available });
        (self.job, self.node, self.operation) = (None, node, self.take_in_flight());
        self.save(tx)
    }

    /// Has the BMC do these actions in order, in place of any not yet sent. When [`Machine::action`] is `None` again,
    /// `wake` is woken, and `message` tells whether they failed.
    pub fn request(
        &mut self,
        tx: &mut Tx,
        actions: &[Action],
        wake: Option<(String, String)>,
    ) -> Result<()> {
        let (id, since_ms) = (tx.view().revision(), tx.view().clock().now_ms);
        let kept = self.take_in_flight().unwrap_or(Operation { since_ms, ..Operation::default() });
        let actions = [&kept.actions[..], actions].concat();
        self.operation = Some(Operation { id, actions, wake, ..kept });
        (self.reason, self.message) = Default::default();
        tx.enqueue(KIND, &self.spec.name)?;
        self.save(tx)
    }

    /// Ends the operation, and returns the part that cannot be taken back: a power change that was sent. Until it has
    /// happened, the power state would mislead the next action.
    fn take_in_flight(&mut self) -> Option<Operation> {
        let action = self.action().filter(|action| matches!(action, Action::On | Action::Off));
        let sent = self.operation.take().filter(|operation| operation.sends > 0)?;
        Some(Operation { actions: vec![action?], wake: None, ..sent })
    }

    pub(crate) fn product_uuid(&self) -> Option<ProductUuid> {
        ProductUuid::parse(&self.uuid)
    }

    pub(crate) fn require_no_job(&self) -> Result<()> {
        let (Some(job), name) = (&self.job, &self.spec.name) else { return Ok(()) };
        Err(Error::new(Code::Conflict, format!("job {job} is installing machine {name}"))
            .hint(format!("wait for it, or run `palisade job cancel {job}`")))
    }

    pub(crate) fn require_managed(&self) -> Result<()> {
        let name = &self.spec.name;
        if matches!(self.state, State::Retiring | State::Retired) {
            let detail = format!("machine {name} is {}", self.state.word());
            let hint = format!("to use it again, run `palisade metal rm {name}` and register it");
            return Err(Error::new(Code::InvalidState, detail).hint(hint));
        }
        self.require_no_job()
    }

    pub(crate) fn require_idle(&self) -> Result<()> {
        self.require_managed()?;
        let Some(action) = self.action() else { return Ok(()) };
        let detail = format!("machine {} is busy {}", self.spec.name, action.doing());
        Err(Error::new(Code::Conflict, detail).hint("try again when that has finished"))
    }

    /// Finds the node that its workflow recorded, because an agent that is not root reports no UUID. Also finds a node
    /// that joined without a workflow, by its UUID.
    pub(crate) fn require_no_node(&self, cx: &Context, tx: &mut Tx) -> Result<()> {
        let Some(uuid) = self.product_uuid() else { return Ok(()) };
        let is_it = |node: &Node| {
            let reported = ProductUuid::parse(&node.facts.product_uuid);
            let has_uuid = reported.is_some_and(|id| id.is(&uuid));
            node.is_member() && (has_uuid || self.node.as_ref() == Some(&node.id))
        };
        let nodes = cx.ports.nodes.get()?.list(tx.view())?;
        let Some(Node { name, .. }) = nodes.into_iter().find(is_it) else { return Ok(()) };
        Err(Error::new(Code::InvalidState, format!("machine {} is node {name}", self.spec.name))
            .hint(format!("run `palisade node drain {name}` and `palisade node rm {name}` first")))
    }

    pub(crate) fn retire(&mut self, tx: &mut Tx) -> Result<()> {
        (self.job, self.node) = (None, None);
        // The address of a machine that was never identified may belong to any machine.
        if self.state == State::Registered {
            self.operation = None;
            self.enter(tx, State::Retired);
            return self.save(tx);
        }
        self.enter(tx, State::Retiring);
        self.request(tx, &[Action::Off], None)
    }

    pub(crate) fn enter(&mut self, tx: &mut Tx, state: State) {
        self.state = state;
        self.publish(tx, "metal.changed");
    }

    pub(crate) fn publish(&self, tx: &mut Tx, kind: &str) {
        let data = json!({"state": self.state, "power": self.power, "reason": self.reason});
        tx.publish(kind, &self.spec.owner, format!("metal/{}", self.spec.name), &data);
    }

    pub(crate) fn save(&self, tx: &mut Tx) -> Result<()> {
        Ok(tx.put(&MACHINES, &self.spec.name, self)?)
    }
}

pub(crate) fn missing(name: &str) -> Error {
    Error::not_found("machine", name).hint("run `palisade metal ls`")
}
