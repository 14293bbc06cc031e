//! Agents whose release is too old.

use palisade_contract::Code;
use palisade_values::release::OLDEST;
use serde_json::json;

use super::world::World;

const CHECK: &str = "nodes.too-old";

#[test]
fn a_refused_join_is_reported_and_keeps_its_token() {
    let world = World::new();
    let token = world.token(1, json!({}));
    let mut request = world.request(&token, "a", "web-1");
    request.agent_version = "0.6.0".to_owned();

    let refused = world.try_join(&request).unwrap_err();
    assert_eq!(refused.code, Code::InvalidState);
    assert!(refused.to_string().contains("the agent on web-1 runs 0.6.0"), "{refused}");
    world.commit(|tx| world.nodes.note_replay(tx, &request)).unwrap();
    assert!(world.finding(CHECK).unwrap().message.contains("web-1 runs 0.6.0"));

    request.agent_version = OLDEST.to_owned();
    world.try_join(&request).unwrap();
    assert_eq!(world.finding(CHECK), None);
}

#[test]
fn a_refused_agent_is_reported_until_its_node_has_a_session() {
    let world = World::new();
    let id = world.join("web-1").id;
    let refuse = || world.commit(|tx| world.nodes.note_too_old(tx, &id, "0.6.0")).unwrap();

    refuse();
    let finding = world.finding(CHECK).unwrap();
    assert!(finding.message.contains("node web-1 runs 0.6.0"), "{}", finding.message);
    assert!(finding.fix.contains("cluster upgrade --apply"), "{}", finding.fix);
    assert_eq!(world.node(&id).agent_version, "0.6.0");

    world.open(&id, 1);
    assert_eq!(world.finding(CHECK), None);

    refuse();
    assert_eq!(world.finding(CHECK), None, "an old copy says nothing about the connected agent");
}
