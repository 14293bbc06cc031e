//! The table of a node's states against the questions that modules ask.

use palisade_contract::{
    Module,
    node::{Condition, Node, NodeStatus},
};
use serde_json::json;

use super::world::World;
use crate::{NodeQuestions, lifecycle};

const TABLE: &str = "
    question              joining  ready  cordoned  stuck  away  lost  removed
    is_member             yes      yes    yes       yes    yes   yes   -
    may_hold_data         yes      yes    yes       yes    yes   yes   -
    is_presumed_running   yes      yes    yes       yes    yes   -     -
    may_write_unobserved  -        -      -         -      -     yes   -
    is_in_service         -        yes    yes       yes    yes   -     -
    applies_its_spec      -        yes    yes       -      -     -     -
    can_take_work         -        yes    -         -      -     -     -
    needs_recovery        -        -      -         yes    yes   yes   -
    can_be_asked          -        yes    yes       yes    -     -     -
    has_current_reports   -        yes    yes       yes    -     -     -
    has_known_agent       -        yes    yes       yes    yes   yes   yes
    away_since_ms         -        -      -         -      yes   yes   yes
";

fn ask(question: &str, node: &Node) -> bool {
    match question {
        "is_member" => node.is_member(),
        "may_hold_data" => node.may_hold_data(),
        "is_presumed_running" => node.is_presumed_running(),
        "may_write_unobserved" => node.may_write_unobserved(),
        "is_in_service" => node.is_in_service(),
        "applies_its_spec" => node.applies_its_spec(),
        "can_take_work" => node.can_take_work(),
        "needs_recovery" => node.needs_recovery(),
        "can_be_asked" => node.can_be_asked(),
        "has_current_reports" => node.has_current_reports(),
        "has_known_agent" => node.has_known_agent(),
        "away_since_ms" => node.away_since_ms().is_some(),
        _ => panic!("{question} is not a question"),
    }
}

/// One node's record in each state, in the order of the table's columns. The inventory itself makes each change, so
/// that the table describes records that really occur.
fn states() -> Vec<Node> {
    let world = World::new();
    let id = world.join("a").id;
    let mut states = vec![world.node(&id)];

    let session = world.open(&id, 1);
    states.push(world.node(&id));

    world.call("nodes.cordon", json!({"node": "a"})).unwrap();
    states.push(world.node(&id));
    world.call("nodes.uncordon", json!({"node": "a"})).unwrap();

    let full = Condition { code: "DISK_FULL".to_owned(), message: "no space".to_owned() };
    let status = NodeStatus { conditions: vec![full], ..NodeStatus::default() };
    let handlers = world.module.status_handlers();
    world.commit(|tx| (handlers[0].handle)(&world.cx, tx, &id, &status)).unwrap();
    states.push(world.node(&id));

    world.close(&id, &session);
    states.push(world.node(&id));

    world.commit(|tx| lifecycle::lose(tx, &id, std::time::Duration::ZERO)).unwrap();
    states.push(world.node(&id));

    world.call("nodes.remove", json!({"node": "a"})).unwrap();
    states.push(world.node(&id));
    states
}

#[test]
fn each_state_gives_the_answers_of_the_table() {
    let states = states();
    let mut rows = TABLE.trim().lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let header = rows.next().unwrap();

    for row in rows {
        let question = row[0];
        let answers = states.iter().map(|node| if ask(question, node) { "yes" } else { "-" });
        assert_eq!(Vec::from_iter(answers), row[1..], "{question} of {:?}", &header[1..]);
    }
}
