//! Requests, tasks, and finding a VM in the cluster.

use std::{ops::RangeInclusive, sync::Arc};

use palisade_provider::{
    Call, Class, Config, Error, Machine, Offer, ProviderContext, Result, State,
    http::{Request, Response, encode, items, text},
};
use serde_json::Value;

use crate::Snippets;

/// What precedes the key in a description.
pub(crate) const MARK: &str = "palisade-key=";
/// Notes: the UPID of the task in progress, and when it started.
const TASK: &str = "task";
const TASK_STARTED: &str = "taskStarted";

pub(crate) struct Pve {
    pub config: Config,
    pub cx: ProviderContext,
    pub vmids: RangeInclusive<u64>,
    pub sizes: Vec<Offer>,
    pub mount: Option<crate::snippets::SharedMount>,
    pub snippets: Option<Arc<dyn Snippets>>,
}

/// A VM and its configuration.
pub(crate) struct Vm {
    pub id: u64,
    pub node: String,
    pub config: Value,
}

impl Vm {
    pub(crate) fn path(&self, rest: &str) -> String {
        format!("/nodes/{}/qemu/{}{rest}", encode(&self.node), self.id)
    }

    pub(crate) fn key(&self) -> &str {
        let mut words = text(&self.config, "/description").split_whitespace();
        let key = words.find_map(|word| word.strip_prefix(MARK));
        key.filter(|_| self.config["template"] != 1).unwrap_or_default()
    }

    pub(crate) fn lock(&self) -> &str {
        text(&self.config, "/lock")
    }

    /// `status` is a VM's current status, or its entry among the cluster's resources.
    pub(crate) fn machine(&self, status: &Value) -> Machine {
        Machine {
            id: self.id.to_string(),
            key: self.key().to_owned(),
            name: text(&self.config, "/name").to_owned(),
            state: match (text(status, "/status"), text(status, "/qmpstatus")) {
                _ if matches!(self.lock(), "clone" | "create") => State::Pending,
                ("running", "running" | "") => State::Running,
                (_, "io-error" | "internal-error") => State::Error,
                ("stopped", _) => State::Stopped,
                _ => State::Unknown,
            },
            region: self.node.clone(),
            ..Machine::default()
        }
    }
}

/// Whether a message says that a storage cannot hold a clone. Proxmox reports that with status 500.
pub(crate) fn is_wrong_storage(message: &str) -> bool {
    let has = |words: &[&str]| words.iter().any(|word| message.contains(word));
    has(&["can't clone ", "clone feature is not supported"])
        || has(&["storage '"]) && has(&["does not exist", "not available on node", "is disabled"])
}

fn error_of(response: &Response) -> Error {
    // Older versions have the message only in the status line.
    let message = response.body["message"].as_str().unwrap_or(&response.reason).trim();
    let class = match response.status {
        401 => Class::Unauthenticated,
        400 | 403 => Class::InvalidConfig,
        429 => Class::RateLimited,
        501 => Class::Unsupported,
        _ if message.contains("can't lock file") || message.contains("is locked") => Class::Locked,
        _ if message.contains("protection mode") => Class::InvalidState,
        _ if is_wrong_storage(message) => Class::InvalidConfig,
        _ => Class::ProviderError,
    };
    let fields = response.body["errors"].as_object().into_iter().flatten();
    let fields: String = fields.map(|(name, why)| format!("; {name}: {}", text(why, ""))).collect();
    let hint = if response.status == 403 { "; give the token this privilege" } else { "" };
    class.error(format!("Proxmox returned {}: {message}{fields}{hint}", response.status))
}

impl Pve {
    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        form: &[(&str, &str)],
        call: &Call,
    ) -> Result<Value> {
        let (id, secret) = (self.config.text("tokenId"), self.config.secret("token", &self.cx)?);
        let mut request = Request::new(method, self.config.url(&format!("/api2/json{path}")))
            .form(form)
            .header("authorization", format!("PVEAPIToken={id}={secret}"));
        self.config.text("caCert").clone_into(&mut request.ca_pem);
        let response = self.cx.send(request, call).await?;
        if !response.is_success() {
            return Err(error_of(&response));
        }
        response.body.get("data").cloned().ok_or_else(|| Error::malformed("data"))
    }

    pub(crate) async fn read(&self, path: &str, call: &Call) -> Result<Value> {
        self.send("GET", path, &[], call).await
    }

    /// Starts a task, and succeeds if it has already ended well.
    pub(crate) async fn task(
        &self,
        method: &str,
        path: &str,
        form: &[(&str, &str)],
        call: &Call,
    ) -> Result<()> {
        // Older versions resize without a task.
        if let Value::String(upid) = self.send(method, path, form, call).await? {
            call.stamp(TASK_STARTED).await?;
            call.journal.put(TASK, &upid).await?;
        }
        self.await_task(call).await
    }

    /// Succeeds when the machine has no task in progress. A task's failure is reported once.
    pub(crate) async fn await_task(&self, call: &Call) -> Result<()> {
        let Some(upid) = call.journal.get(TASK) else { return Ok(()) };
        let part = |index| upid.split(':').nth(index).unwrap_or_default();
        let running =
            || Err(Class::InProgress.error(format!("task {} is running", part(5))).after(1));
        let path = format!("/nodes/{}/tasks/{}/status", encode(part(1)), encode(&upid));
        let status = match self.read(&path, call).await {
            Ok(status) if status["status"] == "running" => return running(),
            Ok(status) => status,
            Err(error) if matches!(error.class, Class::Unauthenticated | Class::RateLimited) => {
                return Err(error);
            }
            // A new task is not visible at once.
            Err(_) if call.is_recent(TASK_STARTED, 30) => return running(),
            // Its node may be gone for good. The VM's own state shows what is left to do.
            Err(error) => {
                return call
                    .journal
                    .put(TASK, "")
                    .await
                    .and(Err(Class::ProviderError.error(error.message)));
            }
        };
        call.journal.put(TASK, "").await?;
        match text(&status, "/exitstatus") {
            exit if exit == "OK" || exit.starts_with("WARNINGS") => Ok(()),
            exit => Err(Class::ProviderError.error(format!("task {} failed: {exit}", part(5)))),
        }
    }

    /// All VMs and containers, which share one range of IDs.
    pub(crate) async fn guests(&self, call: &Call) -> Result<Vec<Value>> {
        Ok(items(&self.read("/cluster/resources?type=vm", call).await?, "")?.to_vec())
    }

    /// Reads the configuration of a guest. A container has none that matters here.
    pub(crate) async fn open(&self, guest: &Value, call: &Call) -> Result<Vm> {
        let id = guest["vmid"].as_u64().ok_or_else(|| Error::malformed("vmid"))?;
        let mut vm = Vm { id, node: text(guest, "/node").to_owned(), config: Value::Null };
        if guest["type"] == "qemu" {
            vm.config = self.read(&vm.path("/config"), call).await.map_err(|error| {
                if !error.message.contains("does not exist") {
                    return error;
                }
                Class::Locked.error(format!("VM {id} has just left node {}", vm.node)).after(2)
            })?;
        }
        Ok(vm)
    }

    /// The VM with this ID, on whichever node it is now. Absence counts only in a cluster with a quorum.
    pub(crate) async fn locate(&self, id: &str, call: &Call) -> Result<Option<Vm>> {
        let Ok(vmid) = id.parse::<u64>() else { return Ok(None) };
        if let Some(guest) = self.guests(call).await?.iter().find(|guest| guest["vmid"] == vmid) {
            return self.open(guest, call).await.map(Some);
        }
        self.require_quorum(call).await?;
        // The list hides what the token may not see; this check does not.
        match self.read(&format!("/cluster/nextid?vmid={vmid}"), call).await {
            Ok(_) => Ok(None),
            Err(error) if error.message.contains("already exists") => Err(Class::ProviderError
                .error(format!(
                    "VM {vmid} exists, but is not listed; check the token's permissions"
                ))),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn require_quorum(&self, call: &Call) -> Result<()> {
        let status = self.read("/cluster/status", call).await?;
        if items(&status, "")?.iter().any(|one| one["type"] == "cluster" && one["quorate"] != 1) {
            return Err(Class::ProviderError.error("the Proxmox cluster has no quorum"));
        }
        Ok(())
    }

    pub(crate) async fn owned(&self, id: &str, call: &Call) -> Result<Vm> {
        match self.locate(id, call).await? {
            Some(vm) if vm.key() == call.key.as_str() => Ok(vm),
            Some(_) => Err(Class::AccessDenied.error(format!("VM {id} is not this machine"))),
            None => Err(Class::NotFound.error(format!("there is no VM {id}"))),
        }
    }

    /// The VM's current state, without addresses.
    pub(crate) async fn state(&self, vm: &Vm, call: &Call) -> Result<Machine> {
        Ok(vm.machine(&self.read(&vm.path("/status/current"), call).await?))
    }

    /// The addresses that the guest agent reports; none while it does not run.
    pub(crate) async fn addresses(
        &self,
        vm: &Vm,
        state: &Machine,
        call: &Call,
    ) -> Result<Vec<String>> {
        if state.state != State::Running {
            return Ok(vec![]);
        }
        let found = match self.read(&vm.path("/agent/network-get-interfaces"), call).await {
            Err(error) if matches!(error.class, Class::ProviderError | Class::Unsupported) => {
                return Ok(vec![]);
            }
            found => found?,
        };
        let interfaces = items(&found, "/result").unwrap_or_default().iter();
        let all = interfaces.flat_map(|one| items(one, "/ip-addresses").unwrap_or_default());
        let is_local =
            |ip: &&str| ["127.", "::1", "fe80:", "169.254."].iter().any(|p| ip.starts_with(p));
        let all = all.map(|one| text(one, "/ip-address")).filter(|ip| !is_local(ip));
        let mut addresses: Vec<String> = all.take(8).map(str::to_owned).collect();
        addresses.sort_by_key(|ip| ip.contains(':'));
        Ok(addresses)
    }

    /// The VM's state and addresses. A refusal to read the addresses must not keep the VM from being recorded or
    /// deleted, so only `get` reports it, which is called for a running machine that has no address.
    pub(crate) async fn describe(&self, vm: &Vm, call: &Call) -> Result<Machine> {
        let machine = self.state(vm, call).await?;
        let addresses = self.addresses(vm, &machine, call).await.unwrap_or_default();
        Ok(Machine { addresses, ..machine })
    }
}
