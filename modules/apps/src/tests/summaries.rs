//! What a deploy says that it changes.

use palisade_state::Table;
use serde_json::{Value, json};

use super::world::{World, spec};

fn site(service: &str, image: &str, env: &Value, host: &str) -> Value {
    let more = json!({
        "count": 1, "task": {"image": image, "env": env}, "ports": [{"name": "http", "containerPort": 80}], "routes": [{"host": host}],
    });
    json!({"app": "shop", "workloads": [spec(service, "serve", &more)]})
}

fn summaries(response: &Value) -> Vec<&str> {
    let members = response["members"].as_array().unwrap().iter();
    let lines = members.filter_map(|member| member["summary"].as_array()).flatten();
    lines.map(|line| line.as_str().unwrap()).collect()
}

#[test]
fn a_deploy_names_its_image_variables_and_routes_but_no_value() {
    let world = World::new();
    world.up(site("web", "web:1", &json!({"A": "1", "B": "1", "C": "1"}), "a.test"));
    let update = site("web", "web:2", &json!({"A": "1", "B": "2", "D": "1"}), "b.test");
    assert_eq!(
        summaries(&world.up(update.clone())),
        [
            "image: web:1 -> web:2",
            "variables added: D",
            "variables changed: B",
            "variables removed: C",
            "routes added: b.test/",
            "routes removed: a.test/",
        ]
    );

    world.pass(10);
    assert!(summaries(&world.up(update)).is_empty());
    let renamed = world.up(site("front", "front:1", &json!({}), "c.test"));
    assert_eq!(summaries(&renamed), ["routes removed: b.test/", "routes added: c.test/"]);
}

#[test]
fn a_deploy_names_the_edits_that_it_undoes_but_not_its_authors_own_deploys() {
    check_undone_edits(|_| {});
}

#[test]
fn the_edits_are_also_found_in_the_versions_of_0_6_0() {
    const VERSIONS: Table<String, Value> = Table::new("workload_versions", &[]);
    check_undone_edits(|world| {
        world.bench.commit(|tx| {
            for found in VERSIONS.behind(&tx.view().clone(), "") {
                let (key, mut row) = found?;
                assert!(row.value.as_object_mut().unwrap().remove("reasonCode").is_some());
                tx.put(&VERSIONS, &key, &row.value)?;
            }
            Ok(())
        });
    });
}

fn check_undone_edits(before_deploy: impl Fn(&World)) {
    let world = World::new();
    let with_mode = |mode: &str| site("web", "web:1", &json!({ "MODE": mode }), "a.test");
    world.up(with_mode("plain"));
    world.up(with_mode("debug"));
    world.pass(10);
    world.run("workloads.scale", json!({"workload": "shop-web", "count": 2}));

    before_deploy(&world);

    let by = world.app()["deploy"]["createdBy"].take();
    let undone = format!("undoes a change by {}: count", by.as_str().unwrap());
    assert_eq!(
        summaries(&world.up(with_mode("plain"))),
        ["variables changed: MODE", "settings changed: count", &undone]
    );
}
