//! Creates a VM in steps, each of which continues from whatever an interrupted call left.

use palisade_provider::{
    Call, Class, CreateRequest, Error, Machine, Offer, Result, State,
    http::{encode, items, text},
};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{
    api::{MARK, Pve, Vm, is_wrong_storage},
    placement::Placement,
};

/// How many VMIDs a key may use.
const PROBES: u64 = 32;
/// Notes: the VMID that a clone was sent for, and when.
pub(crate) const SLOT: &str = "vmid";
const CLONED: &str = "cloneSent";

/// What the VMIDs of a key hold.
pub(crate) enum Slot {
    Ours(Vm),
    Free(u64),
    Full,
}

/// The size in a disk's description, such as `local:vm-1-disk-0,size=32G`.
fn disk_bytes(disk: &str) -> Option<f64> {
    let size = disk.split(',').find_map(|part| part.strip_prefix("size="))?;
    let unit = ["K", "M", "G", "T"].iter().zip(1..).find(|(unit, _)| size.ends_with(**unit));
    let number: f64 = size.trim_end_matches(char::is_alphabetic).parse().ok()?;
    Some(number * 1024_f64.powi(unit.map_or(0, |(_, power)| power)))
}

impl Pve {
    async fn is_any_clone_running(&self, call: &Call) -> Result<bool> {
        let tasks = self.read("/cluster/tasks", call).await?;
        Ok(items(&tasks, "")?
            .iter()
            .any(|task| task["type"] == "qmclone" && task["endtime"].is_null()))
    }

    /// Searches all of the key's VMIDs, since an earlier one may have become free after the VM was created.
    pub(crate) async fn slot(&self, guests: &[Value], call: &Call) -> Result<Slot> {
        let (first, count) = (*self.vmids.start(), self.vmids.end() - self.vmids.start() + 1);
        let digest = Sha256::digest(call.key.as_str());
        let hash = digest.iter().take(6).fold(0, |hash, byte| hash << 8 | u64::from(*byte));
        let noted = call.journal.get(SLOT).and_then(|vmid| vmid.parse::<u64>().ok());
        let probes = (0..PROBES.min(count)).map(|probe| first + (hash + probe) % count);
        let mut free = None;
        for vmid in noted.into_iter().chain(probes) {
            let Some(guest) = guests.iter().find(|guest| guest["vmid"] == vmid) else {
                free = free.or(Some(vmid));
                continue;
            };
            let vm = self.open(guest, call).await?;
            let is_ours = vm.key() == call.key.as_str();
            // A clone shows its description only after its first disk is copied.
            let may_be_ours = is_ours || vm.key().is_empty() && noted == Some(vmid);
            if vm.lock() == "clone" && may_be_ours {
                if call.is_recent(CLONED, 60) || self.is_any_clone_running(call).await? {
                    return Err(Class::InProgress.error(format!("cloning VM {vmid}")).after(2));
                }
                return Err(Class::InvalidState.error(format!(
                    "VM {vmid} is locked by a clone that no longer runs, and an API token cannot unlock it; \
                     run `qm unlock {vmid} && qm destroy {vmid} --destroy-unreferenced-disks 1` on node {}",
                    vm.node
                )));
            }
            if is_ours {
                return Ok(Slot::Ours(vm));
            }
        }
        Ok(free.map_or(Slot::Full, Slot::Free))
    }

    /// Starts a clone on the first node for which Proxmox accepts it.
    async fn clone_template(
        &self,
        guests: &[Value],
        vmid: u64,
        (request, size): (&CreateRequest, &Offer),
        call: &Call,
    ) -> Result<()> {
        let image = request.image.as_str();
        let is_image = |guest: &&Value| {
            let is_named = guest["name"] == image && guest["template"] == 1;
            guest["type"] == "qemu"
                && (is_named || image.parse::<u64>().is_ok_and(|vmid| guest["vmid"] == vmid))
        };
        let templates: Vec<&Value> = guests.iter().filter(is_image).collect();
        if templates.is_empty() {
            return Err(Class::InvalidConfig.error(format!("there is no template {image:?}")));
        }
        let nodes = self.read("/nodes", call).await?;
        let (nodes, pinned) = (items(&nodes, "")?, self.config.text("node"));
        if !pinned.is_empty() && !nodes.iter().any(|node| node["node"] == pinned) {
            return Err(Class::InvalidConfig.error(format!("the cluster has no node {pinned:?}")));
        }
        let (mut refused, mut is_shared) = (None, true);
        for placement in self.placements((nodes, guests), &templates, size, &call.key) {
            if placement.is_remote() && !is_shared {
                continue;
            }
            match self.clone_to(&placement, vmid, request, call).await {
                Err(error) if is_wrong_storage(&error.message) => {
                    is_shared &= !error.message.contains("can't clone ");
                    // The refusal of a node with a template of its own is the one to fix.
                    if !placement.is_remote() || !pinned.is_empty() {
                        refused = Some(error.message);
                    }
                }
                other => return other,
            }
        }
        let copy = "without shared storage, a node needs its own copy of the template";
        Err(match refused {
            Some(why) if is_shared => Class::InvalidConfig.error(why),
            Some(why) => Class::InvalidConfig.error(format!("{why}; {copy}")),
            None => Class::SoldOut.error(format!(
                "no node is online, has room for size {} and reaches template {image:?}; {copy}",
                size.id
            )),
        })
    }

    async fn clone_to(
        &self,
        placement: &Placement<'_>,
        vmid: u64,
        request: &CreateRequest,
        call: &Call,
    ) -> Result<()> {
        let template = placement.template;
        let (vmid, description) = (vmid.to_string(), format!("{MARK}{}", call.key));
        let is_full = self.config.get("fullClone") == true;
        let mut form = vec![
            ("newid", vmid.as_str()),
            ("name", &request.name),
            ("description", &description),
            ("full", if is_full { "1" } else { "0" }),
            ("storage", if is_full { self.config.text("storage") } else { "" }),
            ("target", if placement.is_remote() { placement.node } else { "" }),
        ];
        form.retain(|(_, value)| !value.is_empty());
        call.journal.put(SLOT, &vmid).await?;
        call.stamp(CLONED).await?;
        let path =
            format!("/nodes/{}/qemu/{}/clone", encode(text(template, "/node")), template["vmid"]);
        match self.task("POST", &path, &form, call).await {
            // Whose VM it is shows at the next call.
            Err(error) if error.message.contains("already exists") => {
                Err(Class::InProgress.error(format!("VMID {vmid} was taken meanwhile")).after(1))
            }
            other => other,
        }
    }

    async fn configure(
        &self,
        vm: &Vm,
        size: &Offer,
        request: &CreateRequest,
        call: &Call,
    ) -> Result<()> {
        let name = format!("palisade-{}.yaml", call.key);
        let snippet = match (&request.user_data, &self.mount, &self.snippets) {
            // As `user`, it would replace what Proxmox generates: the host name and the SSH keys.
            (Some(data), Some(mount), _) => {
                format!("vendor={}", crate::Snippets::write(mount, &name, data).await?)
            }
            (Some(data), None, Some(own)) => format!("user={}", own.write(&name, data).await?),
            _ => String::new(),
        };
        let (cores, memory) = (size.vcpu.to_string(), (size.memory_bytes >> 20).to_string());
        // The API decodes this value a second time.
        let keys = encode(&request.ssh_keys.join("\n")).replace('*', "%2A");
        let mut form = vec![
            ("cores", cores.as_str()),
            ("sockets", "1"),
            ("memory", &memory),
            ("tags", "palisade"),
            ("agent", "1"),
            ("onboot", "1"),
            ("ciuser", "root"),
            ("ipconfig0", self.config.text("ipConfig")),
            ("sshkeys", &keys),
            ("cicustom", &snippet),
            ("digest", text(&vm.config, "/digest")),
        ];
        form.retain(|(_, value)| !value.is_empty());
        self.send("PUT", &vm.path("/config"), &form, call).await?;
        let disk = self.config.text("disk");
        let present = vm.config[disk].as_str().and_then(disk_bytes).ok_or_else(|| {
            Class::InvalidConfig
                .error(format!("the template has no disk {disk}; set the account's disk"))
        })?;
        if present < size.disk_bytes as f64 {
            let size = format!("{}G", size.disk_bytes >> 30);
            self.task("PUT", &vm.path("/resize"), &[("disk", disk), ("size", &size)], call).await?;
        }
        Ok(())
    }

    pub(crate) async fn create_vm(&self, request: &CreateRequest, call: &Call) -> Result<Machine> {
        if request.user_data.is_some() && self.mount.is_none() && self.snippets.is_none() {
            return Err(Error::unsupported(
                "deliver user data; set snippetStorage and snippetDirectory on the account",
            ));
        }
        let size = self.sizes.iter().find(|size| size.id == request.offer).ok_or_else(|| {
            Class::InvalidConfig.error(format!("the account has no size {:?}", request.offer))
        })?;
        self.await_task(call).await?;
        let guests = self.guests(call).await?;
        let vm = match self.slot(&guests, call).await? {
            Slot::Ours(vm) => vm,
            Slot::Free(vmid) => {
                self.clone_template(&guests, vmid, (request, size), call).await?;
                return Err(Class::InProgress.error(format!("VM {vmid} is cloned")).after(1));
            }
            Slot::Full => {
                let message = "no VMID is free for this machine; widen vmidMin to vmidMax";
                return Err(Class::LimitExceeded.error(message));
            }
        };
        let mut machine = self.describe(&vm, call).await?;
        if machine.state == State::Stopped {
            self.configure(&vm, size, request, call).await?;
            self.task("POST", &vm.path("/status/start"), &[], call).await?;
            machine = self.describe(&vm, call).await?;
        }
        Ok(Machine { offer: size.id.clone(), ..machine })
    }
}
