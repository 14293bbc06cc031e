//! Counts what a reading asks of the drivers.

use std::{fs, future::ready, path::PathBuf};

use futures::{FutureExt, future::BoxFuture};
use palisade_proto::agent::InstanceStatus;

use super::*;
use crate::{
    TokioRuntime,
    driver::{Driver, Instance, Problem, SignalName, Start, Usage, log},
};

const PATIENT: Duration = Duration::from_secs(600);

/// Records the calls about usage. The task `bare` has no cgroup, and the task `stuck` never gets an answer.
struct Recorder {
    cgroup: PathBuf,
    calls: Mutex<Vec<String>>,
}

type Reply<T> = BoxFuture<'static, Result<T, Problem>>;

impl Driver for Recorder {
    fn meter(&self, id: &str) -> BoxFuture<'static, Option<Meter>> {
        lock(&self.calls).push(format!("meter {id}"));
        match id {
            "stuck" => std::future::pending().boxed(),
            "bare" => ready(None).boxed(),
            _ => ready(Meter::of_processes(std::slice::from_ref(&self.cgroup))).boxed(),
        }
    }

    fn usage(&self, id: &str) -> BoxFuture<'static, Option<Usage>> {
        lock(&self.calls).push(format!("usage {id}"));
        ready(Some(Usage { cpu: Duration::ZERO, memory_bytes: 1 })).boxed()
    }

    fn name(&self) -> &'static str {
        "process"
    }

    fn start(&self, _: Start) -> Reply<()> {
        unreachable!()
    }

    fn stop(&self, _: &str, _: SignalName, _: Duration) -> Reply<()> {
        unreachable!()
    }

    fn kill(&self, _: &str) -> Reply<()> {
        unreachable!()
    }

    fn inspect(&self, _: &str) -> Reply<Option<Instance>> {
        unreachable!()
    }

    fn list(&self) -> Reply<Vec<Instance>> {
        unreachable!()
    }

    fn ended(&self, _: &str) -> BoxFuture<'static, ()> {
        unreachable!()
    }

    fn logs(&self, _: &str, _: u32) -> Result<log::Reader, Problem> {
        unreachable!()
    }

    fn remove(&self, _: &str) -> Reply<()> {
        unreachable!()
    }

    fn exec(&self, _: &str, _: Vec<String>) -> Reply<i32> {
        unreachable!()
    }

    fn isolation(&self) -> BTreeMap<String, String> {
        unreachable!()
    }
}

struct Node {
    cgroup: tempfile::TempDir,
    driver: Arc<Recorder>,
    meters: Meters,
}

impl Node {
    fn new() -> Self {
        let cgroup = tempfile::tempdir().unwrap();
        let driver = Arc::new(Recorder { cgroup: cgroup.path().into(), calls: Mutex::default() });
        let node = Self { cgroup, driver, meters: Meters::default() };
        node.write("cpu.stat", "usage_usec 70\n");
        node.write("memory.current", "5\n");
        node
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.cgroup.path().join(file), text).unwrap();
    }

    /// The readings, and the calls that they took.
    async fn read(&self, listed: &[Listed], limit: Duration) -> (Readings, Vec<String>) {
        let driver: SharedDriver = self.driver.clone();
        let drivers = Arc::new(BTreeMap::from([("process".to_owned(), driver)]));
        let rt: Rt = TokioRuntime::shared();
        let readings = self.meters.read(&rt, &drivers, listed, Extra::Disk, limit).await;
        (readings, std::mem::take(&mut *lock(&self.driver.calls)))
    }
}

fn running(id: &str) -> Listed {
    Listed {
        name: id.to_owned(),
        workload: String::new(),
        driver: "process".to_owned(),
        memory_limit_bytes: 0,
        is_running: true,
        status: InstanceStatus { id: id.to_owned(), pid: 7, ..InstanceStatus::default() },
    }
}

#[tokio::test]
async fn a_driver_is_asked_once_for_each_run() {
    let node = Node::new();
    let mut listed = Vec::from_iter((0..200).map(|number| running(&format!("i{number}"))));
    let (readings, calls) = node.read(&listed, PATIENT).await;
    assert_eq!((readings.tasks.len(), calls.len()), (200, 200));

    node.write("memory.current", "6\n");
    let (readings, calls) = node.read(&listed, PATIENT).await;
    assert_eq!((readings.tasks.len(), calls.len()), (200, 0));
    assert_eq!(readings.tasks["i0"].counters.memory_bytes, 6);

    listed[0].status.pid = 8;
    listed[1].is_running = false;
    listed.pop();
    let (readings, calls) = node.read(&listed, PATIENT).await;
    assert_eq!(calls, ["meter i0"]);
    assert_eq!((readings.tasks.len(), lock(&node.meters.0).len()), (198, 198));
}

#[tokio::test]
async fn a_task_without_a_meter_is_read_through_its_driver() {
    let node = Node::new();
    for _ in 0..2 {
        let (readings, calls) = node.read(&[running("bare")], PATIENT).await;
        assert_eq!(calls, ["meter bare", "usage bare"]);
        assert_eq!(readings.tasks["bare"].counters.memory_bytes, 1);
        assert!(!readings.is_partial);
    }
}

#[tokio::test]
async fn a_driver_that_hangs_hides_no_other_task() {
    let node = Node::new();
    node.read(&[running("web")], PATIENT).await;

    let listed = [running("stuck"), running("web")];
    let (readings, _) = node.read(&listed, Duration::from_millis(1)).await;
    assert!(readings.is_partial);
    assert_eq!(Vec::from_iter(readings.tasks.keys()), ["web"]);
}
