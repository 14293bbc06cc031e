//! What a whole agent does and reports when containers linger, or when its engine is away.

use std::{fs, path::Path, sync::Arc};

use palisade_agent::TokioRuntime;
use palisade_proto::agent::{
    ExecCheck, HealthCheck, InstancePhase, InstanceSpec, Mount, health_check::Kind,
};
use palisade_test_engine::BUSYBOX;

use super::{Node, run_of};
use crate::support::{Agent, Rig, node as spec_of, until};

async fn agent_of(rig: &Rig, node: &Node<'_>) -> Agent {
    Agent::with_driver(rig, TokioRuntime::shared(), Arc::new(node.open().await)).await
}

/// It ignores its stop signal, and runs until the file `end` appears at `/data`.
fn mounting(id: &str, mount: Mount) -> InstanceSpec {
    let text = "until test -e /data/end; do sleep 0.1; done";
    let mounts = vec![Mount { path: "/data".into(), ..mount }];
    InstanceSpec { mounts, stop_grace_ms: 600_000, ..run_of(id, BUSYBOX, text).spec }
}

fn on_path(id: &str, path: &Path, read_only: bool) -> InstanceSpec {
    fs::create_dir_all(path).unwrap();
    mounting(id, Mount { host_path: path.display().to_string(), read_only, ..Mount::default() })
}

#[tokio::test]
async fn a_writer_waits_for_one_that_has_left_the_spec() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let (rig, node, host) =
        (Rig::new(), Node::new(&engine, "writers"), tempfile::tempdir().unwrap());
    let db = host.path().join("db");
    let agent = agent_of(&rig, &node).await;
    agent.handle.offer(spec_of(1, 1, vec![on_path("old", &db, false)])).await;
    agent.reaches("old", InstancePhase::Healthy).await;
    drop(agent);

    let agent = agent_of(&rig, &node).await;
    let new = vec![
        on_path("new", &db.join("wal"), false),
        on_path("reader", &db.join("wal"), true),
        on_path("beside", &host.path().join("db2"), false),
    ];
    agent.handle.offer(spec_of(2, 1, new)).await;
    agent.reaches("reader", InstancePhase::Healthy).await;
    agent.reaches("beside", InstancePhase::Healthy).await;
    let waiting = agent.shows("new", "HOST_PATH_IN_USE").await;
    assert_eq!((waiting.phase(), node.containers()), (InstancePhase::Pending, 3), "SAFE-1");
    assert!(waiting.message.starts_with("waiting for old to stop"), "{waiting:?}");
    fs::write(db.join("end"), "").unwrap();
    agent.reaches("new", InstancePhase::Healthy).await;
    drop(agent);
    engine.run(&[
        "rm",
        "-f",
        "palisade-new-new",
        "palisade-reader-reader",
        "palisade-beside-beside",
    ]);
}

#[tokio::test]
async fn a_shared_volume_waits_for_an_instance_of_the_same_workload_that_has_left_the_spec() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let (rig, node) = (Rig::new(), Node::new(&engine, "predecessor"));
    let of = |workload: &str, id: &str| {
        let (volume, volume_name) = ("vol_1".into(), "shop_data".into());
        let spec = mounting(id, Mount { volume, volume_name, ..Mount::default() });
        InstanceSpec { workload: workload.into(), ..spec }
    };
    let agent = agent_of(&rig, &node).await;
    agent.handle.offer(spec_of(1, 1, vec![of("db", "former")])).await;
    agent.reaches("former", InstancePhase::Healthy).await;

    agent.handle.offer(spec_of(2, 1, vec![of("db", "latter"), of("web", "other")])).await;
    agent.reaches("other", InstancePhase::Healthy).await;
    let waiting = agent.shows("latter", "PREDECESSOR_AWAITED").await;
    assert_eq!((waiting.phase(), node.containers()), (InstancePhase::Pending, 2), "SAFE-1");
    assert_eq!(waiting.message, "waiting for former to stop before mounting volume shop_data");
    engine.run(&["kill", "palisade-former-former"]);
    agent.reaches("latter", InstancePhase::Healthy).await;
    drop(agent);
    engine.run(&["rm", "-f", "palisade-latter-latter", "palisade-other-other"]);
}

#[tokio::test]
async fn a_paused_container_is_not_healthy() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let (rig, node) = (Rig::new(), Node::new(&engine, "paused"));
    let agent = agent_of(&rig, &node).await;
    agent.handle.offer(spec_of(1, 1, vec![run_of("frozen", BUSYBOX, "exec sleep 600").spec])).await;
    let before = agent.reaches("frozen", InstancePhase::Healthy).await;
    engine.run(&["pause", "palisade-frozen-frozen"]);
    assert_eq!(agent.reaches("frozen", InstancePhase::Unhealthy).await.code, "CONTAINER_PAUSED");
    engine.run(&["unpause", "palisade-frozen-frozen"]);
    assert_eq!(agent.reaches("frozen", InstancePhase::Healthy).await, before);
    drop(agent);
    engine.run(&["rm", "-f", "palisade-frozen-frozen"]);
}

#[tokio::test]
async fn without_its_engine_a_container_is_neither_healthy_nor_gone() {
    let Some(engine) = palisade_test_engine::docker_alone() else { return };
    let (rig, node) = (Rig::new(), Node::new(&engine, "away"));
    let mut stays = run_of("stays", BUSYBOX, "exec sleep 600").spec;
    let kind = Some(Kind::Exec(ExecCheck { command: vec!["true".into()] }));
    let (interval_ms, timeout_ms, restart_after_ms) = (200, 20_000, 1000);
    stays.health = Some(HealthCheck {
        kind,
        interval_ms,
        timeout_ms,
        restart_after_ms,
        ..HealthCheck::default()
    });
    let with_volume = |id| mounting(id, Mount { volume: "vol_1".into(), ..Mount::default() });
    let damaged = run_of("damaged", BUSYBOX, "exec sleep 600").spec;
    let agent = agent_of(&rig, &node).await;
    agent.handle.offer(spec_of(1, 1, vec![stays.clone(), with_volume("old"), damaged])).await;
    let before = agent.reaches("stays", InstancePhase::Healthy).await;
    for id in ["old", "damaged"] {
        agent.reaches(id, InstancePhase::Healthy).await;
    }

    engine.stop();
    for id in ["stays", "old"] {
        assert_eq!(agent.reaches(id, InstancePhase::Unhealthy).await.code, "ENGINE_UNAVAILABLE");
    }
    agent.handle.offer(spec_of(2, 1, vec![stays, with_volume("new")])).await;
    agent.shows("new", "VOLUME_IN_USE").await;
    drop(agent);
    fs::write(node.context.dir.join("instances/damaged/record.json"), "{").unwrap();
    let driver = Arc::new(node.open_without_waiting().await);
    let agent = Agent::with_driver(&rig, TokioRuntime::shared(), driver.clone()).await;
    let status = agent.snapshot().await.status;
    let phase = |id| status.instances.iter().find(|one| one.id == id).map(|one| one.phase());
    assert_eq!(phase("stays"), Some(InstancePhase::Unhealthy), "SAFE-8");
    assert_eq!([phase("old"), phase("damaged")], [Some(InstancePhase::Stopping); 2], "CONV-3");
    assert!(status.conditions[0].message.contains(engine.socket().to_str().unwrap()));

    engine.start(true);
    assert_eq!(agent.reaches("stays", InstancePhase::Healthy).await, before);
    agent.forgets("damaged").await;
    let cleared = async || {
        let conditions = agent.snapshot().await.status.conditions;
        conditions.iter().all(|one| !crate::support::is_problem(&one.code)).then_some(())
    };
    until("no condition", cleared).await;
    drop(agent);
    node.sweep_down_to(&driver, 2).await;
    engine.run(&["rm", "-f", "palisade-stays-stays", "palisade-old-old"]);
}
