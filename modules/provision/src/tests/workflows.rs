//! Workflows that succeed, are refused, fail and are cancelled.

use palisade_contract::{Code, Sweep, node::NodePhase};
use serde_json::json;

use super::world::{SHA256, UUID, World};

#[test]
fn a_machine_becomes_a_node_and_is_installed_again_only_after_that_is_removed() {
    let world = World::new("acme");
    world.start("worker").unwrap();
    assert_eq!(world.start("worker").unwrap_err().code, Code::Conflict, "METAL-3");
    assert_eq!(world.on("metal.powerCycle", "m").unwrap_err().code, Code::Conflict);
    assert_eq!(world.finish(), "done");
    let (power, commands) = world.effects();
    assert_eq!((&*power, &*commands), ("ForceOff Pxe On", "prepare identify write deliver reboot"));
    let write = world.commands.borrow()[2].payload.clone();
    assert_eq!((&write["disk"], &write["image"]["sha256"]), (&json!("/dev/sda"), &json!(SHA256)));
    let (grant, _, is_revoked) = world.tokens.0.lock().unwrap()[0].clone();
    assert_eq!((&*grant.product_uuid, &*grant.pool, &*grant.tenant), (UUID, "p", "acme"));
    assert!(!is_revoked);

    assert_eq!(world.machine_state(), "in-service");
    assert_eq!(world.start("worker").unwrap_err().detail, "machine m is node m");
    world.bench.nodes.change("m", |node| node.phase = NodePhase::Retired);
    assert_eq!(world.machine_state(), "available");
    world.start("stock").unwrap();
}

/// `METAL-5`
#[test]
fn a_machine_is_installed_for_a_new_owner_only_after_all_its_disks_are_erased() {
    let world = World::new("acme");
    let mut spec = world.on("metal.get", "m").unwrap()["spec"].clone();
    world.call("metal.remove", json!({"name": "m", "disksErased": true}));
    for owner in ["earlier", "acme"] {
        spec["owner"] = json!(owner);
        world.call("metal.apply", spec.clone());
        world.settle();
    }
    let is_refused = || {
        let hint = world.start("worker").unwrap_err().hint;
        hint.unwrap().contains("--erase-all-disks")
    };
    let erase = || {
        let input =
            json!({"name": "m", "tenant": "acme", "profile": "worker", "eraseAllDisks": true});
        world.bench.call("workflows.start", input)
    };
    assert!(is_refused());

    world.bench.nodes.change("site", |node| node.tenant = "acme".to_owned());
    assert!(erase().unwrap_err().detail.contains("belongs to a tenant"));
    world.bench.nodes.change("site", |node| node.tenant.clear());

    world.faults.borrow_mut().push(("site.erase", "WRITE_FAILED"));
    erase().unwrap();
    assert!(world.finish().starts_with("failed"));
    assert!(is_refused());

    erase().unwrap();
    assert_eq!(world.finish(), "done");
    assert!(world.effects().1.ends_with("prepare identify erase write deliver reboot"));
    world.bench.nodes.change("m", |node| node.phase = NodePhase::Retired);
    world.start("worker").unwrap();
}

#[test]
fn a_workflow_needs_confirmation_a_site_and_the_machines_owner() {
    let world = World::new("acme");
    let start = |tenant: &str, erase_disk: bool| {
        let input =
            json!({"name": "m", "tenant": tenant, "profile": "stock", "eraseDisk": erase_disk});
        world.bench.call("workflows.start", input).unwrap_err()
    };
    assert!(start("acme", false).detail.contains("erases a disk"));
    assert_eq!(start("other", true).code, Code::NotFound);
    world.bench.nodes.change("site", |node| node.tenant = "other".to_owned());
    assert!(start("acme", true).detail.contains("is not a site node"));
    world.settle();
    assert_eq!(world.effects(), Default::default());
}

#[test]
fn each_failure_ends_the_workflow_after_bounded_attempts() {
    const ONCE: &str = "ForceOff Pxe On";
    let thrice = [ONCE; 3].join(" ");
    for (kind, code, power, commands) in [
        ("site.prepare", "IMAGE_INVALID", "", "prepare"),
        ("site.prepare", "IMAGE_UNAVAILABLE", "", "prepare prepare prepare"),
        ("site.identify", "BOOT_LOOP", ONCE, "prepare identify"),
        ("site.identify", "INSTALLER_TIMEOUT", &thrice, "prepare identify identify identify"),
        ("site.write", "INSTALLER_TIMEOUT", ONCE, "prepare identify write"),
    ] {
        let world = World::new("");
        *world.faults.borrow_mut() = vec![(kind, code); 10];
        world.start("worker").unwrap();
        let end = world.finish();
        assert!(end.starts_with(&format!("failed {}:", &kind[5..])) && end.contains(code), "{end}");
        assert_eq!(world.effects(), (power.to_owned(), commands.to_owned()));
        assert_eq!(world.machine_state(), "available");
        world.faults.take();
        world.start("worker").unwrap();
        assert_eq!(world.finish(), "done");
    }
}

#[test]
fn a_bmc_or_a_site_that_does_not_respond_fails_the_step() {
    let world = World::new("");
    (0..5).for_each(|_| world.bmc.inject("GET", 0, palisade_provider_emulator::Fault::HangBefore));
    world.start("worker").unwrap();
    assert_eq!(world.finish(), "failed power-off: the BMC did not respond within 20 s");
    world.stalls_at.set("site.prepare");
    world.start("worker").unwrap();
    assert_eq!(world.finish(), "failed prepare: the site was not connected for 5 minutes");
}

#[test]
fn the_token_of_a_machine_that_does_not_join_is_revoked() {
    let world = World::new("");
    world.joins.set(false);
    world.start("worker").unwrap();
    assert!(world.finish().starts_with("failed join: the machine did not join within 10 s"));
    assert!(world.tokens.0.lock().unwrap()[0].2, "PROV-3");
}

#[test]
fn nothing_is_written_once_the_signer_is_revoked() {
    let world = World::new("");
    world.start("worker").unwrap();
    world.run_to_step("power-on");
    world.on("signers.revoke", "release").unwrap();
    assert_eq!(world.finish(), "failed write: signer release is revoked");
    assert_eq!(world.effects().1, "prepare identify", "PROV-1");
    assert_eq!(world.start("worker").unwrap_err().detail, "signer release is revoked");
}

#[test]
fn cancelling_withdraws_a_write_that_was_not_sent() {
    let world = World::new("");
    world.stalls_at.set("site.write");
    world.start("worker").unwrap();
    world.run_to_step("write");
    world.on("workflows.cancel", "m").unwrap();
    assert_eq!(world.finish(), "cancelled");
    world.stalls_at.set("");
    world.settle();
    assert_eq!(world.effects().1, "prepare identify");
    assert_eq!(world.machine_state(), "available");
}

#[test]
fn deleting_a_tenant_aborts_its_workflow_and_removes_what_it_owns() {
    let world = World::new("acme");
    world.stalls_at.set("site.deliver");
    world.start("worker").unwrap();
    world.run_to_step("deliver");
    world.run_until("torn down", |_| {
        let mut left = Sweep::Done;
        for module in world.registry.modules() {
            world.bench.commit(|tx| {
                left = left.and(module.tenant_deleted(&world.bench.context, tx, "acme")?);
                Ok(())
            });
        }
        left == Sweep::Done && world.machine_state() == "retired"
    });
    assert!(world.section().boot.listed().is_empty() && world.tokens.0.lock().unwrap()[0].2);
    assert!(!world.bmc.api().is_on);
    for module in world.registry.modules() {
        assert!(
            module.tenants_in_use(&world.bench.view()).unwrap().is_empty(),
            "{}",
            module.name()
        );
    }
    assert_eq!(world.call("images.list", json!({})), json!([]));
}
