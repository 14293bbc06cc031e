//! Instances with init tasks and sidecars, as processes.

use std::{fs, path::Path};

use palisade_agent::driver::{Driver, Instance, Process};
use palisade_proto::agent::{
    InstancePhase, InstanceSpec, Mount, RestartMode, RestartPolicy, Wanted,
};
use serde_json::{Value, json};

use crate::support::{Agent, Rig, kill, node, script, until};

/// Ends a script that runs until it is stopped, and then adds a line to the file `v/order`.
pub fn serving(name: &str) -> String {
    format!(
        "trap 'echo {name} stops >>v/order; exit' TERM; echo {name} starts >>v/order; while :; do sleep 0.05; done"
    )
}

/// Gives a spec the settings that a replica sends in its label.
pub fn set(spec: &mut InstanceSpec, settings: &Value) {
    spec.driver = format!("{}.v4", spec.driver.trim_end_matches(".v4"));
    spec.labels.insert(palisade_node_config::instance::LABEL.into(), settings.to_string());
}

/// A task of the instance `a`, with its volume at `v`.
pub fn task(name: &str, role: &str, text: &str) -> InstanceSpec {
    let mut spec = script(format!("a.{name}").trim_end_matches('.'), text);
    let (volume, volume_name) = ("vol".into(), "a.v".into());
    spec.mounts = vec![Mount { volume, volume_name, path: "v".into(), ..Mount::default() }];
    if role == "init" {
        restart(&mut spec, RestartMode::OnFailure);
    }
    set(&mut spec, &json!({"role": role}));
    spec
}

fn restart(spec: &mut InstanceSpec, mode: RestartMode) {
    spec.restart = spec.restart.map(|policy| RestartPolicy { mode: mode.into(), ..policy });
}

/// Waits until the file `order` in the instance's volume has exactly these lines, in any order.
pub async fn order(dir: &Path, lines: &[&str]) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    // Each line has its own time limit.
    while found.len() < lines.len() {
        found = until(&lines.join(", "), async || {
            let text = fs::read_to_string(dir.join("volumes/vol/data/order")).ok()?;
            (text.lines().count() > found.len()).then(|| text.lines().map(str::to_owned).collect())
        })
        .await;
    }
    let (mut sorted, mut wanted) = (found.clone(), lines.to_vec());
    sorted.sort();
    wanted.sort_unstable();
    assert_eq!(sorted, wanted);
    found
}

#[tokio::test]
async fn tasks_start_and_stop_in_order_across_restarts_of_the_agent() {
    let rig = Rig::new();
    let dir = rig.dir.path();
    let mut tasks = vec![
        task("one", "init", "until [ -e v/go ]; do sleep 0.05; done; echo one >>v/order"),
        task("two", "init", "echo two >>v/order"),
        task("side", "sidecar", &serving("side")),
        task("", "main", &serving("main")),
    ];
    let agent = Agent::start(&rig).await;
    agent.handle.offer(node(1, 1, tasks.clone())).await;
    // A start that is still under way would outlive this agent, unlike that of a real one.
    let runs = |one: &Instance| matches!(one.process, Process::Running { .. });
    until("the first task", async || rig.driver.inspect("a.one").await.unwrap().filter(runs)).await;
    let status = agent.reaches("a", InstancePhase::Pending).await;
    assert_eq!(status.message, "waiting for init task one");
    assert_eq!(agent.snapshot().await.status.instances.len(), 1);
    drop(agent);

    let agent = Agent::start(&rig).await;
    fs::write(dir.join("volumes/vol/data/go"), "").unwrap();
    let mut lines = vec!["one", "two", "side starts", "main starts"];
    assert_eq!(order(dir, &lines).await[..2], lines[..2]);
    agent.reaches("a", InstancePhase::Healthy).await;
    drop(agent);

    // Each restarts alone, and no init task runs again.
    let (agent, main) = (Agent::start(&rig).await, rig.pid("a").await);
    kill(rig.pid("a.side").await);
    lines.push("side starts");
    order(dir, &lines).await;
    assert_eq!(rig.pid("a").await, main);
    kill(main);
    lines.push("main starts");
    order(dir, &lines).await;

    tasks.iter_mut().for_each(|task| task.set_wanted(Wanted::Offline));
    agent.handle.offer(node(2, 1, tasks.clone())).await;
    agent.reaches("a", InstancePhase::Stopped).await;
    let text = fs::read_to_string(dir.join("volumes/vol/data/order")).unwrap();
    assert!(text.ends_with("main stops\nside stops\n"), "CONV-3: {text}");
    until("the removal", async || {
        rig.driver.inspect("a.two").await.unwrap().is_none().then_some(())
    })
    .await;

    tasks.iter_mut().for_each(|task| task.set_wanted(Wanted::Up));
    agent.handle.offer(node(3, 1, tasks)).await;
    lines.extend(["main stops", "side stops", "one", "two", "side starts", "main starts"]);
    order(dir, &lines).await;
    agent.handle.offer(node(4, 1, vec![])).await;
    agent.forgets("a").await;
    until("no trace", async || rig.driver.list().await.unwrap().is_empty().then_some(())).await;
}

#[tokio::test]
async fn the_status_names_the_task_that_fails() {
    let rig = Rig::new();
    let agent = Agent::start(&rig).await;
    let mut tasks = vec![
        task("migrate", "init", "[ -e v/fixed ] || exit 3"),
        task("side", "sidecar", "until [ -e v/break ]; do sleep 0.05; done; exit 4"),
        task("", "main", &serving("main")),
    ];
    agent.handle.offer(node(1, 1, tasks.clone())).await;
    let status = agent.reaches("a", InstancePhase::CrashLoop).await;
    assert!(status.message.starts_with("init task migrate: exited with code 3"), "{status:?}");
    assert_eq!(rig.driver.list().await.unwrap().len(), 1, "nothing else has started");

    let volume = rig.dir.path().join("volumes/vol/data");
    fs::write(volume.join("fixed"), "").unwrap();
    agent.reaches("a", InstancePhase::Healthy).await;
    fs::write(volume.join("break"), "").unwrap();
    let status = agent.shows("a", "SIDECAR_FAILED").await;
    assert_eq!(status.phase(), InstancePhase::Unhealthy);
    assert!(status.message.starts_with("sidecar side: "), "{}", status.message);

    // A main task that has finished takes its sidecars with it.
    tasks[1] = task("side", "sidecar", &serving("side"));
    tasks[2] = task("", "main", "until grep -q side v/order; do sleep 0.05; done");
    restart(&mut tasks[2], RestartMode::Never);
    tasks.iter_mut().for_each(|task| task.spec_version = 2);
    agent.handle.offer(node(2, 1, tasks)).await;
    agent.reaches("a", InstancePhase::Exited).await;
    assert!(fs::read_to_string(volume.join("order")).unwrap().ends_with("side stops\n"));
}

#[tokio::test]
async fn an_instance_is_not_started_without_its_settings() {
    let rig = Rig::new();
    let agent = Agent::start(&rig).await;
    let spec = InstanceSpec { driver: "process.v4".into(), ..script("a", "sleep 600") };
    agent.handle.offer(node(1, 1, vec![spec])).await;
    assert!(agent.shows("a", "UNSUPPORTED").await.message.contains("lacks its settings"));
}
