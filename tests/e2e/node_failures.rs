//! What instances look like when their agent or their replica ends, and when their port is taken.

use std::net::TcpListener;

use serde_json::Value;

use crate::support::{Replicas, agents::Agent, number, text, until};

fn instance(replicas: &Replicas) -> Value {
    replicas.home.palisade(&["-o", "json", "instance", "ls"]).json()[0].clone()
}

#[test]
fn an_instance_avoids_a_taken_port_and_is_unhealthy_only_while_its_agent_is_away() {
    let mut replicas = Replicas::start(1);
    let agent = Agent::start(&replicas);
    Agent::comes_back(&replicas);
    let spec = "name: web\ntask: {command: [sleep, '300']}\nports: [{name: http}]\n";
    let spec = replicas.home.write("web.yaml", spec);
    replicas.home.palisade(&["workload", "apply", "-f", spec.to_str().unwrap()]).ok();
    replicas.home.palisade(&["workload", "stop", "web"]).ok();
    let port = number(&instance(&replicas), "/ports/http");
    // If this fails, another test has the port, which serves as well.
    let _taken = TcpListener::bind(("127.0.0.1", u16::try_from(port).unwrap()));
    replicas.home.palisade(&["workload", "start", "web"]).ok();
    let running = instance(&replicas);
    assert_ne!(number(&running, "/ports/http"), port);

    replicas.kill(0);
    replicas.spawn(0);
    replicas.ready(0);
    replicas.home.palisade(&["node", "ls"]).ok();
    assert_eq!(instance(&replicas)["revision"], running["revision"]);

    until("the agent's new session", || {
        (agent.log().matches("session open").count() > 1).then_some(())
    });
    drop(agent);
    until("an unreachable instance", || {
        (text(&instance(&replicas), "/status/code") == "NODE_UNREACHABLE").then_some(())
    });
    assert_eq!(text(&instance(&replicas), "/status/phase"), "unhealthy");
    replicas
        .home
        .palisade(&["workload", "logs", "web"])
        .ends(6)
        .says(&["cannot read the log of web-1"]);
    assert!(replicas.home.palisade(&["doctor"]).stdout.contains("nodes.disconnected"));
    let _agent = Agent::run(&replicas, "node", &[]);
    until("a healthy instance", || {
        (instance(&replicas)["status"] == running["status"]).then_some(())
    });
    replicas.home.palisade(&["workload", "rm", "web"]).ok();
}
