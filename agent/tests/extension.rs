//! A third party's driver in the daemon.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::future::{BoxFuture, pending, ready};
use palisade_agent::{
    TokioRuntime,
    config::Config,
    daemon::run_with_drivers,
    driver::{
        Driver, DriverContext, DriverFactory, Instance, Problem, ProcessDriver, SharedDriver,
        SignalName, Start, Usage, docker::DockerFactory, log,
    },
    inventory,
    watchdog::{Processes, Watchdogs},
};
use palisade_proto::agent::{ExecCheck, HealthCheck, InstancePhase, health_check::Kind};
use serde_json::json;

use crate::{
    sessions::Node,
    support::{
        Agent, Rig,
        gateway::{Ca, Fake, Script},
        kill_all, node,
        sandbox::{self, Sandbox},
        script, shim, spawn, until,
    },
};

type Reply<T> = BoxFuture<'static, Result<T, Problem>>;

/// What [`Remote`] depends on.
#[derive(Clone, Default)]
struct Runtime {
    is_up: Arc<AtomicBool>,
    probes: Arc<AtomicUsize>,
}

/// Runs processes while its runtime is up.
struct Remote(ProcessDriver, Runtime);

impl DriverFactory for Runtime {
    fn name(&self) -> &'static str {
        "remote"
    }

    fn create(&self, context: DriverContext) -> Reply<SharedDriver> {
        let driver = Remote(ProcessDriver::new(context.dir, shim()), self.clone());
        Box::pin(ready(Ok(Arc::new(driver) as SharedDriver)))
    }
}

impl Driver for Remote {
    fn name(&self) -> &'static str {
        "remote"
    }

    fn is_available(&self) -> bool {
        self.1.is_up.load(Ordering::SeqCst)
    }

    fn is_pending(&self, problem: &Problem) -> bool {
        problem.code == "DOWN"
    }

    fn start(&self, start: Start) -> Reply<()> {
        match self.is_available() {
            true => self.0.start(start),
            false => Box::pin(ready(Err(Problem::new("DOWN", "the runtime is down")))),
        }
    }

    fn exec(&self, _: &str, _: Vec<String>) -> Reply<i32> {
        self.1.probes.fetch_add(1, Ordering::SeqCst);
        Box::pin(ready(Ok(i32::from(!self.is_available()))))
    }

    fn stop(&self, id: &str, signal: SignalName, grace: Duration) -> Reply<()> {
        self.0.stop(id, signal, grace)
    }

    fn resize(&self, _: &palisade_proto::agent::InstanceSpec) -> Option<Reply<()>> {
        Some(Box::pin(ready(Err(Problem::new("REFUSED", "the runtime refuses")))))
    }

    fn kill(&self, id: &str) -> Reply<()> {
        self.0.kill(id)
    }

    fn inspect(&self, id: &str) -> Reply<Option<Instance>> {
        self.0.inspect(id)
    }

    fn list(&self) -> Reply<Vec<Instance>> {
        self.0.list()
    }

    fn ended(&self, id: &str) -> BoxFuture<'static, ()> {
        self.0.ended(id)
    }

    fn usage(&self, id: &str) -> BoxFuture<'static, Option<Usage>> {
        self.0.usage(id)
    }

    fn logs(&self, id: &str, tail_lines: u32) -> Result<log::Reader, Problem> {
        self.0.logs(id, tail_lines)
    }

    fn remove(&self, id: &str) -> Reply<()> {
        self.0.remove(id)
    }

    fn isolation(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_driver_runs_instances_and_its_outage_fails_none() {
    let mut spec = script("one", "exec sleep 100");
    spec.driver = "remote".into();
    let kind = Some(Kind::Exec(ExecCheck { command: vec!["true".into()] }));
    spec.health =
        Some(HealthCheck { kind, interval_ms: 20, unhealthy_threshold: 2, ..Default::default() });
    let ca = Ca::new();
    let script =
        Script { spec: Some(node(1, 1, vec![spec])), heartbeat_ms: 50, ..Script::default() };
    let gateway = Fake::start(&ca, script).await;
    let node = Node::joined(&gateway, &ca).await;
    let (runtime, options) = (Runtime::default(), node.options());
    let dir = options.config.data_dir.join("drivers/remote");
    let factories: [Arc<dyn DriverFactory>; 1] = [Arc::new(runtime.clone())];
    let task = spawn(async move {
        run_with_drivers(&TokioRuntime::shared(), options, &factories, pending()).await.unwrap();
    });
    let status = || Some(gateway.status()?.instances.first()?.clone());
    let waiting =
        until("a pending start", async || status().filter(|one| one.code == "DOWN")).await;
    assert_eq!(waiting.phase(), InstancePhase::Pending);
    runtime.is_up.store(true, Ordering::SeqCst);
    until("health", async || status().filter(|one| one.phase() == InstancePhase::Healthy)).await;

    runtime.is_up.store(false, Ordering::SeqCst);
    let enough = runtime.probes.load(Ordering::SeqCst) + 10;
    until("probes that fail", async || {
        (runtime.probes.load(Ordering::SeqCst) > enough).then_some(())
    })
    .await;
    let phase = status().unwrap().phase();
    task.abort();
    kill_all(&dir);
    assert_eq!(phase, InstancePhase::Healthy);
}

#[tokio::test]
async fn wrong_driver_settings_keep_the_agent_from_starting() {
    let ca = Ca::new();
    let node = Node::joined(&Fake::start(&ca, Script::default()).await, &ca).await;
    for (drivers, words) in [
        (json!({"dokcer": {}}), "dokcer: this agent has no driver"),
        (
            json!({"docker": {"socket": "off", "allowAll": true}}),
            "docker: unknown field `allowAll`",
        ),
        (json!({"docker": {"socket": "relative"}}), "absolute path"),
    ] {
        let mut options = node.options();
        options.config.drivers = serde_json::from_value(drivers).unwrap();
        let factories: [Arc<dyn DriverFactory>; 1] = [Arc::new(DockerFactory)];
        let refused =
            run_with_drivers(&TokioRuntime::shared(), options, &factories, ready(())).await;
        let message = refused.unwrap_err().to_string();
        assert!(message.contains(words), "{message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_reports_a_failed_resize_until_it_restarts() {
    let (rig, runtime) = (Rig::new(), Runtime::default());
    runtime.is_up.store(true, Ordering::SeqCst);
    let driver = Remote(ProcessDriver::new(rig.dir.path().join("instances"), shim()), runtime);
    let agent = Agent::with_driver(&rig, TokioRuntime::shared(), Arc::new(driver)).await;
    let mut spec = script("one", "exec sleep 100");
    spec.driver = "remote".into();
    agent.handle.offer(node(1, 1, vec![spec.clone()])).await;
    agent.reaches("one", InstancePhase::Healthy).await;
    spec.resources.get_or_insert_default().cpu_request_milli = 100;
    for (generation, has_failed) in [(2, true), (3, false)] {
        agent.handle.offer(node(generation, 1, vec![spec.clone()])).await;
        let status = until("the node's condition", async || {
            let status = agent.snapshot().await.status;
            let is_set = status.conditions.iter().any(|one| one.code == "RESIZE_FAILED");
            (is_set == has_failed).then_some(status)
        })
        .await;
        assert_eq!(status.instances[0].message.contains("the runtime refuses"), has_failed);
        let facts = r#"{"one":{"resizeFailed":true,"resizing":true}}"#.parse::<serde_json::Value>();
        let reported = status.conditions.iter().find(|one| one.code == "INSTANCE_FACTS");
        assert_eq!(reported.and_then(|one| one.message.parse().ok()) == facts.ok(), has_failed);
        spec.spec_version += 1;
    }
}

#[tokio::test]
async fn a_driver_is_offered_with_what_it_says_it_can_do() {
    let (rig, runtime) = (Rig::new(), Runtime::default());
    runtime.is_up.store(true, Ordering::SeqCst);
    let remote = Remote(ProcessDriver::new(rig.dir.path().join("remote"), shim()), runtime);
    let drivers: [SharedDriver; 2] = [Arc::new(remote), Arc::new(Sandbox::new(rig.dir.path()))];

    let mut offered = inventory::with_drivers(&Config::new(rig.dir.path()), &drivers).drivers;
    offered.retain(|entry| matches!(entry.split('.').next(), Some("remote" | "sandbox")));
    let expected = [
        "remote",
        "sandbox",
        "sandbox.secrets",
        "sandbox.v2",
        "sandbox.v3",
        "sandbox.v4",
        "sandbox.network",
        "sandbox.resize",
    ];
    assert_eq!(offered, expected);
}

/// Fail-over relies on this to stop a primary whose agent cannot.
#[tokio::test]
async fn a_watchdog_kills_the_instance_of_an_added_driver() {
    let Some(_network) = sandbox::enter_network() else { return };
    let rig = Rig::new();
    let driver = Sandbox::new(rig.dir.path());
    let mut spec = script("one", "exec sleep 100");
    sandbox::add_image(&mut spec);
    let target = driver.kill_target(&spec).unwrap();
    let start = Start { spec, run: 1, restarts: 0, node: "node-1".into(), secrets: [].into() };
    driver.start(start).await.unwrap();

    let watchdogs = Processes::new(&rig.dir.path().join("watchdogs"), shim());
    watchdogs.arm("one", target, &|| Duration::ZERO).unwrap();
    assert_eq!(rig.end("one").await.signal, 9);
    watchdogs.disarm("one");
}
