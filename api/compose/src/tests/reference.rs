//! Compares with the current Docker Compose.

use std::{fs, process::Command};

use super::*;

/// What `docker-compose config` prints for these files and `$VARIABLES`, or its error. `None` if it is not installed.
fn config(host: &[(&str, &str)], format: &str) -> Option<Result<String, String>> {
    let mut command = Command::new(palisade_test_engine::compose()?);
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().canonicalize().unwrap().join("myshop");
    command.args(["config", "--format", format]).current_dir(&dir).env_clear();
    command.env("HOME", &dir).env("DOCKER_HOST", format!("unix://{}/none", dir.display()));
    for (name, text) in host {
        if let Some(variable) = name.strip_prefix('$') {
            command.env(variable, text);
        } else {
            fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
            fs::write(dir.join(name), text).unwrap();
        }
    }
    let out = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap().replace(dir.to_str().unwrap(), ".");
    Some(if out.status.success() { Ok(text(out.stdout)) } else { Err(text(out.stderr)) })
}

/// The services as Compose reads them.
pub(super) fn services(host: &[(&str, &str)]) -> Option<Value> {
    let printed = config(host, "json")?.unwrap().replace("$$", "$");
    Some(serde_json::from_str::<Value>(&printed).unwrap()["services"].take())
}

/// Every text of at most `length` of these parts.
fn texts(parts: &[&str], length: usize) -> Vec<String> {
    (0..length).fold(vec![String::new()], |texts, _| {
        let longer =
            texts.iter().flat_map(|text| parts.iter().map(move |next| format!("{text}{next}")));
        longer.chain([String::new()]).collect()
    })
}

const MAIN: &str = r#"
x-common: &common
  restart: unless-stopped
  ulimits: {nofile: {soft: 1024, hard: 2048}}
services:
  web:
    <<: *common
    extends: {file: lib/base.yaml, service: base}
    image: example/web:${TAG:-latest}
    command: serve --name "$NAME" --price $$5 ${EMPTY:-default} ${EMPTY-unused}
    env_file: [one.env, two.env]
    environment: [OWN=1.10, TAG, QUOTED]
    ports: ["8080:80", "127.0.0.1:7000-7001:7000-7001", "53:53/udp"]
    volumes: ["uploads:/uploads", "./data:/data", "./site.conf:/etc/site.conf:ro"]
    depends_on: [db]
    networks: {front: {aliases: [www]}, back: }
    extra_hosts: ["a:192.0.2.1"]
    stop_grace_period: 1m30s
  db:
    <<: *common
    image: postgres:17
    shm_size: 128mb
    tmpfs: /run
    sysctls: {net.core.somaxconn: 1024}
    healthcheck: {test: pg_isready -U $$USER, interval: 10s, retries: 5}
    networks: [back]
networks: {front: , back: {internal: true}}
volumes: {uploads: , other: }
"#;

const OVERRIDE: &str = r#"
services:
  web:
    entrypoint: [/bin/web]
    environment: {OWN: "2", NEW: "${NAME}"}
    ports: ["8443:443"]
    volumes: ["other:/uploads"]
    labels: [tier=front]
    cap_drop: [MKNOD]
    depends_on: {db: {condition: service_healthy}}
  db:
    image: postgres:18
    healthcheck: {retries: 9}
"#;

const BASE: &str = r#"
services:
  base:
    build: {context: ., dockerfile: Dockerfile, args: [TAG]}
    entrypoint: /bin/base
    environment: {OWN: base, INHERITED: "yes"}
    labels: {tier: base, team: shop}
    cap_drop: [CHOWN]
    volumes: ["./cache:/cache"]
"#;

const PROJECT: &[(&str, &str)] = &[
    ("compose.yaml", MAIN),
    ("compose.override.yaml", OVERRIDE),
    ("./lib/base.yaml", BASE),
    (".env", "# comment\nTAG=1.2\nexport NAME=two words\nEMPTY=\nQUOTED='a # b'\n"),
    ("one.env", "A=1\nB=1 # comment\nOWN=file\n"),
    ("two.env", "A=\"2\\n3\"\n"),
    ("site.conf", "text"),
];

/// What `docker-compose config` prints has no variables, no `extends` and no other file. It must mean the same.
#[test]
fn a_project_means_what_docker_compose_says() {
    let Some(flat) = config(PROJECT, "yaml").map(Result::unwrap) else { return };
    // Compose writes out the default name of a volume.
    let flat = flat.replace("name: myshop_other", "");
    let host = [PROJECT, &[("flat.yaml", &flat)]].concat();
    let [ours, theirs] =
        [&["compose.yaml", "compose.override.yaml"][..], &["flat.yaml"]].map(|names| {
            let mut app = app_of(names, &host, &on_network()).unwrap();
            for workload in app.document["workloads"].as_array_mut().unwrap() {
                if let Some(mounts) =
                    workload["task"].get_mut("mounts").and_then(Value::as_array_mut)
                {
                    mounts.sort_by_key(Value::to_string);
                }
            }
            (app.document, app.builds)
        });
    assert_eq!(ours, theirs, "{flat}");
}

#[test]
fn a_command_is_split_as_docker_compose_does() {
    let parts = ["n", "2", " ", "\n", "\\", "\"", "'", "#", "`", "$(", ")", ">"];
    let groups = texts(&parts, 2)
        .into_iter()
        .flat_map(|text| [format!("$({text})"), format!("`{text}`"), format!("\"{text}\">")]);
    let mut all = Vec::from_iter(texts(&parts, 3).into_iter().chain(groups));
    all.extend(["a\\tb;c", "a && b", "a 2|b", "a 2<b", "a 12>b"].map(str::to_owned));
    let (valid, invalid): (Vec<_>, Vec<_>) =
        all.iter().partition(|text| command::split(text).is_ok());
    let file = |texts: &[&String]| {
        let service = |(at, text)| (format!("s{at}"), json!({"image": "a", "command": text}));
        json!({"services": Value::from_iter(texts.iter().enumerate().map(service))}).to_string()
    };
    let Some(theirs) = services(&[("compose.yaml", &file(&valid))]) else { return };
    for (at, text) in valid.iter().enumerate() {
        let ours = json!(command::split(text).unwrap().0);
        assert_eq!(ours, theirs[format!("s{at}")]["command"], "{text:?}");
    }
    let errors = config(&[("compose.yaml", &file(&invalid))], "json").unwrap().unwrap_err();
    for (at, text) in invalid.iter().enumerate() {
        assert!(errors.contains(&format!("[s{at}]")), "Compose accepts {text:?}");
    }
}

/// Compares the variables and labels of a service with these keys.
fn compare(keys: &str, host: &[(&str, &str)]) {
    let file = format!("services: {{a: {{image: a, {keys}}}}}");
    let host = [host, &[("compose.yaml", &file)]].concat();
    let Some(theirs) = services(&host) else { return };
    let app = app_of(&["compose.yaml"], &host, &on_network()).unwrap();
    let (ours, theirs) = (workload(&app, "a"), &theirs["a"]);
    for (name, value) in theirs["environment"].as_object().unwrap() {
        assert_eq!(&ours["task"]["env"][name], value, "{name} of {host:?}");
    }
    assert_eq!(
        (&ours["task"]["env"], &ours["labels"]),
        (&theirs["environment"], &theirs["labels"])
    );
}

#[test]
fn a_file_of_variables_is_read_as_docker_compose_does() {
    let parts = [
        "a", " ", "\t", "#", "$S", "$$", r"\\", r"\$", r"\n", r"\a", r"\b", r"\c", r"\f", r"\v",
        r"\0", "101", "777", r"\'", "\\\"",
    ];
    let mut files = Vec::from(["", "'", "\""].map(|quote| {
        Vec::from_iter(texts(&parts, 2).iter().map(|text| format!("{quote}{text}{quote}")))
    }));
    let defaults = texts(&["{", "}", "x"], 4);
    files.push(
        defaults
            .iter()
            .flat_map(|text| ["S:-", "U-", "S+"].map(|test| format!("${{{test}{text}}}")))
            .collect(),
    );
    files.push(
        ["a\t# b", "'a' B=b", "'a'b", "\"a\nb\" # c", "\nexport C : c\nS\n1.d[0]=d"]
            .map(str::to_owned)
            .into(),
    );
    for values in files {
        let file: String =
            values.iter().enumerate().map(|(at, text)| format!("V{at}={text}\n")).collect();
        compare("env_file: f", &[("f", &file), ("$S", "shell")]);
    }
}

#[test]
fn variables_come_from_where_docker_compose_takes_them() {
    let keys = "environment: {A: own, OWN: own, SEEN: '$A $B'}, env_file: [f, {path: raw, format: raw}], label_file: labels";
    let files = [
        ("one", "A=one\nB=one\n"),
        ("two", "B=two-$B\n"),
        ("f", "OWN=f\nB=f\nURL=$A/$OWN/$B\n"),
        ("raw", "a/b='$A' # c\n"),
        ("labels", "a=1\nb=$a$A\n"),
    ];
    let dotenv = (".env", "A=dotenv\nCOMPOSE_ENV_FILES=one\n");
    for settings in [
        &[dotenv][..],
        &[dotenv, ("$A", "shell")],
        &[dotenv, ("$COMPOSE_ENV_FILES", "one,two")],
        &[dotenv, ("$COMPOSE_DISABLE_ENV_FILE", "true")],
        &[(".env", "A=dotenv\nCOMPOSE_DISABLE_ENV_FILE=1\n")],
    ] {
        compare(keys, &[&files, settings].concat());
    }
}

const SHORT_SYNTAX: &str = r#"
name: shop
x-top: {n: 1, v: "v${TAG:-3}", text: "a\n\nb\n"}
services:
  web:
    build: {context: ., args: [A=1, NOPE], ssh: [default], secrets: [s]}
    command: echo "a b" $$HOME
    entrypoint: ""
    environment: [B=yes, NOPE, "P=22:22", E=]
    env_file: a.env
    ports: ["80", "127.0.0.1:8000-8001:90-91/udp", "7000-7005:70", "[::1]:5:6"]
    volumes: ["./x:/x/:ro,z", "data:/d", /anon, {type: tmpfs, target: /t, tmpfs: {size: 1m, mode: 01777}}]
    links: ["db:base"]
    secrets: [s]
    configs: [{source: cc, target: /c, mode: 0440}]
    healthcheck: {test: "true", interval: 90s, timeout: 1500ms, retries: 0}
    deploy: {replicas: 0, resources: {limits: {cpus: "0.5", memory: 1.5G}}}
    develop: {watch: [{path: ./src, action: rebuild, ignore: a}]}
    extra_hosts: ["h:1.2.3.4"]
    ulimits: {nproc: 5, nofile: {soft: 1, hard: 2}}
    labels: [l]
    gpus: all
    tty: false
    init: false
    restart: "no"
    x-other: {count: 2}
  db: {image: "pg:${TAG:-3}", cpus: 2, networks: {default: {}}, post_start: [{command: a b}], devices: [/dev/a]}
  tool: {image: t, profiles: [dev], depends_on: [db]}
volumes: {data: , unused: }
secrets: {s: {environment: HOME}}
configs: {cc: {environment: HOME}}
"#;

/// The canonical form of the files of `host` whose names begin with `compose.`.
fn canonical(host: &[(&str, &str)], wanted: &ModelOptions) -> Result<Model, String> {
    let files = host.iter().filter(|(name, _)| name.starts_with("compose.")).map(|(name, text)| {
        let documents = palisade_document::parse_compose(text, palisade_document::Limits::FILE);
        ((*name).to_owned(), documents.unwrap().remove(0).written)
    });
    model(files.collect(), &Fake(host), &Options::default(), wanted).map_err(|all| lines(&all))
}

#[test]
fn the_canonical_form_is_what_docker_compose_prints() {
    let host = [("compose.yaml", SHORT_SYNTAX), ("a.env", "F=1")];
    let ours = canonical(&host, &ModelOptions::default()).unwrap();
    assert_eq!(yaml(&ours.to_yaml()), ours.document);

    let Some(theirs) = config(&host, "yaml") else { return };
    assert_eq!(ours.to_yaml(), theirs.unwrap().replace("$$", "$"));
    let theirs = config(&host, "json").unwrap().unwrap().replace("$$", "$");
    assert_eq!(ours.to_json(), serde_json::from_str::<Value>(&theirs).unwrap());
}

#[test]
fn the_canonical_form_can_be_narrowed_or_keep_its_variables() {
    let host = [("compose.yaml", SHORT_SYNTAX)];
    let only_db = ModelOptions { selected: vec!["db".to_owned()], ..ModelOptions::default() };
    let narrowed = canonical(&host, &only_db).unwrap();
    assert_eq!(narrowed.services, ["db"]);
    assert!(narrowed.document.get("volumes").is_none() && narrowed.profiles.contains("dev"));

    let as_written = ModelOptions { keeps_variables: true, ..ModelOptions::default() };
    let used = canonical(&host, &as_written).unwrap().used_variables();
    assert_eq!((used.len(), used["TAG"].default.as_str()), (1, "3"));
}

#[test]
fn an_invalid_project_has_no_canonical_form_unless_it_is_unchecked() {
    let unchecked = ModelOptions { is_unchecked: true, ..ModelOptions::default() };
    for (service, wanted) in [
        ("{imgae: a}", "did you mean image?"),
        ("[a]", "must be a mapping"),
        ("{image: a, environment: a, networks: a, build: [a]}", "must be a list"),
        ("{image: a, ports: [http]}", "ports[0]: must have ports"),
        ("{image: a, volumes: ['data:/data']}", "data is not defined"),
        ("{image: a, depends_on: [a]}", "has a cycle: a → a"),
        ("{image: a, env_file: none}", "there is no file none"),
    ] {
        let file = format!("services: {{a: {service}}}");
        let host = [("compose.yaml", file.as_str())];
        let refusals = canonical(&host, &ModelOptions::default()).unwrap_err();
        assert!(refusals.contains(wanted), "{service}: {refusals}");
        canonical(&host, &unchecked).unwrap();
    }
}
