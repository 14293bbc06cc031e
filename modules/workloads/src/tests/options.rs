//! Mounts, file options, references and health options: what is refused, and which agents get them.

use super::{volumes::upgrade, *};

fn task(fields: &Value) -> Value {
    json!({"name": "web", "ports": [{"name": "http"}], "task": with(json!({"command": ["x"]}), fields)})
}

fn health(fields: &Value) -> Value {
    with(task(&json!({})), &json!({"health": with(json!({"http": {"port": "http"}}), fields)}))
}

#[test]
fn a_driver_gets_no_instance_whose_settings_it_would_ignore() {
    for spec in [
        task(&json!({"mounts": [{"volume": "data", "path": "data"}]})),
        task(&json!({"files": {"run": {"content": "", "mode": "0755"}}})),
        task(&json!({"expand": true})),
        health(&json!({"restartAfter": "1m"})),
        health(&json!({"http": {"port": "http", "tls": true}})),
        health(&json!({"http": {"port": "http", "headers": {"Host": "a"}}})),
    ] {
        let world = World::new(&["a"]);
        world.apply(spec.clone());
        world.settle(&["a"]);
        assert!(world.instances()[0].to_string().contains("does not support mounts"), "{spec}");
        upgrade(&world, "a");
        world.settle(&["a"]);
        let told = world.told("a").spec;
        assert_eq!(told.instances.values().next().unwrap().driver, "process.v2");
        assert_eq!(told.instance_options.len(), 1);
    }
}

#[test]
fn a_spec_without_options_keeps_its_text_and_its_driver() {
    let world = World::new(&["a"]);
    let text = "${PORT} ${secret:db} $${ ${";
    world.apply(task(&json!({"args": [text], "env": {"A": text}, "files": {"f": text}})));
    world.settle(&["a"]);
    let told = world.told("a").spec;
    let one = told.instances.values().next().unwrap();
    assert_eq!(
        [&one.command[1], &one.env["A"], &one.files["f"], &one.driver],
        [text, text, text, "process"]
    );
    assert!(told.instance_options.is_empty() && one.secret_env.is_empty());
    let spelled_out = json!({"args": [text], "env": {"A": text}, "files": {"f": {"content": text, "mode": "644"}}});
    assert_eq!(world.apply(task(&spelled_out))["change"], "unchanged");
}

#[test]
fn bad_options_are_refused_with_their_place() {
    let world = World::new(&[]);
    let mounts = |mounts: Value| task(&json!({"mounts": mounts, "files": {"etc/conf": ""}}));
    let volume = |name: &str, path: &str| json!({"volume": name, "path": path});
    let file = |file: Value| task(&json!({"files": {"f": file}}));
    let arg = |arg: &str| task(&json!({"expand": true, "args": [arg]}));
    for (spec, expected) in [
        (mounts(json!([volume("../x", "d")])), "/task/mounts/0/volume must be 1 to 63"),
        (mounts(json!([volume("a", "/d")])), "/task/mounts/0/path must be a relative path"),
        (mounts(json!([volume("a", "d/../..")])), "/task/mounts/0/path must be a relative path"),
        (mounts(json!([volume("a", "etc")])), "/task/mounts/0/path overlaps"),
        (
            task(
                &json!({"image": "app", "mounts": [{"hostPath": "/srv", "path": "/d"}], "files": {"/d/conf": ""}}),
            ),
            "/task/mounts/0/path overlaps",
        ),
        (mounts(json!([volume("a", "d"), volume("b", "d/e")])), "/task/mounts/1/path overlaps"),
        (
            mounts(json!([volume("a", "d"), volume("a", "e")])),
            "/task/mounts/1/volume another mount",
        ),
        (mounts(json!([{"path": "d"}])), "/task/mounts/0 must have exactly one"),
        (
            mounts(json!([{"hostPath": "/srv", "path": "d"}])),
            "/task/mounts/0/hostPath is only for containers",
        ),
        (
            mounts(json!([{"volume": "a", "path": "d", "readOnly": true}])),
            "/task/mounts/0/readOnly is only",
        ),
        (
            with(mounts(json!([volume("a", "d")])), &json!({"update": {"canary": 1}})),
            "/update/canary cannot",
        ),
        (file(json!({"mode": "0644"})), "/task/files/f must have exactly one"),
        (file(json!({"content": "", "mode": "4755"})), "/task/files/f/mode must be octal"),
        (file(json!({"content": "", "mode": 644})), "/task/files/f/mode must be"),
        (file(json!({"content": "", "mod": "644"})), "/task/files/f/mod "),
        (file(json!({"secret": "a}b"})), "/task/files/f/secret a secret's name"),
        (
            file(json!({"content": "${HOME}", "expand": true})),
            "/task/files/f ${HOME} is not defined (write $${HOME}",
        ),
        (arg("${PORT_HTP}"), "did you mean ${PORT_HTTP}?"),
        (arg("${PORT"), "/task/args/0 has \"${\" without"),
        (health(&json!({"restartAfter": "soon"})), "/health/restartAfter "),
        (
            with(health(&json!({"restartAfter": "1m"})), &json!({"restart": {"mode": "never"}})),
            "restart.mode never",
        ),
        (
            health(&json!({"http": {"port": 1, "headers": {"A": "b\r\nC: d"}}})),
            "/health/http/headers/A must be one line",
        ),
        (health(&json!({"http": {"port": 1, "headers": {"A b": ""}}})), "not a valid header name"),
    ] {
        let refused =
            world.call("workloads.apply", with(spec, &json!({"workload": "web"}))).unwrap_err();
        let found: Vec<String> =
            refused.problems.iter().map(|one| format!("{} {}", one.pointer, one.message)).collect();
        assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
    }
}
