//! Volumes, files, references and health options with real processes.

use std::{fs, os::unix::fs::PermissionsExt};

use palisade_proto::agent::{
    ExecCheck, File, HealthCheck, InstancePhase, InstanceSpec, InstanceStatus, Mount, Secret,
    SecretUse, health_check::Kind,
};
use palisade_test_support::has_root;
use serde_json::json;

use crate::{
    secrets::holding,
    support::{Agent, Rig, node, script, until},
};

const CANARY: &str = "canary-51f0";

fn with_volume(id: &str, text: &str) -> InstanceSpec {
    let (volume, volume_name, path) = ("vol_1".into(), "db-1.data".into(), "var/data".into());
    let mounts = vec![Mount { volume, volume_name, path, ..Mount::default() }];
    InstanceSpec { driver: "process.v2".into(), mounts, ..script(id, text) }
}

async fn status(
    agent: &Agent,
    what: &str,
    is_it: impl Fn(&InstanceStatus) -> bool,
) -> InstanceStatus {
    until(what, async || agent.snapshot().await.status.instances.into_iter().find(&is_it)).await
}

async fn logged(rig: &Rig, agent: &Agent, id: &str, text: &str) {
    status(agent, "a process", |one| one.id == id && one.pid > 0).await;
    rig.log_has(id, text).await;
}

async fn clear(agent: &Agent, generation: u64) {
    agent.handle.offer(node(generation, 1, vec![])).await;
    until("no instance", async || agent.snapshot().await.status.instances.is_empty().then_some(()))
        .await;
}

#[tokio::test]
async fn a_volume_has_one_user_at_a_time_and_is_never_created_twice() {
    let rig = Rig::new();
    let agent = Agent::start(&rig).await;
    let (dir, deleter) = (rig.dir.path().join("volumes/vol_1"), agent.content.volume_deleter());
    // The first instance ignores its stop signal and runs until the test lets it end.
    let slow = "trap '' TERM; echo up; until test -e var/data/end; do sleep 0.02; done; echo last >var/data/f";
    let first = InstanceSpec { stop_grace_ms: 60_000, ..with_volume("a", slow) };
    agent.handle.offer(node(1, 1, vec![first])).await;
    logged(&rig, &agent, "a", "up").await;
    drop(agent);

    let agent = Agent::start(&rig).await;
    agent.handle.offer(node(2, 1, vec![with_volume("b", "cat var/data/f; exec sleep 100")])).await;
    assert_eq!(agent.reaches("b", InstancePhase::Failed).await.code, "VOLUME_IN_USE", "VOL-2");
    assert_eq!(deleter.run(json!({"volume": "vol_1"})).await.unwrap_err().code, "VOLUME_IN_USE");
    fs::write(dir.join("data/end"), "").unwrap();
    logged(&rig, &agent, "b", "last").await;
    clear(&agent, 3).await;

    // `VOL-3`: first the agent's own record says that it was used, then only the control plane does.
    for (generation, lost) in [(4, dir.join("data")), (6, dir.clone())] {
        let mut spec = with_volume("c", "exec sleep 100");
        spec.mounts[0].must_exist = lost == dir;
        fs::remove_dir_all(&lost).unwrap();
        agent.handle.offer(node(generation, 1, vec![spec])).await;
        assert_eq!(agent.reaches("c", InstancePhase::Failed).await.code, "VOLUME_MISSING");
        assert!(!lost.exists());
        clear(&agent, generation + 1).await;
    }
    assert_eq!(deleter.run(json!({"volume": ".."})).await.unwrap_err().code, "INVALID_SPEC");
    deleter.run(json!({"volume": "vol_1"})).await.unwrap();
}

#[tokio::test]
async fn a_volume_follows_its_instances_user_and_is_closed_to_others() {
    if !has_root() {
        return;
    }
    let rig = Rig::new();
    fs::set_permissions(rig.dir.path(), fs::Permissions::from_mode(0o711)).unwrap();
    let agent = Agent::start(&rig).await;
    let of = |user: &str, spec| InstanceSpec { user: format!("isolated:{user}"), ..spec };
    let write =
        "cd var/data; chmod 777 .; mkdir -p d; echo $(id -u) >>d/f; cat d/f; exec sleep 100";
    let path = rig.dir.path().join("volumes/vol_1/data/d/f");
    agent.handle.offer(node(1, 1, vec![of("70001", with_volume("a", write))])).await;
    logged(&rig, &agent, "a", "70001").await;
    clear(&agent, 2).await;
    agent.handle.offer(node(3, 1, vec![of("70002", with_volume("b", write))])).await;
    logged(&rig, &agent, "b", "70001\n70002").await;
    let read = format!("LC_ALL=C cat {}; exec sleep 100", path.display());
    agent.handle.offer(node(4, 1, vec![of("70001", script("c", &read))])).await;
    logged(&rig, &agent, "c", "Permission denied").await;
}

#[tokio::test]
async fn references_are_expanded_and_secrets_stay_off_the_disk_and_out_of_the_status() {
    let rig = Rig::new();
    let agent = Agent::start(&rig).await;
    let named = SecretUse { name: "db".into(), revision: 1, ..SecretUse::default() };
    let file = |path: &str, content: &str, mode, expand| File {
        path: path.into(),
        content: content.into(),
        mode,
        expand,
    };
    let run = "#!/bin/sh\necho \"${1} $WHO $(stat -Lc %a key) $(env | grep -c secret:)\"\n\
        test \"$2 $URL\" = \"$(cat key) db://$(cat key)\" && echo same\nexec sleep 100\n";
    let check =
        ExecCheck { command: ["sh", "-c", "echo wrong $URL >&2; exit 3"].map(String::from).into() };
    let spec = InstanceSpec {
        name: "web-7".into(),
        driver: "process.v2".into(),
        expand: true,
        command: ["./run", "$${X}@${PALISADE_ADDRESS}", "${secret:db}"].map(String::from).into(),
        env: [
            ("WHO".into(), "${PALISADE_INSTANCE_NUMBER}".into()),
            ("URL".into(), "db://${secret:db}".into()),
        ]
        .into(),
        secret_env: [("=secret:db".into(), named.clone())].into(),
        file_entries: vec![
            file("run", run, 0o755, false),
            file("key", "${secret:db}", 0o400, true),
        ],
        health: Some(HealthCheck { kind: Some(Kind::Exec(check)), ..HealthCheck::default() }),
        ..script("a", "")
    };
    agent.handle.offer(node(1, 1, vec![spec])).await;
    let value = format!("{CANARY}${{PORT}}").into_bytes();
    agent.handle.secret(Secret { asked: Some(named), value, ..Secret::default() }).await;
    logged(&rig, &agent, "a", "${X}@127.0.0.1 7 400 0\nsame\n").await;
    let failing =
        status(&agent, "a failed check", |one| one.message.contains("exited with 3")).await;
    assert!(failing.message.ends_with("exited with 3: wrong db://***"), "{}", failing.message);
    assert_eq!(holding(rig.dir.path(), CANARY), Vec::<String>::new(), "SEC-15");
    let in_memory = fs::canonicalize(rig.instance_dir("a").join("work/key")).unwrap();
    assert_eq!(rustix::fs::statfs(&in_memory).unwrap().f_type, 0x0102_1994);
    clear(&agent, 2).await;
    assert!(!in_memory.parent().unwrap().exists());
}

#[tokio::test]
async fn a_start_error_names_the_reference_and_not_the_secret() {
    let rig = Rig::new();
    let agent = Agent::start(&rig).await;
    let named = SecretUse { name: "db".into(), revision: 1, ..SecretUse::default() };
    let spec = InstanceSpec {
        driver: "process.v2".into(),
        expand: true,
        command: vec!["server --password ${secret:db}".into()],
        secret_env: [("=secret:db".into(), named.clone())].into(),
        ..script("a", "")
    };
    agent.handle.offer(node(1, 1, vec![spec])).await;
    agent
        .handle
        .secret(Secret { asked: Some(named), value: CANARY.into(), ..Secret::default() })
        .await;
    let failed = agent.shows("a", "COMMAND_NOT_FOUND").await;
    assert!(failed.message.contains("--password ${secret:db}`"), "{}", failed.message);
    drop(agent);
    assert_eq!(holding(rig.dir.path(), CANARY), Vec::<String>::new(), "SEC-12");
}

#[tokio::test]
async fn a_restarted_agent_shows_no_output_of_a_check_that_may_hold_an_earlier_secret() {
    let rig = Rig::new();
    let agent = Agent::start(&rig).await;
    let named = SecretUse { name: "db".into(), revision: 1, ..SecretUse::default() };
    let command = ["sh", "-c", "echo wrong $DB; exit 1"].map(String::from).into();
    let kind = Some(Kind::Exec(ExecCheck { command }));
    let spec = InstanceSpec {
        driver: "process.secrets".into(),
        secret_env: [("DB".into(), named.clone())].into(),
        health: Some(HealthCheck { kind, interval_ms: 100, ..HealthCheck::default() }),
        ..script("a", "exec sleep 100")
    };
    let secret = Secret { asked: Some(named), value: CANARY.into(), ..Secret::default() };
    agent.handle.offer(node(1, 1, vec![spec])).await;
    agent.handle.secret(secret.clone()).await;
    status(&agent, "masked output", |one| one.message.ends_with("wrong ***")).await;
    drop(agent);

    let agent = Agent::start(&rig).await;
    // A replica sends the current version, which the running instance does not have.
    agent.handle.secret(Secret { value: "rotated".into(), ..secret }).await;
    let failing = status(&agent, "a failed check", |one| {
        one.message.contains("output") || one.message.contains("wrong")
    })
    .await;
    assert!(!failing.message.contains(CANARY), "SEC-16: {}", failing.message);
}

#[tokio::test]
async fn an_instance_that_stays_unhealthy_is_restarted_and_says_why() {
    let rig = Rig::new();
    let agent = Agent::start(&rig).await;
    let command =
        ["sh", "-c", "test -e second || { echo stuck; exit 1; }"].map(String::from).into();
    let mut spec = script("a", "test -e first && touch second; touch first; exec sleep 100");
    spec.health = Some(HealthCheck {
        kind: Some(Kind::Exec(ExecCheck { command })),
        interval_ms: 100,
        restart_after_ms: 100,
        ..HealthCheck::default()
    });
    agent.handle.offer(node(1, 1, vec![spec])).await;
    let healthy = agent.reaches("a", InstancePhase::Healthy).await;
    let why = healthy.message.strip_prefix("restarted after failing its health check: ");
    assert!(healthy.restarts > 0 && why.is_some_and(|why| why.ends_with(": stuck")), "{healthy:?}");
}

#[tokio::test]
async fn an_instance_that_a_spec_has_removed_does_not_start_on_its_volume_while_that_spec_cannot_be_saved()
 {
    let rig = Rig::new();
    let agent = Agent::start(&rig).await;
    agent.handle.offer(node(1, 1, vec![with_volume("a", "exec sleep 100")])).await;
    let pid = agent.reaches("a", InstancePhase::Healthy).await.pid;

    let file = rig.dir.path().join("nodespec.bin");
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    agent.handle.offer(node(2, 2, vec![])).await;
    assert_eq!(agent.snapshot().await.generation, 1);

    crate::support::kill(pid);
    let is_decided = |one: &InstanceStatus| one.restarts > 0 || one.code == "VOLUME_AWAITED";
    assert_eq!(status(&agent, "a start or a wait", is_decided).await.restarts, 0, "VOL-12");
    fs::remove_dir(&file).unwrap();
    agent.forgets("a").await;
}
