//! Proxmox VE, and what has gone wrong for other clients of it.

use std::sync::Arc;

use futures::executor::block_on;
use palisade_provider::{Call, Class, MemoryJournal, OfferQuery, Result, State, async_trait};
use palisade_provider_emulator::{
    Fault,
    proxmox::{Pve, TOKEN_ID, Vm, error},
};
use palisade_provider_proxmox::{Proxmox, Snippets};
use serde_json::json;

use crate::Rig;

fn rig_of(provider: Proxmox) -> Rig<Pve> {
    let config = json!({
        "endpoint": "https://pve.test", "tokenId": TOKEN_ID, "token": {"secret": "token"},
        "vmidMin": 100, "vmidMax": 102, "node": "pve1",
    });
    Rig::new(Pve::new(4000), provider, config, "small", "debian")
}

fn rig() -> Rig<Pve> {
    rig_of(Proxmox::default())
}

fn change(rig: &Rig<Pve>, id: &str, change: impl FnOnce(&mut Vm)) {
    change(rig.api.api().vms.get_mut(&id.parse().unwrap()).unwrap());
}

/// A cluster with room for so many small VMs on each node, and an account with this `node`.
fn cluster(vms_per_node: u64, node: &str) -> Rig<Pve> {
    let config = json!({
        "endpoint": "https://pve.test", "tokenId": TOKEN_ID, "token": {"secret": "token"}, "node": node,
    });
    let rig = Rig::new(Pve::new(4000), Proxmox::default(), config, "small", "debian");
    rig.api.api().node_memory_bytes = vms_per_node * (4 << 30);
    rig
}

fn copy_template_to_pve2(rig: &Rig<Pve>) {
    let copy = Vm { node: "pve2".into(), ..rig.api.api().vms[&9000].clone() };
    rig.api.api().vms.insert(9001, copy);
}

/// Creates machines one after the other, and returns the node of each or its error's code, sorted.
fn place(rig: &Rig<Pve>, count: usize) -> Vec<String> {
    let create = |number| {
        let (key, notes) = (format!("m{number}"), Arc::new(MemoryJournal::default()));
        let created = rig.finish(async |call| {
            rig.client.create(&rig.request, &Call::new(&key, call.now_ms, notes.clone())).await
        });
        created.map_or_else(|error| error.class.code().to_owned(), |machine| machine.region)
    };
    let mut nodes: Vec<String> = (0..count).map(create).collect();
    nodes.sort();
    nodes
}

#[test]
fn the_accounts_node_gets_a_clone_of_its_own_template() {
    let rig = cluster(1, "pve2");
    let error = rig.create().unwrap_err();
    assert!(error.class == Class::InvalidConfig && error.message.contains("copy"), "{error}");
    copy_template_to_pve2(&rig);
    assert_eq!(place(&rig, 2), ["pve2", "pve2"], "a chosen node may be overcommitted");
}

#[test]
fn clones_go_to_the_nodes_that_have_room_and_reach_a_template() {
    let (local, copied, shared) = (cluster(2, ""), cluster(2, ""), cluster(2, ""));
    assert_eq!(place(&local, 3), ["SOLD_OUT", "pve1", "pve1"]);
    copy_template_to_pve2(&copied);
    shared.api.api().has_shared_storage = true;
    for rig in [copied, shared] {
        assert_eq!(place(&rig, 5), ["SOLD_OUT", "pve1", "pve1", "pve2", "pve2"]);
    }
}

#[test]
fn clones_that_start_together_are_spread() {
    let rig = cluster(100, "");
    rig.api.api().has_shared_storage = true;
    for number in 0..20 {
        let call = Call::new(&format!("m{number}"), 0, Arc::new(MemoryJournal::default()));
        block_on(rig.client.create(&rig.request, &call)).unwrap_err();
    }
    rig.clock.advance(std::time::Duration::from_secs(5));
    let moved = rig.api.api().vms.values().filter(|vm| vm.node == "pve2").count();
    assert!((5..=15).contains(&moved), "{moved} of 20");
}

#[test]
fn a_missing_guest_agent_privilege_is_reported_and_does_not_block_deletion() {
    let rig = rig();
    rig.api.api().withheld = vec!["VM.GuestAgent.Audit", "VM.GuestAgent.FileRead"];
    let machine = rig.create().unwrap();
    assert!(rig.get(&machine.id).unwrap_err().message.contains("VM.GuestAgent.Audit"));
    let refused = block_on(rig.client.identify(&machine, &rig.call())).unwrap_err();
    assert!(refused.class.is_permanent() && refused.message.contains("FileRead"), "{refused}");
    assert!(block_on(rig.client.find(&rig.call())).unwrap().is_some());
    rig.delete(&machine.id).unwrap();
    assert_eq!(rig.rented(), 0);
}

#[test]
fn conforms() {
    let rig = rig();
    rig.conforms();
    let offers = block_on(rig.client.list_offers(&OfferQuery::default(), &rig.call())).unwrap();
    assert_eq!(offers.iter().map(|o| o.available).collect::<Vec<_>>(), [true, true, false]);
}

#[test]
fn concurrent_keys_get_their_own_vmids_and_keep_them() {
    let rig = rig();
    let journals = ["a", "b", "c", "d"].map(|key| (key, Arc::new(MemoryJournal::default())));
    let mut last = vec![];
    for _ in 0..40 {
        rig.clock.advance(std::time::Duration::from_secs(5));
        let calls =
            journals.iter().map(|(key, notes)| Call::new(key, rig.clock.ms(), notes.clone()));
        last = calls.map(|call| block_on(rig.client.create(&rig.request, &call))).collect();
    }
    assert_eq!((rig.rented(), last.iter().flatten().count()), (3, 3));
    assert_eq!(last[3].as_ref().unwrap_err().class, Class::LimitExceeded);
    // Without its notes, and with the other VMIDs free again, a key still finds its VM.
    let id = last[2].clone().unwrap().id;
    rig.api.api().vms.retain(|vmid, _| *vmid == 9000 || vmid.to_string() == id);
    let call = Call::new("c", 0, Arc::new(MemoryJournal::default()));
    assert_eq!(block_on(rig.client.create(&rig.request, &call)).unwrap().id, id);
}

#[test]
fn a_failed_clone_is_retried_and_a_slow_one_stays_ours() {
    let rig = rig();
    rig.api.inject("POST", 0, Fault::Respond(error(500, "can't lock file 'x' - got timeout")));
    rig.api.api().fail_next_task = true;
    assert_eq!(rig.create().unwrap_err().class, Class::ProviderError);
    rig.api.api().task_ms = 700_000;
    rig.api.inject("POST", 0, Fault::LoseResponse);
    rig.create().unwrap_err();
    let machine = rig.create().unwrap();
    assert_eq!((rig.rented(), &machine.addresses[..]), (1, &["192.0.2.1".to_owned()][..]));
    change(&rig, &machine.id, |vm| assert!(vm.config["scsi0"].to_string().contains("size=32G")));
}

#[test]
fn a_stuck_clone_names_the_command_that_removes_it_and_its_disks() {
    let rig = rig();
    rig.create_once().unwrap_err();
    rig.api.api().crash();
    rig.create().unwrap_err();
    let error = rig.create().unwrap_err();
    assert!(error.message.contains("qm unlock") && error.message.contains("unreferenced-disks"));
    assert_eq!(block_on(rig.client.find(&rig.call())).unwrap_err().class, Class::InvalidState);
}

#[test]
fn a_vm_that_moved_or_is_paused_is_not_gone_or_running() {
    let rig = rig();
    let id = rig.create().unwrap().id;
    change(&rig, &id, |vm| (vm.node, vm.status) = ("pve2".into(), "paused"));
    rig.api.inject("GET /api2/json/nodes", 0, Fault::Respond(error(500, "'x' does not exist")));
    assert!(rig.get(&id).is_err());
    let empty = palisade_provider::http::Response::new(200, json!({"data": []}));
    rig.api.inject("GET /api2/json/cluster/resources", 0, Fault::Respond(empty));
    assert!(rig.get(&id).is_err());
    let machine = rig.get(&id).unwrap().unwrap();
    assert_eq!((machine.state, &*machine.region), (State::Unknown, "pve2"));
    rig.delete(&id).unwrap();
    assert_eq!((rig.rented(), rig.get(&id)), (0, Ok(None)));
    rig.api.api().has_quorum = false;
    assert!(rig.get(&id).is_err());
}

#[test]
fn a_reused_vmid_is_left_alone() {
    let rig = rig();
    let id = rig.create().unwrap().id;
    change(&rig, &id, |vm| vm.config["description"] = json!("mail server"));
    assert_eq!(rig.get(&id), Ok(None));
    assert_eq!((rig.delete(&id).unwrap_err().class, rig.rented()), (Class::AccessDenied, 1));
}

struct Shared;

#[async_trait]
impl Snippets for Shared {
    async fn write(&self, name: &str, _: &str) -> Result<String> {
        Ok(format!("shared:snippets/{name}"))
    }
}

#[test]
fn user_data_needs_snippets_and_a_reinstall_keeps_the_vmid() {
    let (mut plain, mut rig) = (rig(), rig_of(Proxmox { snippets: Some(Arc::new(Shared)) }));
    (plain.request.user_data, rig.request.user_data) = (Some("x".into()), Some("x".into()));
    assert_eq!((plain.create().unwrap_err().class, plain.rented()), (Class::Unsupported, 0));
    let machine = rig.create().unwrap();
    change(&rig, &machine.id, |vm| vm.config["old"] = json!(1));
    rig.finish(async |call| rig.client.reinstall(&machine.id, &rig.request, call).await).unwrap();
    change(&rig, &machine.id, |vm| {
        assert_eq!(vm.config["cicustom"], "user=shared:snippets/palisade-k1.yaml");
        assert!(vm.config["old"].is_null());
    });
    rig.host.state().key = "key".into();
    let identify = || block_on(rig.client.identify(&machine, &rig.call()));
    assert!(identify().is_err(), "the guest agent reports another host key");
    rig.api.api().guest_file = "key".into();
    identify().unwrap();
}

#[test]
fn user_data_is_written_to_the_accounts_mount_and_deleted_with_the_vm() {
    let dir = tempfile::tempdir().unwrap();
    let (mount, file) = (dir.path().join("snippets"), dir.path().join("snippets/palisade-k1.yaml"));
    let config = json!({
        "endpoint": "https://pve.test", "tokenId": TOKEN_ID, "token": {"secret": "token"},
        "snippetStorage": "nfs", "snippetDirectory": mount,
    });
    let mut rig = Rig::new(Pve::new(4000), Proxmox::default(), config, "small", "debian");
    rig.request.user_data = Some("#cloud-config\n".into());
    assert!(rig.create().unwrap_err().message.contains("snippetDirectory"), "it is not mounted");
    std::fs::create_dir(&mount).unwrap();
    let machine = rig.create().unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "#cloud-config\n");
    change(&rig, &machine.id, |vm| {
        assert_eq!(vm.config["cicustom"], "vendor=nfs:snippets/palisade-k1.yaml")
    });
    rig.delete(&machine.id).unwrap();
    assert!(!file.exists());
}
