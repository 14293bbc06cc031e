//! Several files, `extends` and `include`.

use super::*;

fn loaded(names: &[&str], host: &[(&str, &str)]) -> App {
    app_of(names, host, &on_network()).unwrap()
}

#[test]
fn a_later_file_is_merged_by_the_rules_of_each_key() {
    let base = "services:
      a:
        image: a:1
        command: [one, two]
        environment: [A=1, B=1, C=1]
        labels: {gone: x, kept: x}
        ports: ['80:80']
        volumes: ['v:/data', 'v:/other']
        dns: 192.0.2.1
        cap_drop: [MKNOD]
        user: root
      gone: {image: gone}
volumes: {v: , w: }";
    let later = "services:
      a:
        image: a:2
        command: three
        environment: {B: 2, C: }
        labels: {gone: !reset null}
        ports: ['80:80', '81:81']
        volumes: [{type: volume, source: w, target: /data/}]
        dns: [192.0.2.2]
        cap_drop: !override [ALL]
        user: !reset
      gone: !reset";
    let whole = "services:
      a:
        image: a:2
        command: three
        environment: {A: 1, B: 2}
        labels: {kept: x}
        ports: ['80:80', '81:81']
        volumes: ['w:/data', 'v:/other']
        dns: [192.0.2.1, 192.0.2.2]
        cap_drop: [ALL]
volumes: {v: , w: }";
    let host = [("base", base), ("later", later), ("whole", whole)];
    assert_eq!(loaded(&["base", "later"], &host).document, loaded(&["whole"], &host).document);
}

#[test]
fn paths_and_variables_are_those_of_the_file_that_has_them() {
    let main = "include: [lib/db/compose.yaml]
services:
  a: {extends: {file: lib/base.yaml, service: middle}, environment: {B: own}, ports: !reset []}
  b: {extends: a, depends_on: [db]}
  db: {user: '7'}";
    let base = "services:
  middle: {extends: {file: ../lib/db/../root.yaml, service: root}, env_file: a.env, ports: [80]}
  unused: {}";
    let db = "services:
  db: {image: 'db:${TAG}-${KIND}', environment: [KIND], volumes: ['./data:/data'], secrets: [s]}
secrets: {s: {file: s.txt}}";
    let host = [
        ("compose.yaml", main),
        (".env", "TAG=main"),
        ("lib/base.yaml", base),
        ("lib/root.yaml", "services: {root: {build: {target: t}, environment: [B=root]}}"),
        ("./lib/Dockerfile", ""),
        ("lib/a.env", "A=file"),
        ("lib/db/compose.yaml", db),
        ("lib/db/.env", "TAG=db\nKIND=pg"),
        ("lib/db/s.txt", "secret"),
    ];
    let app = loaded(&["compose.yaml"], &host);
    assert_eq!(workload(&app, "b")["task"]["env"], json!({"A": "file", "B": "own"}));
    assert!(workload(&app, "b")["ports"].is_null());
    assert_eq!((&*app.builds[0].context, app.builds[0].services.len()), ("./lib", 2));
    let task = &workload(&app, "db")["task"];
    assert_eq!([&task["image"], &task["env"]["KIND"], &task["user"]], ["db:main-pg", "pg", "7"]);
    assert_eq!(task["mounts"][0]["volume"], "dir-lib-db-data");
    assert_eq!(app.secrets[0].value, b"secret");
}

#[test]
fn cycles_and_missing_parts_are_refused() {
    let others = [
        ("b.yaml", "include: [sub/c.yaml]"),
        ("sub/c.yaml", "include: [../a.yaml]"),
        ("e.yaml", "services: {e: {extends: {file: a.yaml, service: a}}}"),
        ("one.yaml", "services: {s: {image: one}}"),
        ("two.yaml", "services: {s: {image: two}}"),
        ("broken.yaml", "services: ["),
    ];
    for (file, wanted) in [
        ("include: [b.yaml]", "has a cycle: ./a.yaml → ./b.yaml → ./sub/c.yaml → ./a.yaml"),
        ("include: [none.yaml]", "include[0]: there is no file ./none.yaml"),
        ("include: [one.yaml, two.yaml]", "include[1]: defines services.s, as an earlier one does"),
        ("include: [broken.yaml]", "./broken.yaml:1:11: not valid YAML"),
        ("include: ['https://example.com/a.git']", "is not a local file"),
        ("include: [{path: one.yaml, env_file: no.env}]", "no.env: there is no such file"),
        ("services: {a: {extends: b}, b: {extends: a}}", "a.extends: has a cycle: a → b → a"),
        ("services: {a: {extends: {file: e.yaml, service: e}}}", "has a cycle: a → e → a"),
        ("services: {a: {extends: z}}", "a.extends: ./a.yaml has no service z"),
        ("services: {a: {extends: {file: e.yaml}}}", "a.extends: must be a service's name"),
    ] {
        let host = [&others[..], &[("a.yaml", file)]].concat();
        let refusals = app_of(&["a.yaml"], &host, &on_network()).unwrap_err();
        assert!(refusals.contains(wanted), "{file}: {refusals}");
    }
}

#[test]
fn includes_that_double_at_each_level_are_bounded() {
    let level = |n: usize| (format!("{n}"), format!("include: ['{0}', '{0}']", n + 1));
    let mut files: Vec<_> = (0..30).map(level).collect();
    files.push(("30".to_owned(), "services: {a: {image: a}}".to_owned()));
    let host: Vec<(&str, &str)> = files.iter().map(|(name, text)| (&**name, &**text)).collect();
    assert!(
        app_of(&["0"], &host, &on_network()).unwrap_err().contains("more than 500 Compose files")
    );
}

#[test]
fn the_command_line_wins() {
    let file =
        "name: ${NAME}\nservices: {a: {image: '${A}:${B}-${COMPOSE_PROJECT_NAME}', profiles: [p]}}";
    let host = [("f", file), (".env", "NAME=a_b\nB=no"), ("e", "B=b"), ("$A", "no")];
    let options = Options {
        name: Some("staging".to_owned()),
        variables: [("A".to_owned(), "a".to_owned())].into(),
        env_files: vec!["e".to_owned()],
        profiles: vec!["p".to_owned()],
        ..on_network()
    };
    let app = app_of(&["f"], &host, &options).unwrap();
    assert_eq!(
        (&*app.name, &workload(&app, "a")["task"]["image"]),
        ("staging", &json!("a:b-staging"))
    );
    let files = [("f".to_owned(), yaml(file))];
    assert_eq!(app_name(&files, &Fake(&host), &Options::default()).unwrap(), "a-b");
}

#[test]
fn an_included_project_passes_its_variables_to_its_secrets_and_configs() {
    let included = "services: {db: {image: db, secrets: [s], configs: [c]}}
secrets: {s: {environment: PASSWORD}}
configs: {c: {environment: TEXT}}";
    let host = [
        ("compose.yaml", "include: [db/compose.yaml]"),
        ("db/compose.yaml", included),
        ("db/.env", "PASSWORD=inner\nTEXT=marker"),
    ];
    let app = loaded(&["compose.yaml"], &host);
    assert_eq!(app.secrets[0].value, b"inner");
    assert!(workload(&app, "db")["task"]["files"]["/c"].to_string().contains("marker"));
}

#[test]
fn failover_is_set_for_the_app_or_for_a_service() {
    let file = "x-palisade: {failover: '${ON}'}
services: {a: {image: a, x-palisade: {failover: {size: 1GiB}}}, b: {image: b, x-palisade: {failover: false}}}";
    for (value, wanted) in [("true", json!(true)), ("false", Value::Null)] {
        let app = loaded(&["f"], &[("f", file), ("$ON", value)]);
        assert_eq!(app.document["failover"], wanted);
        assert_eq!(workload(&app, "a")["failover"], json!({"size": "1GiB"}));
        assert_eq!(workload(&app, "b")["failover"], false);
    }
}

#[test]
fn the_settings_of_the_app_can_have_variables() {
    let file = "x-palisade: {atomic: '${ATOMIC}'}\nx-other: '${'\nservices: {a: {image: a}}";
    assert_eq!(loaded(&["f"], &[("f", file), ("$ATOMIC", "true")]).document["atomic"], true);
}

#[test]
fn a_variable_without_a_value_unsets_that_of_the_image_if_the_option_is_set() {
    let host = [("f", "services: {a: {image: a, environment: [MODE, SET]}}"), ("$SET", "1")];
    for (unsets_variables, wanted) in [(true, json!(["MODE"])), (false, Value::Null)] {
        let app = app_of(&["f"], &host, &Options { unsets_variables, ..on_network() }).unwrap();
        assert_eq!(workload(&app, "a")["task"]["container"]["unsetEnv"], wanted);
    }
}

#[test]
fn naming_a_service_activates_its_profiles() {
    let file = "services:
      a: {image: a, profiles: [p], depends_on: [b]}
      b: {image: b, profiles: [p]}
      c: {image: c, profiles: [q]}";
    let options = Options { profiles_of: vec!["a".to_owned()], ..on_network() };
    let app = app_of(&["f"], &[("f", file)], &options).unwrap();
    assert_eq!(app.document["workloads"].as_array().unwrap().len(), 2);
}

#[test]
fn the_model_keeps_our_extension_without_a_warning() {
    let file =
        yaml("{x-palisade: {atomic: 'true'}, services: {a: {image: a, x-palisade: {count: '2'}}}}");
    let files = vec![("compose.yaml".to_owned(), file)];
    let found = model(files, &Fake(&[]), &Options::default(), &ModelOptions::default()).unwrap();
    assert_eq!(lines(&found.warnings), "");
}
