//! `CONV-3` What the agent reports of instances whose state it does not know.

use std::fs;

use palisade_proto::agent::{InstancePhase, Wanted};

use crate::support::{Agent, Rig, alive, node, script};

#[tokio::test]
async fn an_instance_whose_files_cannot_be_read_is_neither_stopped_nor_gone() {
    let rig = Rig::new();
    let agent = Agent::start(&rig).await;
    let mut spec = script("a", "exec sleep 100");
    agent.handle.offer(node(1, 1, vec![spec.clone()])).await;
    let pid = agent.reaches("a", InstancePhase::Healthy).await.pid;
    drop(agent);
    let file = rig.instance_dir("a").join("run.json");
    let whole = fs::read(&file).unwrap();
    fs::write(&file, "{").unwrap();

    let agent = Agent::start(&rig).await;
    spec.set_wanted(Wanted::Offline);
    for (generation, instances) in [(2, vec![spec]), (3, vec![])] {
        agent.handle.offer(node(generation, 1, instances)).await;
        let status = agent.snapshot().await.status;
        let phases: Vec<_> = status.instances.iter().map(|one| one.phase()).collect();
        assert_eq!((status.generation, phases), (generation, vec![InstancePhase::Stopping]));
        assert!(status.instances[0].message.contains("run.json"), "{status:?}");
    }
    drop(agent);
    let agent = Agent::start(&rig).await;
    assert_eq!(agent.snapshot().await.status.instances.len(), 1);
    fs::write(&file, whole).unwrap();
    agent.forgets("a").await;
    assert!(!alive(pid));
}

#[tokio::test]
async fn an_agent_that_cannot_list_its_instances_confirms_no_spec() {
    let rig = Rig::new();
    let root = rig.dir.path().join("instances");
    fs::write(&root, "not a directory").unwrap();
    let agent = Agent::start(&rig).await;
    agent.handle.offer(node(7, 1, vec![])).await;
    assert_eq!(agent.snapshot().await.status.generation, 0);
    fs::remove_file(&root).unwrap();
    let confirmed = async || (agent.snapshot().await.status.generation == 7).then_some(());
    crate::support::until("the generation", confirmed).await;
}
