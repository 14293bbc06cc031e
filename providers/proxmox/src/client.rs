//! The operations of the contract.

use palisade_provider::{
    Call, Class, Client, CreateRequest, Error, Install, Machine, Offer, OfferQuery, Power, Result,
    async_trait,
    bootstrap::Shell,
    http::{items, text},
};
use serde_json::Value;

use crate::{
    api::{Pve, Vm},
    create::{SLOT, Slot},
};

const HOST_KEY_FILE: &str = "/etc/ssh/ssh_host_ed25519_key.pub";
/// The note that says that a reinstall has deleted the old VM.
const REINSTALLING: &str = "reinstalling";

#[async_trait]
impl Client for Pve {
    async fn list_offers(&self, query: &OfferQuery, call: &Call) -> Result<Vec<Offer>> {
        let (nodes, guests) = (self.read("/nodes", call).await?, self.guests(call).await?);
        let nodes = items(&nodes, "")?;
        let has_room = |node: &Value, size: &Offer| {
            self.may_use(node) && self.room(node, &guests, size).is_some()
        };
        let offer = |size: &Offer| Offer {
            available: nodes.iter().any(|node| has_room(node, size)),
            ..size.clone()
        };
        Ok(self.sizes.iter().filter(|size| query.matches(size)).map(offer).collect())
    }

    async fn create(&self, request: &CreateRequest, call: &Call) -> Result<Machine> {
        self.create_vm(request, call).await
    }

    async fn get(&self, id: &str, call: &Call) -> Result<Option<Machine>> {
        let found = self.locate(id, call).await?.filter(|vm| vm.key() == call.key.as_str());
        let Some(vm) = found else { return Ok(None) };
        let machine = self.state(&vm, call).await?;
        Ok(Some(Machine { addresses: self.addresses(&vm, &machine, call).await?, ..machine }))
    }

    async fn delete(&self, id: &str, call: &Call) -> Result<()> {
        self.await_task(call).await?;
        let vm = self.owned(id, call).await?;
        if vm.config["protection"] == 1 {
            return Err(Class::InvalidState
                .error(format!("VM {id} is protected; turn that off in Proxmox")));
        }
        if self.read(&vm.path("/status/current"), call).await?["status"] != "stopped" {
            self.task("POST", &vm.path("/status/stop"), &[], call).await?;
        }
        if let Some(mount) = &self.mount {
            mount.remove(text(&vm.config, "/cicustom")).await?;
        }
        let form = [("purge", "1"), ("destroy-unreferenced-disks", "1")];
        self.task("DELETE", &vm.path(""), &form, call).await?;
        match self.get(id, call).await? {
            None => Ok(()),
            Some(_) => Err(Class::InProgress.error("the VM is being destroyed").after(1)),
        }
    }

    async fn list(&self, call: &Call) -> Result<Vec<Machine>> {
        let mut machines = vec![];
        for guest in self.guests(call).await? {
            let in_range = guest["vmid"].as_u64().is_some_and(|vmid| self.vmids.contains(&vmid));
            let is_tagged = text(&guest, "/tags").split(';').any(|tag| tag == "palisade");
            // A VM on a node that is down cannot be read. Leaving it out makes its owner check it.
            if (in_range || is_tagged) && guest["status"] != "unknown" {
                machines.push(self.open(&guest, call).await?.machine(&guest));
            }
        }
        machines.retain(|machine| !machine.key.is_empty());
        Ok(machines)
    }

    async fn find(&self, call: &Call) -> Result<Option<Machine>> {
        self.await_task(call).await?;
        match self.slot(&self.guests(call).await?, call).await? {
            Slot::Ours(vm) => self.describe(&vm, call).await.map(Some),
            Slot::Free(_) | Slot::Full => self.require_quorum(call).await.map(|()| None),
        }
    }

    async fn inspect(&self, id: &str, call: &Call) -> Result<Option<Machine>> {
        let is_server = |vm: &Vm| vm.config.is_object() && vm.config["template"] != 1;
        let Some(vm) = self.locate(id, call).await?.filter(is_server) else { return Ok(None) };
        let machine = self.state(&vm, call).await?;
        Ok(Some(Machine { addresses: self.addresses(&vm, &machine, call).await?, ..machine }))
    }

    async fn power(&self, id: &str, action: Power, call: &Call) -> Result<()> {
        let vm = self.owned(id, call).await?;
        let status = self.read(&vm.path("/status/current"), call).await?;
        let command = match (action, status["status"] == "stopped") {
            (Power::On, false) if status["qmpstatus"] == "paused" => "resume",
            (Power::On, false) | (Power::GracefulOff | Power::Off, true) => return Ok(()),
            (Power::On, true) => "start",
            (Power::GracefulOff, false) => "shutdown",
            (Power::Off, false) => "stop",
            (Power::Reset, _) => "reset",
            (Power::Nmi, _) => return Err(Error::unsupported("send an NMI")),
        };
        self.send("POST", &vm.path(&format!("/status/{command}")), &[], call).await.map(drop)
    }

    async fn reinstall(&self, id: &str, request: &CreateRequest, call: &Call) -> Result<()> {
        if call.journal.get(REINSTALLING).is_none() {
            match self.delete(id, call).await {
                Err(error) if error.class != Class::NotFound => return Err(error),
                _ => call.journal.put(SLOT, id).await?,
            }
            call.stamp(REINSTALLING).await?;
        }
        self.create_vm(request, call).await?;
        call.journal.put(REINSTALLING, "").await
    }

    /// Reads the host key through the guest agent, so that it does not depend on the network.
    async fn identify(&self, machine: &Machine, call: &Call) -> Result<String> {
        let vm = self.owned(&machine.id, call).await?;
        let path = vm.path("/agent/file-read");
        let file =
            self.send("GET", &path, &[("file", HOST_KEY_FILE)], call).await.map_err(|error| {
                if error.class != Class::ProviderError {
                    return error;
                }
                Class::InProgress
                    .error(format!("waiting for the guest agent: {}", error.message))
                    .after(5)
            })?;
        Shell::new(&self.cx, machine, text(&file, "/content"))?.identify(call).await
    }

    async fn bootstrap(&self, machine: &Machine, install: &Install, call: &Call) -> Result<()> {
        Shell::pinned(&self.cx, machine, call)?.install(install, call).await
    }

    async fn installed(&self, machine: &Machine, call: &Call) -> Result<()> {
        Shell::pinned(&self.cx, machine, call)?.finished().await
    }
}
