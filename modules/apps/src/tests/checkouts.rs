//! Several checkouts that deploy one app (`APP-14`).

use palisade_compose::checkout::{Memory, Seen};
use serde_json::{Value, json};

use super::world::{World, lines};

const COMPOSE: &str = "
services:
  web:
    image: web:1
    command: ['${PROGRAM:-serve}']
    environment: {PASSWORD: '${PASSWORD}', MODE: '${MODE:-plain}', URL: '${URL:-none}'}
    env_file: [{path: debug.env, required: false, format: raw}]
    secrets: [key]
    x-palisade: {update: {minHealthy: 0s}}
secrets: {key: {file: key.txt}}
";
const NO_FLAGS: Value = Value::Null;

/// Does what `palisade up` does.
struct Laptop {
    project: Value,
    memory: Memory,
    tracked: Vec<&'static str>,
    ignored: Vec<&'static str>,
}

impl Laptop {
    /// A fresh clone, which has only the Compose file.
    fn new() -> Self {
        let files = json!({
            "compose": {"compose.yaml": {"text": COMPOSE}},
            "variables": {".env": "missing", "debug.env": "missing"},
            "secret": {"key.txt": "missing"},
        });
        let project = json!({"compose": ["compose.yaml"], "files": files});
        Self {
            project,
            memory: Memory::new("key".to_owned()),
            tracked: Vec::new(),
            ignored: Vec::new(),
        }
    }

    fn with(mut self, path: &str, text: &str) -> Self {
        self.write(path, text);
        self
    }

    fn write(&mut self, path: &str, text: &str) {
        let role = if path == "key.txt" { "secret" } else { "variables" };
        self.project["files"][role][path] = json!({ "text": text });
    }

    /// Gives it a Compose file that mounts `path`, which Git ignores.
    fn mounting(mut self, path: &'static str, text: &str) -> Self {
        let compose = COMPOSE.replace(
            "    secrets: [key]",
            &format!("    secrets: [key]\n    volumes: ['./{path}:/file:ro']"),
        );
        self.project["files"]["compose"]["compose.yaml"] = json!({ "text": compose });
        self.project["files"]["mount"][path] = json!({ "text": text });
        self.ignored.push(path);
        self
    }

    fn delete(&mut self, path: &str) {
        self.project["files"]["variables"][path] = json!("missing");
    }

    /// Returns the deploy's `change`, or else the names of the conflicts.
    fn up(&mut self, world: &World, flags: &Value) -> String {
        let choice = if flags.is_null() { json!({}) } else { flags.clone() };
        let checkout = json!({"memory": self.memory, "choice": choice, "tracked": self.tracked, "ignored": self.ignored});
        let mut input = json!({"app": "shop", "project": self.project, "checkout": checkout});
        let mut converted = world.call("apps.convert", input.clone());
        assert_eq!(converted["refusals"], json!([]));
        let seen: Seen = serde_json::from_value(converted["seen"].take()).unwrap();
        self.memory.settle(&seen.agreed);

        input["record"] = converted["record"].clone();
        input["secrets"] = converted["missing"].take();
        let conflicts = lines(&converted["conflicts"], &["/path"]).join(" ");
        if !conflicts.is_empty() {
            assert!(world.refusal("apps.stage", input).starts_with("INVALID_INPUT"));
            return format!("conflict: {conflicts}");
        }
        world.call("apps.stage", input);

        let mut document = converted["document"].take();
        document["app"] = json!("shop");
        document["record"] = converted["record"].take();
        self.memory.send(&seen.to_deploy);
        let response = world.up(document);
        if world.state() == "running" {
            self.memory.settle(&seen.to_deploy);
        }
        response["change"].as_str().unwrap().to_owned()
    }
}

fn deployed() -> (World, Laptop, tempfile::TempDir) {
    let (world, keys) = World::with_keys();
    let env = "PASSWORD=first\nMODE=fast\nURL=db://${PASSWORD}@db";
    let mut owner = Laptop::new().with(".env", env).with("key.txt", "live");
    assert_eq!(owner.up(&world, &NO_FLAGS), "created");
    (world, owner, keys)
}

fn env(password: &str, mode: &str) -> String {
    format!("PASSWORD={password}\nMODE={mode}\nURL=db://${{PASSWORD}}@db")
}

fn values(world: &World) -> String {
    ["URL", "MODE"].map(|name| world.value_in("shop-web", name)).join(" ")
}

fn key(world: &World) -> String {
    world.hidden(&world.task_of("shop-web")["files"]["/run/secrets/key"])
}

#[test]
fn a_checkout_without_history_must_choose_and_then_changes_only_its_edits() {
    let (world, _, _keys) = deployed();
    let mut other = Laptop::new().with(".env", &env("laptop", "fast")).with("key.txt", "test");
    assert_eq!(other.up(&world, &NO_FLAGS), "conflict: PASSWORD key.txt");
    assert_eq!(other.up(&world, &json!({"keepDeployed": true})), "unchanged");

    other.write(".env", &env("laptop", "slow"));
    other.up(&world, &NO_FLAGS);
    assert_eq!(values(&world), "db://first@db slow");
    assert_eq!(key(&world), "live");

    other.up(&world, &json!({"named": ["key.txt"]}));
    assert_eq!(key(&world), "test");
    assert!(!json!(other.memory).to_string().contains("laptop"));
}

#[test]
fn a_variable_of_the_shell_goes_only_with_the_checkout_that_set_it() {
    let (world, mut owner, _keys) = deployed();
    owner.project["shell"] = json!({"MODE": "traced"});
    owner.up(&world, &NO_FLAGS);
    assert_eq!(Laptop::new().up(&world, &NO_FLAGS), "unchanged");
    assert_eq!(values(&world), "db://first@db traced");

    owner.project["shell"] = json!({});
    owner.up(&world, &NO_FLAGS);
    assert_eq!(values(&world), "db://first@db fast");
}

#[test]
fn a_shell_that_has_loaded_an_outdated_file_undoes_no_rotation() {
    let (world, mut owner, _keys) = deployed();
    let mut other = Laptop::new().with(".env", &env("first", "fast")).with("key.txt", "live");
    other.project["shell"] = json!({"PASSWORD": "first", "MODE": "fast"});
    other.up(&world, &NO_FLAGS);

    owner.write(".env", &env("second", "fast"));
    owner.up(&world, &NO_FLAGS);
    other.up(&world, &NO_FLAGS);
    assert_eq!(values(&world), "db://second@db fast");
}

#[test]
fn two_people_deploy_in_turns_until_both_change_one_variable() {
    let (world, mut owner, _keys) = deployed();
    let mut other = Laptop::new().with(".env", &env("'first'", "fast")).with("key.txt", "live");
    assert_eq!(other.up(&world, &NO_FLAGS), "unchanged");

    owner.write(".env", &env("second", "fast"));
    owner.write("key.txt", "rotated");
    owner.up(&world, &NO_FLAGS);
    other.write(".env", &env("first", "slow"));
    other.up(&world, &NO_FLAGS);
    assert_eq!(owner.up(&world, &NO_FLAGS), "unchanged");
    assert_eq!(values(&world), "db://second@db slow");
    assert_eq!(key(&world), "rotated");

    // The other copies the new password in.
    other.write(".env", &env("second", "slow"));
    assert_eq!(other.up(&world, &NO_FLAGS), "unchanged");

    owner.write(".env", &env("second", "safe"));
    assert_eq!(owner.up(&world, &NO_FLAGS), "conflict: MODE");
    owner.up(&world, &json!({"useLocal": true}));
    assert_eq!(values(&world), "db://second@db safe");
}

#[test]
fn only_the_checkout_that_had_a_file_deletes_it() {
    let (world, mut owner, _keys) = deployed();
    owner.write("debug.env", "DEBUG=\"on #1");
    owner.up(&world, &NO_FLAGS);
    let mut fresh = Laptop::new();
    for _ in 0..2 {
        assert_eq!(fresh.up(&world, &NO_FLAGS), "unchanged");
    }

    owner.delete("debug.env");
    owner.up(&world, &NO_FLAGS);
    assert!(world.task_of("shop-web")["env"]["DEBUG"].is_null());

    owner.delete(".env");
    assert_eq!(owner.up(&world, &NO_FLAGS), "conflict: MODE PASSWORD URL");
    assert_eq!(owner.up(&world, &json!({"keepDeployed": true})), "unchanged");
    assert_eq!(owner.up(&world, &NO_FLAGS), "unchanged");
}

#[test]
fn env_set_is_a_change_by_somebody_else_and_an_edit_replaces_it() {
    let (world, mut owner, _keys) = deployed();
    world.set(json!({"PASSWORD": "second"}));
    assert_eq!(owner.up(&world, &NO_FLAGS), "unchanged");
    owner.write(".env", &env("third", "fast"));
    assert_eq!(owner.up(&world, &NO_FLAGS), "conflict: PASSWORD");

    owner.write(".env", &env("second", "fast"));
    assert_eq!(owner.up(&world, &NO_FLAGS), "unchanged");
    owner.write(".env", &env("third", "fast"));
    owner.up(&world, &NO_FLAGS);
    assert_eq!(values(&world), "db://third@db fast");
    let read = world.call("apps.variableValues", json!({"app": "shop"}));
    assert_eq!(
        read["values"],
        json!({"MODE": "fast", "PASSWORD": "third", "URL": "db://third@db"})
    );

    world.run("apps.setVariables", json!({"app": "shop", "unset": ["MODE"]}));
    assert_eq!(owner.up(&world, &NO_FLAGS), "unchanged");
    assert_eq!(values(&world), "db://third@db plain");
}

#[test]
fn env_set_outlasts_an_env_file_that_is_not_edited() {
    let (world, mut owner, _keys) = deployed();
    owner.project["envFiles"] = json!(["prod.env"]);
    owner.write("prod.env", &env("prod", "fast"));
    owner.up(&world, &NO_FLAGS);
    world.set(json!({"PASSWORD": "rotated"}));
    for _ in 0..2 {
        assert_eq!(owner.up(&world, &NO_FLAGS), "unchanged");
    }
    assert_eq!(values(&world), "db://rotated@db fast");
}

#[test]
fn an_env_file_that_was_stored_under_its_absolute_path_is_compared_too() {
    let (world, _keys) = World::with_keys();
    let laptop = |path: &str, password: &str| {
        let mut laptop = Laptop::new().with(path, &env(password, "fast")).with("key.txt", "live");
        laptop.project["envFiles"] = json!([path]);
        laptop
    };
    laptop("/srv/shop/prod.env", "live").up(&world, &NO_FLAGS);
    assert_eq!(laptop("prod.env", "stale").up(&world, &NO_FLAGS), "conflict: PASSWORD");
    assert_eq!(laptop("prod.env", "live").up(&world, &NO_FLAGS), "unchanged");
}

#[test]
fn ci_needs_no_history_for_tracked_files_and_one_flag_for_others() {
    let (world, _, _keys) = deployed();
    world.set(json!({"PASSWORD": "second"}));
    let mut tracked = Laptop::new().with(".env", &env("example", "slow"));
    tracked.tracked.push(".env");
    tracked.up(&world, &NO_FLAGS);
    assert_eq!(values(&world), "db://second@db slow");

    let written = || Laptop::new().with(".env", &env("example", "safe"));
    assert_eq!(written().up(&world, &NO_FLAGS), "conflict: MODE");
    written().up(&world, &json!({"useLocal": true}));
    assert_eq!(values(&world), "db://second@db safe");
}

#[test]
fn an_edit_whose_deploy_has_failed_is_still_an_edit() {
    let (world, mut owner, _keys) = deployed();
    owner.write(".env", &(env("second", "fast") + "\nPROGRAM=false"));
    owner.up(&world, &NO_FLAGS);
    world.pass(90);
    owner.write(".env", &env("second", "fast"));
    owner.up(&world, &NO_FLAGS);
    assert_eq!(values(&world), "db://second@db fast");
}

#[test]
fn a_client_that_sends_no_checkout_deploys_only_what_agrees() {
    let (world, mut owner, _keys) = deployed();
    let convert = |laptop: &Laptop| {
        world.call("apps.convert", json!({"app": "shop", "project": laptop.project}))
    };
    assert_eq!(convert(&owner)["isCurrent"], true);
    owner.write(".env", &env("canary", "fast"));
    let refusals = convert(&owner)["refusals"].take();
    assert_eq!(lines(&refusals, &["/path"]), ["PASSWORD"]);
    assert!(!refusals.to_string().contains("canary"));
}

fn mounted(world: &World) -> Value {
    world.task_of("shop-web")["files"]["/file"].clone()
}

#[test]
fn a_mounted_file_that_git_ignores_is_compared() {
    let (world, owner, _keys) = deployed();
    let mut owner = owner.mounting("db.yml", "live");
    owner.up(&world, &NO_FLAGS);
    let mut other = Laptop::new().mounting("db.yml", "test");
    assert_eq!(other.up(&world, &NO_FLAGS), "conflict: db.yml");
    assert_eq!(other.up(&world, &json!({"keepDeployed": true})), "unchanged");

    owner.mounting("db.yml", "rotated").up(&world, &NO_FLAGS);
    other.up(&world, &NO_FLAGS);
    assert_eq!(mounted(&world), "rotated");
}

#[test]
fn env_set_reaches_a_mounted_dotenv_and_keeps_a_file_that_was_sent() {
    let (world, owner, _keys) = deployed();
    let mut owner = owner.with(".env", "PASSWORD=first\n").mounting(".env", "PASSWORD=first\n");
    owner.up(&world, &NO_FLAGS);
    world.run("apps.setVariables", json!({"app": "shop", "set": {"PASSWORD": "a b"}}));
    assert_eq!(mounted(&world), "PASSWORD='a b'\n");
    assert_eq!(owner.up(&world, &NO_FLAGS), "unchanged");

    owner.mounting("proxy.conf", "allow").up(&world, &NO_FLAGS);
    world.call("apps.recordFiles", json!({"app": "shop", "files": {"./proxy.conf": "deny"}}));
    world.run("apps.setVariables", json!({"app": "shop", "set": {"MODE": "slow"}}));
    assert_eq!(mounted(&world), "deny");
}

#[test]
fn a_deployed_override_goes_only_with_the_checkout_that_had_it() {
    let (world, mut owner, _keys) = deployed();
    let (plain, path) = (owner.project.clone(), "compose.override.yaml");
    owner.ignored.push(path);
    owner.project["compose"] = json!(["compose.yaml", path]);
    owner.project["files"]["compose"][path] = json!({"text": "services: {web: {image: 'web:2'}}"});
    owner.up(&world, &NO_FLAGS);

    let mut other = Laptop::new();
    other.ignored.push(path);
    assert_eq!(other.up(&world, &NO_FLAGS), "unchanged");
    owner.project = plain;
    owner.up(&world, &NO_FLAGS);
    assert_eq!(world.task_of("shop-web")["image"], "web:1");
}

#[test]
fn a_value_of_a_flag_stays_until_its_line_is_edited() {
    let (world, mut owner, _keys) = deployed();
    owner.project["variables"] = json!({"MODE": "flagged"});
    owner.up(&world, &NO_FLAGS);
    owner.project["variables"] = json!({});
    assert_eq!(owner.up(&world, &NO_FLAGS), "unchanged");

    owner.write(".env", &env("first", "edited"));
    owner.up(&world, &NO_FLAGS);
    assert_eq!(values(&world), "db://first@db edited");
}

#[test]
fn a_checkout_does_not_undo_an_edit_in_the_console_unasked() {
    let (world, mut owner, _keys) = deployed();
    let edited = COMPOSE.replace("web:1", "web:2");
    world.run("apps.deploy", json!({"app": "shop", "files": {"compose.yaml": edited}}));
    assert_eq!(owner.up(&world, &NO_FLAGS), "conflict: compose.yaml");
    assert_eq!(owner.up(&world, &json!({"keepDeployed": true})), "unchanged");
    assert_eq!(owner.up(&world, &NO_FLAGS), "conflict: compose.yaml");

    assert_eq!(owner.up(&world, &json!({"useLocal": true})), "updated");
    assert_eq!(owner.up(&world, &NO_FLAGS), "unchanged");
}
