//! What a restored cluster does with the work that its backup had not finished.

use std::time::Duration;

use futures::executor::block_on;
use palisade_builtin::restored::{TableFate, undeclared_steps};
use palisade_contract::{SessionId, node::Wanted, restored::Trust};
use palisade_state::{Fence, Table, Tx, View};
use serde_json::{Value, json};

use crate::world::{World, admin, furnished};

/// Commits a transaction of a restore.
fn commit(world: &World, tx: Tx) -> View {
    for table in tx.written_tables() {
        assert_eq!(
            TableFate::of(table),
            Some(TableFate::Changed),
            "RES-4: a restore writes {table}"
        );
    }
    assert!(world.store.apply(tx.build().unwrap().into()).unwrap().is_applied());
    world.view()
}

pub(super) fn restore(world: &World) {
    let now_ms = world.view().clock().wall_ms;
    palisade_builtin::restored::prepare(world.view(), (0, now_ms), false, &mut |tx| {
        Ok(commit(world, tx))
    })
    .unwrap();
}

fn revoke(world: &World, trust: Trust<'_>) {
    let views = (&world.view(), world.view());
    palisade_builtin::restored::revoke(views, trust, 0, &mut |tx| Ok(commit(world, tx))).unwrap();
}

/// `RES-4`
#[test]
fn each_table_and_kind_of_step_declares_what_a_restore_does_to_it() {
    let world = furnished();
    let mut undeclared = undeclared_steps(&world.cx).unwrap();
    let tables = crate::tables::tables(&world.registry).into_keys();
    let tables = tables.chain(world.registry.tables().iter().copied());
    undeclared.extend(tables.filter(|table| TableFate::of(table).is_none()));
    assert!(
        undeclared.is_empty(),
        "declare {undeclared:?} in modules/builtin/src/restored/fates.rs"
    );

    restore(&world);
    revoke(&world, Trust::Nothing);
}

#[test]
fn a_job_continues_only_if_its_steps_are_safe_to_repeat() {
    let target = json!({"nodes": ["a"]});
    let upgrade =
        json!({"url": "http://127.0.0.1:9/palisade", "sha256": "a".repeat(64), "target": target});
    let web = json!({"name": "web", "task": {"command": ["web"]}});
    let migration = json!({"spec": {"name": "migrate", "task": {"command": ["migrate"]}}});
    for (method, input, is_cancelled) in [
        ("fleet.reboot", json!({"target": target}), true),
        ("agents.upgrade", upgrade, true),
        ("apps.up", json!({"app": "shop", "workloads": [web], "steps": [migration]}), true),
        ("apps.up", json!({"app": "shop", "workloads": [web]}), false),
    ] {
        let mut world = World::new();
        world.node("a", "");
        world.done(&admin(), method, &input);
        restore(&world);

        assert_eq!(world.view().count("jobs"), 1, "{method} {input}");
        assert_eq!(
            world.view().count("job_cancels"),
            usize::from(is_cancelled),
            "{method} {input}"
        );
    }
}

/// `CMD-5`
#[test]
fn a_command_that_may_have_run_since_the_backup_is_not_sent() {
    for was_sent in [false, true] {
        let mut world = World::new();
        world.node("a", "");
        world.done(
            &admin(),
            "fleet.run",
            &json!({"command": ["bill"], "target": {"nodes": ["a"]}}),
        );
        world.settle();

        let (node, port) = (world.nodes().remove(0), world.cx.ports.deliveries.get().unwrap());
        let due = || {
            port.due(&world.view(), &node)
                .unwrap()
                .into_iter()
                .find(|command| command.kind == "node.run")
        };
        let command = due().unwrap();
        let session = SessionId::mint(&*world.cx.rt);
        // The agent says that it does not know the command.
        let send = |tx: &mut Tx| port.send(tx, &command.id, (&node, &session), Fence::NONE, true);
        if was_sent {
            block_on(world.cx.commit(|tx| send(tx).map(drop))).unwrap();
        }

        restore(&world);
        assert!(send(&mut Tx::new(world.view())).unwrap().is_none());
        world.settle();
        assert!(due().is_none());
    }
}

#[test]
fn a_machine_is_not_powered_off_again() {
    let (world, name) = (World::new(), "m".to_owned());
    let machines = Table::<String, Value>::new("metal_machines", &[]);
    let sample = include_str!("rare.jsonl").lines().find(|line| line.contains(machines.name()));
    let sample: Value = serde_json::from_str(sample.unwrap()).unwrap();
    assert_eq!(sample["value"]["operation"]["actions"][0], "off");
    block_on(world.cx.commit(|tx| Ok(tx.put(&machines, &name, &sample["value"])?))).unwrap();

    restore(&world);
    let machine = machines.get(&world.view(), &name).unwrap().unwrap().value;
    assert!(machine["operation"].is_null() && machine["reason"] == "CANCELLED", "{machine}");
}

#[test]
fn an_unfinished_pipeline_is_cancelled_before_a_node_can_start_its_task_again() {
    let mut world = World::new();
    world.node("a", "");
    let steps = json!([{"name": "init", "task": {"command": ["init"]}}]);
    let job = world.done(&admin(), "jobs.run", &json!({"name": "p", "steps": steps}));
    world.settle();
    restore(&world);
    let job = world.done(&admin(), "jobs.get", &json!({"job": job["id"]}));
    assert_eq!(job["cancelledBy"], "the cluster restore");
    let node = world.cx.ports.nodes.get().unwrap().find(&world.view(), "a").unwrap().unwrap();
    let jobs = world.registry.modules().iter().find(|one| one.name() == "jobs").unwrap();
    let spec = jobs.node_spec(&world.cx, &world.view(), &node).unwrap();
    assert_eq!(Vec::from_iter(spec.instances.values().map(|one| one.wanted)), [Wanted::Offline]);
}

#[test]
fn a_schedule_continues_with_the_first_due_time_after_the_restore() {
    let world = World::new();
    let pipeline = json!({
        "name": "p", "schedule": {"cron": "* * * * *"}, "steps": [{"name": "bill", "task": {"command": ["bill"]}}],
    });
    world.done(&admin(), "schedules.apply", &pipeline);
    let read = || {
        world.settle();
        world.done(&admin(), "schedules.get", &json!({"name": "p"}))
    };
    world.pass(Duration::from_secs(70));
    restore(&world);
    assert_eq!(read()["lastJob"], json!(null));
    assert!(read()["message"].as_str().unwrap().contains("restored"));
    world.pass(Duration::from_secs(70));
    assert!(read()["lastJob"].is_string());
}

/// `RES-3`
#[test]
fn access_that_has_ended_since_the_backup_does_not_return() {
    // The same calls give both worlds the same ids.
    let [(world, callers), (later, _)] = [(); 2].map(|()| {
        let mut world = World::new();
        let callers = ["stays", "revoked", "disabled", "unbound"].map(|name| {
            world.done(&admin(), "principals.create", &json!({"name": name}));
            world.done(
                &admin(),
                "roleBindings.create",
                &json!({"principal": name, "role": "viewer"}),
            );
            world.principals_token(name).0
        });
        (world, callers)
    });
    later.done(&admin(), "apiTokens.revoke", &json!({"token": "revoked"}));
    later.done(&admin(), "principals.update", &json!({"principal": "disabled", "disabled": true}));
    later.done(&admin(), "roleBindings.remove", &json!({"binding": "unbound.viewer"}));
    let may = || {
        callers.each_ref().map(|one| world.call(one, "workloads.list", &json!({}), false).is_ok())
    };
    let keep = || world.done(&admin(), "auth.keep", &json!({"restored": true}));

    revoke(&world, Trust::Backup);
    assert_eq!(may(), [false; 4]);
    keep();
    assert_eq!(may(), [true; 4]);

    revoke(&world, Trust::NewerBackup(&later.view()));
    assert_eq!(may(), [false; 4]);
    keep();
    assert_eq!(may(), [true, false, false, false]);

    revoke(&world, Trust::LastState(&later.view()));
    assert_eq!(may(), [true, false, false, false]);

    revoke(&world, Trust::Nothing);
    keep();
    assert_eq!(may(), [false; 4]);
}

/// `IAM-14`
#[test]
fn the_tokens_of_an_admin_who_has_left_since_the_backup_stay_suspended() {
    let [(world, join_token), (later, _)] = [(); 2].map(|()| {
        let mut world = World::new();
        world.token("other", "cluster-admin", "");
        world.done(&admin(), "principals.create", &json!({"name": "leaver"}));
        let binding = json!({"principal": "leaver", "role": "cluster-admin"});
        world.done(&admin(), "roleBindings.create", &binding);
        let (leaver, _) = world.principals_token("leaver");
        let input = json!({"secretSha256": "a".repeat(64)});
        let join_token = world.done(&leaver, "joinTokens.create", &input)["id"].clone();
        (world, format!("join-token/{}", join_token.as_str().unwrap()))
    });
    let status = |world: &World| {
        let listed = world.done(&admin(), "joinTokens.list", &json!({}));
        listed.get("items").unwrap_or(&listed)[0]["status"].clone()
    };

    let leaver = json!({"principal": "leaver"});
    let planned = later.call(&admin(), "principals.remove", &leaver, true).unwrap();
    assert_eq!(planned["suspendedTokens"], json!([join_token]));
    assert_eq!(status(&later), "active");
    later.done(&admin(), "principals.remove", &leaver);

    revoke(&world, Trust::LastState(&later.view()));
    world.done(&admin(), "auth.keep", &json!({"restored": true}));
    assert_eq!(status(&world), "suspended");
    world.done(&admin(), "auth.keep", &json!({"credentials": [join_token]}));
    assert_eq!(status(&world), "active");
}
