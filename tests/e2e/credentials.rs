//! Credentials between workloads, with PostgreSQL as a process and Redis in a container, and secrets in bundles.

use std::{fs, path::PathBuf, process::Command};

use palisade_test_engine::{Image, REGISTRY, which};
use palisade_test_support::{Need, has_programs, skip};
use serde_json::{Value, json};

use crate::{
    secrets::holding,
    support::{Dev, Out, example, finish, list, number, text, until},
};

fn apply(dev: &Dev, kind: &str, spec: &Value, flags: &[&str]) -> Out {
    let file = dev.home.write("spec.json", spec.to_string());
    dev.palisade(&[&[kind, "apply", "-f", file.to_str().unwrap()], flags].concat())
}

fn read_example(name: &str) -> Value {
    serde_yaml_ng::from_str(&fs::read_to_string(example("credentials").join(name)).unwrap())
        .unwrap()
}

fn set_secret(dev: &Dev, name: &str, value: &str) {
    let file = dev.home.write("value", value);
    let set = || dev.palisade(&["secret", "set", name, "--from-file", file.to_str().unwrap()]);
    until("the cluster's first key", || (set().code == 0).then_some(()));
}

/// The user and the secret that `web-1` has in these variables.
fn credential(dev: &Dev, [user, secret]: [&str; 2]) -> (String, String) {
    let printed = until("the consumer runs", || {
        let out = dev.palisade(&["instance", "exec", "web-1", "--", "printenv", user, secret]);
        (out.code == 0).then_some(out.stdout)
    });
    let (user, secret) = printed.trim().split_once('\n').unwrap();
    (user.to_owned(), secret.to_owned())
}

fn port(dev: &Dev, workload: &str, name: &str) -> String {
    number(&dev.json(&["service", "show", workload]), &format!("/endpoints/0/ports/{name}"))
        .to_string()
}

#[test]
fn a_workload_has_its_own_postgres_user_until_it_is_removed() {
    if which("psql").is_none() || fs::metadata("/usr/lib/postgresql").is_err() {
        return skip(Need::Program("postgresql"));
    }
    let dev = Dev::small();
    set_secret(&dev, "postgres-admin", "admin-password");
    apply(&dev, "workload", &read_example("web.yaml"), &["--no-wait"]).ok();
    let message = || dev.json(&["workload", "show", "web"])["status"]["message"].to_string();
    until("it says why it waits", || message().contains("waiting for a credential").then_some(()));

    let mut postgres = read_example("postgres.yaml");
    postgres["task"]["user"] =
        if rustix::process::geteuid().is_root() { "nobody" } else { "" }.into();
    let start = postgres["task"]["files"]["start.sh"].as_str().unwrap();
    postgres["task"]["files"]["start.sh"] = start.replace("-h '*'", "-h 127.0.0.1").into();
    apply(&dev, "workload", &postgres, &[]).ok();
    let (user, secret) = credential(&dev, ["PGUSER", "PGPASSWORD"]);
    let log = || dev.palisade(&["instance", "logs", "web-1"]).stdout;
    until("it connects", || log().contains(&format!("I am {user}")).then_some(()));
    let sql = port(&dev, "postgres", "sql");
    let connects = || {
        let args = ["-h", "127.0.0.1", "-p", &sql, "-U", &user, "-c", "SELECT 1", "postgres"];
        finish(Command::new("psql").args(args).env("PGPASSWORD", &secret)).code == 0
    };
    assert!(connects());

    dev.palisade(&["workload", "rm", "web"]).ok();
    until("its secret is gone", || {
        (list(&dev.json(&["secret", "ls"]), "").len() == 1).then_some(())
    });
    assert!(!connects());
}

#[test]
fn a_container_issues_a_credential_again_after_it_has_lost_its_users() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    if !has_programs(&["redis-server"]) {
        return;
    }
    let image = format!("{REGISTRY}/redis-with-client:7");
    engine.push(&image, &Image::busybox().program("redis-server").program("redis-cli"));
    let dev = Dev::with_engine(&engine.socket());
    let send = |line: &str| {
        json!([
            "sh",
            "-c",
            format!("echo \"ACL {line}\" | redis-cli -p $PORT | grep -x 'OK\\|[01]'")
        ])
    };
    let redis = json!({
        "name": "redis", "ports": [{"name": "redis", "containerPort": 6379}], "health": {"tcp": {"port": "redis"}, "interval": "500ms"},
        "task": {"image": image, "command": ["redis-server", "--protected-mode", "no", "--save", ""]},
        "credentials": {
            "issue": send("SETUSER ${CREDENTIAL_USER} on >$CREDENTIAL_SECRET +ping"),
            "revoke": send("DELUSER $CREDENTIAL_USER"),
        },
    });
    apply(&dev, "workload", &redis, &[]).ok();
    let web = json!({
        "name": "web", "requires": [{"name": "redis", "credential": true}],
        "task": {"command": ["sleep", "300"], "expand": true, "env": {"U": "${redis.user}", "S": "${redis.secret}"}},
    });
    apply(&dev, "workload", &web, &[]).ok();
    let (user, secret) = credential(&dev, ["U", "S"]);
    let connects = || {
        let args = ["-p", &port(&dev, "redis", "redis"), "AUTH", &user, &secret];
        finish(Command::new("redis-cli").args(args)).stdout.trim() == "OK"
    };
    assert!(connects());
    assert_eq!(holding(&dev.dir(), &secret), Vec::<PathBuf>::new(), "SEC-1");
    dev.palisade(&["instance", "restart", "redis-1"]).ok();
    until("it is issued again", || connects().then_some(()));
    dev.palisade(&["workload", "rm", "web"]).ok();
    until("it is revoked", || (!connects()).then_some(()));
}

#[test]
fn a_bundle_gets_a_stored_secret_only_from_an_author_who_can_read_it() {
    let dev = Dev::small();
    dev.nodes_ready();
    set_secret(&dev, "token", "s3cret");
    let seen = dev.home.path().join("seen");
    let script = format!("echo \"${{TOKEN}}\" >{}; exec sleep 300", seen.display());
    let main = json!({"command": ["sh", "-c", script], "env": {"TOKEN": "is ${secret:token}"}});
    let bundle = json!({"name": "board", "instances": {"main": main}});
    apply(&dev, "bundle", &bundle, &[]).ok();

    dev.palisade(&["role", "create", "author", "--action", "compute:bundles:write"]).ok();
    dev.palisade(&["principal", "create", "ci"]).ok();
    dev.palisade(&["binding", "create", "ci", "author"]).ok();
    let token = dev.home.path().join("ci.token").display().to_string();
    dev.palisade(&["api-token", "create", "ci", "--principal", "ci", "--out", &token]).ok();
    let as_author = ["--api-token-file", &token];
    apply(&dev, "bundle", &bundle, &as_author).ends(5).says(&["compute:workloads:write"]);
    let assign = ["bundle", "assign", "board", "--node", "node-1"];
    dev.palisade(&[&assign[..], &as_author].concat()).ends(5).says(&["compute:workloads:write"]); // SVC-6
    apply(&dev, "bundle", &json!({"name": "plain"}), &as_author).ok();

    dev.palisade(&assign).ok();
    until("it has the secret", || {
        fs::read_to_string(&seen).ok().filter(|text| text == "is s3cret\n")
    });
    dev.palisade(&["secret", "rm", "token"]).ends(4).says(&["bundle/board"]);
    assert_eq!(text(&dev.json(&["secret", "show", "token"]), "/usedBy/0"), "bundle/board");
}
