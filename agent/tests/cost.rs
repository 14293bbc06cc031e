//! What the engine asks of a driver follows the changes, not the time or the number of instances.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use palisade_agent::{
    TokioRuntime,
    driver::{Driver, Instance, Problem, Process, SharedDriver, SignalName, Start, Usage, log},
    engine::{Engine, Handle, Parts},
    fence::Fence,
    health::NetProber,
    port::{Rt, Runtime},
    spec::{FileSpecStore, SpecError, SpecStore},
};
use palisade_proto::agent::{InstancePhase, NodeSpec, Secret, SecretUse, Up, Wanted, up};
use tokio::sync::mpsc;

use crate::support::{node, script, spawn, until};

/// A clock that runs a thousand times as fast.
struct Fast(Rt);

impl Runtime for Fast {
    fn now(&self) -> Duration {
        self.0.now() * 1000
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(duration / 1000)
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.0.spawn(name, task);
    }

    fn random(&self) -> u64 {
        self.0.random()
    }
}

/// Instances that run for ever, and a record of the calls about them.
#[derive(Default)]
struct Recorder {
    instances: Mutex<BTreeMap<String, Instance>>,
    calls: Mutex<Vec<String>>,
    /// So many lists fail first.
    failing_lists: Mutex<u32>,
}

impl Recorder {
    fn call<T: Send + 'static>(&self, about: &str, result: T) -> BoxFuture<'static, T> {
        self.calls.lock().unwrap().push(about.to_owned());
        std::future::ready(result).boxed()
    }

    fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }
}

type Reply<T> = BoxFuture<'static, Result<T, Problem>>;

impl Driver for Recorder {
    fn name(&self) -> &'static str {
        "process"
    }

    fn start(&self, Start { spec, run, restarts, .. }: Start) -> Reply<()> {
        let instance = Instance {
            id: spec.id.clone(),
            run,
            spec_version: spec.spec_version,
            fence: Fence::default(),
            stop_signal: SignalName::Term,
            stop_grace: Duration::ZERO,
            process: Process::Running { pid: 7, started_at_ms: 1 },
            ran_for: Duration::ZERO,
            restarts,
            stop_asked: None,
        };
        self.instances.lock().unwrap().insert(spec.id.clone(), instance);
        self.call(&spec.id, Ok(()))
    }

    fn stop(&self, id: &str, _: SignalName, _: Duration) -> Reply<()> {
        self.call(id, Ok(()))
    }

    fn kill(&self, id: &str) -> Reply<()> {
        self.call(id, Ok(()))
    }

    fn inspect(&self, id: &str) -> Reply<Option<Instance>> {
        self.call(id, Ok(self.instances.lock().unwrap().get(id).cloned()))
    }

    fn list(&self) -> Reply<Vec<Instance>> {
        let mut failing = self.failing_lists.lock().unwrap();
        if *failing > 0 {
            *failing -= 1;
            return self.call("all", Err(Problem::new("IO_ERROR", "not now")));
        }
        self.call("all", Ok(self.instances.lock().unwrap().values().cloned().collect()))
    }

    fn ended(&self, _: &str) -> BoxFuture<'static, ()> {
        std::future::pending().boxed()
    }

    fn usage(&self, id: &str) -> BoxFuture<'static, Option<Usage>> {
        self.call(id, None)
    }

    fn logs(&self, _: &str, _: u32) -> Result<log::Reader, Problem> {
        Err(Problem::new("NO_LOG", "it keeps none"))
    }

    fn remove(&self, id: &str) -> Reply<()> {
        self.call(id, Ok(()))
    }

    fn exec(&self, id: &str, _: Vec<String>) -> Reply<i32> {
        self.call(id, Ok(0))
    }

    fn isolation(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }
}

async fn engine(driver: &Arc<Recorder>, dir: &tempfile::TempDir) -> (Rt, Handle) {
    let rt: Rt = Arc::new(Fast(TokioRuntime::shared()));
    let driver: SharedDriver = driver.clone();
    let drivers = Arc::new(BTreeMap::from([("process".to_owned(), driver)]));
    let parts = Parts {
        rt: rt.clone(),
        drivers: drivers.clone(),
        store: Arc::new(FileSpecStore::new(dir.path().join("nodespec.bin"))),
        prober: Arc::new(NetProber::new("127.0.0.1", drivers)),
        node: "node-1".into(),
    };
    let (engine, handle) = Engine::open(parts).await.unwrap();
    spawn(engine.run());
    (rt, handle)
}

async fn reported_healthy(sent: &mut mpsc::Receiver<Up>, count: usize) {
    until("a report of healthy instances", async || {
        let up::Msg::Status(status) = sent.try_recv().ok()?.msg? else { return None };
        let healthy = status.instances.iter().filter(|one| one.phase() == InstancePhase::Healthy);
        (healthy.count() == count).then_some(())
    })
    .await;
}

#[tokio::test]
async fn idle_instances_are_left_alone_also_while_another_starts() {
    let (driver, dir) = (Arc::new(Recorder::default()), tempfile::tempdir().unwrap());
    let (rt, handle) = engine(&driver, &dir).await;
    let (up, mut sent) = mpsc::channel(1024);
    handle.attach(up).await;
    let mut all: Vec<_> = (0..200).map(|number| script(&format!("i{number}"), "")).collect();
    handle.offer(node(1, 1, all.clone())).await;
    reported_healthy(&mut sent, 200).await;
    driver.take_calls();
    let later = rt.now() + Duration::from_secs(600);
    until("ten minutes", async || (rt.now() > later).then_some(())).await;
    assert_eq!(driver.take_calls(), [""; 0]);
    all.push(script("new", ""));
    handle.offer(node(2, 1, all)).await;
    reported_healthy(&mut sent, 201).await;
    assert_eq!(driver.take_calls(), ["new"; 2], "a start and an inspection");
}

#[tokio::test]
async fn a_driver_that_cannot_list_at_first_is_asked_again() {
    let (driver, dir) = (Arc::new(Recorder::default()), tempfile::tempdir().unwrap());
    let spec = script("old", "");
    let start = Start { spec, run: 1, restarts: 0, node: "n".into(), secrets: [].into() };
    driver.start(start).await.unwrap();
    *driver.failing_lists.lock().unwrap() = 2;
    let (_, handle) = engine(&driver, &dir).await;
    until("its adoption", async || handle.snapshot().await.status.instances.pop()).await;
}

/// `ENG-3`
#[tokio::test]
async fn only_what_a_backup_has_stopped_starts_without_a_control_plane() {
    let (driver, dir) = (Arc::new(Recorder::default()), tempfile::tempdir().unwrap());
    let (_, handle) = engine(&driver, &dir).await;
    let mut all = ["paused", "stopped"].map(|id| script(id, "")).to_vec();
    for one in &mut all {
        one.set_wanted(Wanted::Offline);
    }
    let secret = SecretUse { name: "password".into(), ..SecretUse::default() };
    all[0].secret_env.insert("PASSWORD".into(), secret.clone());
    all[0].labels.insert("palisade.paused".into(), "backup".into());
    handle.secret(Secret { asked: Some(secret), ..Secret::default() }).await;
    handle.offer(node(1, 1, all)).await;
    let started = || Vec::from_iter(driver.instances.lock().unwrap().keys().cloned());
    until("a start", async || started().pop()).await;
    assert_eq!(started(), ["paused"]);

    let (_, restarted) = engine(&driver, &dir).await;
    assert_ne!(restarted.snapshot().await.status.instances[0].phase(), InstancePhase::Stopping);
    until("the stop that the spec asks for", async || {
        restarted.attach(mpsc::channel(1).0).await;
        let phase = restarted.snapshot().await.status.instances[0].phase();
        (phase == InstancePhase::Stopping).then_some(())
    })
    .await;
}

/// The generations that were saved.
#[derive(Default)]
struct Saved(Mutex<Vec<u64>>);

impl SpecStore for Saved {
    fn load(&self) -> BoxFuture<'static, Result<Option<NodeSpec>, SpecError>> {
        std::future::ready(Ok(None)).boxed()
    }

    fn save(&self, spec: &NodeSpec) -> BoxFuture<'static, Result<(), SpecError>> {
        self.0.lock().unwrap().push(spec.generation);
        std::future::ready(Ok(())).boxed()
    }
}

#[tokio::test]
async fn specs_that_wait_together_share_one_write() {
    let (saved, drivers) = (Arc::new(Saved::default()), Arc::new(BTreeMap::new()));
    let parts = Parts {
        rt: TokioRuntime::shared(),
        drivers: drivers.clone(),
        store: saved.clone(),
        prober: Arc::new(NetProber::new("127.0.0.1", drivers)),
        node: "node-1".into(),
    };
    let (engine, handle) = Engine::open(parts).await.unwrap();
    for generation in [1, 2, 5, 3] {
        handle.offer(node(generation, 1, vec![])).await;
    }
    spawn(engine.run());
    assert_eq!(handle.snapshot().await.generation, 5);
    assert_eq!(*saved.0.lock().unwrap(), [5]);
}
