//! Projects as apps.

use super::*;

const FILES: &[(&str, &str)] = &[
    ("./app/Dockerfile", ""),
    ("./data/PG_VERSION", "17"),
    ("./html/index.html", "hello"),
    ("./logo.png", "\0"),
    ("./site.conf", "text"),
    ("./password.txt", "hunter2"),
    ("$PWD", "/project"),
    ("/project/here/a", ""),
];

fn converted(file: &str, options: &Options) -> Result<App, String> {
    app_of(&["compose.yaml"], &[FILES, &[("compose.yaml", file)]].concat(), options)
}

fn one(keys: &str) -> App {
    converted(&format!("services: {{a: {{image: app, {keys}}}}}\nvolumes: {{v: }}"), &on_network())
        .unwrap()
}

const SHOP: &str = "
services:
  web:
    build: {context: app, args: [A=1, UNSET], target: run, network: host}
    image: shop
    volumes: ['uploads:/uploads']
    expose: [8000]
    depends_on: {migrate: {condition: service_completed_successfully}, My_db: {condition: service_started}}
    deploy: {replicas: 2, update_config: {order: start-first}}
    networks: [front, back]
    x-palisade: {routes: [{host: shop.example.com, stripPath: false}], priority: 7, task: {env: {N: 1}}}
  worker:
    image: shop:latest
    pull_policy: never
    restart: always
    volumes: ['uploads:/in:ro']
    environment: {URL: 'http://web:9000/'}
    networks: [back]
  migrate:
    build: {context: ./app/, args: {A: 1}, target: run, network: host}
    restart: on-failure:2
    depends_on: {My_db: {condition: service_healthy}}
    networks: [back]
  My_db:
    image: postgres
    container_name: pg
    ports: ['127.0.0.1:5432:5432']
    volumes: ['./data:/data']
    secrets: [password, token]
    networks: {back: {aliases: [db.shop]}}
  dump:
    image: postgres
    networks: [back]
    x-palisade: {schedule: {cron: '@daily'}}
networks: {front: , back: {internal: true}}
volumes: {uploads: }
secrets: {password: {file: password.txt}, token: {external: true}}
";

#[test]
fn a_project_becomes_an_app() {
    let app = converted(SHOP, &on_network()).unwrap();
    let wanted = "
        name: web
        count: 2
        priority: 7
        task:
          image: shop
          env: {N: '1'}
          container: {portVariables: false, keepImageVolumes: true, imageHealthCheck: true}
          mounts: [{volume: uploads, path: /uploads, shared: true, overlap: true, fromImage: true}]
        ports: [{name: tcp-8000, containerPort: 8000}]
        routes: [{host: shop.example.com, port: tcp-8000, stripPath: false}]
        networks: {front: {}, back: {internal: true}}
        restart: {mode: always}
        update: {maxSurge: 1, maxUnavailable: 0}";
    assert_eq!(*workload(&app, "web"), yaml(wanted));
    let after = "{migrate: {My_db: healthy}, web: {My_db: started, migrate: completed}}";
    assert_eq!(app.document["after"], yaml(after));
    assert_eq!(app.document["steps"][0]["retries"], 2);
    assert_eq!(app.document["schedules"][0]["steps"][0]["task"]["image"], "postgres");

    let db = workload(&app, "My_db");
    assert_eq!(db["networks"], yaml("back: {aliases: [db.shop, pg], internal: true}"));
    assert_eq!(db["task"]["files"]["/run/secrets/password"]["secret"], "myshop--password");
    assert_eq!(db["task"]["files"]["/run/secrets/token"]["secret"], "token");
    assert_eq!(app.secrets, [Secret { name: "myshop--password".into(), value: "hunter2".into() }]);
    assert!(!format!("{app:?}").contains("hunter2"));

    let [build] = &app.builds[..] else { panic!("{:?}", app.builds) };
    assert_eq!(build.services, ["migrate", "web", "worker"]);
    assert_eq!((&*build.context, build.target.as_deref()), ("./app", Some("run")));
    assert_eq!(
        (json!(build.args), json!(build.flags)),
        (json!({"A": "1"}), json!(["--network=host"]))
    );
    let images: Value = build.pointers.iter().map(|at| app.document.pointer(at).cloned()).collect();
    assert_eq!(images, json!(["myshop-migrate", "shop", "shop:latest"]));

    let [seed] = &app.seeds[..] else { panic!("{:?}", app.seeds) };
    assert_eq!((&*seed.path, seed.volume.as_deref()), ("./data", Some("dir-data")));
    assert_eq!(app.document.pointer(&seed.pointers[0]).unwrap()["path"], "/data");
    assert!(lines(&app.notes).contains("volume dir-data"));
}

#[test]
fn without_a_network_services_require_each_other() {
    let app = converted(SHOP, &Options::default()).unwrap();
    let wanted = "
        - {name: My_db, local: true}
        - {name: db.shop, local: true, from: My_db}
        - {name: pg, local: true, from: My_db}
        - {name: web, local: true}";
    assert_eq!(workload(&app, "web")["requires"], yaml(wanted));
    assert_eq!(app.document["steps"][0]["spec"]["requires"], yaml(wanted));
    assert_eq!(
        workload(&app, "web")["ports"][1],
        yaml("{name: tcp-9000, containerPort: 9000, private: true}")
    );
    let wanted = "
        - {name: tcp-5432, containerPort: 5432, port: 5432, address: 127.0.0.1}
        - {name: tcp-5432-2, containerPort: 5432, private: true}";
    assert_eq!(workload(&app, "My_db")["ports"], yaml(wanted));
    assert_eq!(workload(&app, "My_db")["provides"], json!(["db.shop", "pg"]));
    assert!(lines(&app.notes).contains("networks.back.internal: blocks no traffic"));
}

#[test]
fn paths_of_this_machine_become_volumes_and_copies() {
    let app = one(
        "volumes: ['./new:/new', './new:/again:ro', './html:/html:ro', './logo.png:/logo.png', './none:/none:ro', \
         './site.conf:/new/site.conf', './site.conf:/html/site.conf', '${PWD}/here:/here', '/srv:/srv', /cache]",
    );
    let mut task = workload(&app, "a")["task"].clone();
    for seed in &app.seeds {
        let at = seed.pointers[0].trim_start_matches("/workloads/0/task");
        task.pointer_mut(at).unwrap()["seed"] = json!(seed.path);
    }
    let wanted = "
        - {path: /new, volume: dir-new, shared: true}
        - {path: /again, volume: dir-new, shared: true, readOnly: true}
        - {path: /html, seed: ./html, readOnly: true}
        - {path: /here, volume: dir-here, shared: true, seed: /project/here}
        - {path: /srv, hostPath: /srv}
        - {path: /cache, volume: cache, fromImage: true}
        - {path: /logo.png, seed: ./logo.png, readOnly: true}
        - {path: /html/site.conf, seed: ./site.conf, readOnly: true}";
    assert_eq!(task["mounts"], yaml(wanted));
    assert_eq!(task["files"], json!({"/new/site.conf": "text"}));
    assert_eq!(task["container"]["tmpfs"], json!({"/none": "ro"}));
}

#[test]
fn a_file_without_ro_can_become_a_volume_for_all_that_mount_it() {
    let app = one(
        "volumes: ['./site.conf:/site.conf', './logo.png:/logo.png:ro', '/etc/localtime:/etc/localtime:ro']}, \
         b: {image: b, volumes: ['./site.conf:/other.conf:ro']}, \
         c: {image: c, volumes: ['./site.conf:/site.conf'], deploy: {mode: global}",
    );
    let [a, b, c] = ["a", "b", "c"].map(|name| workload(&app, name)["task"].clone());
    assert_eq!(a["fileVolumes"], yaml("/site.conf: {name: site-conf}"));
    assert_eq!(a["container"]["nodeTimeZone"], true);
    assert_eq!(b["fileVolumes"], yaml("/other.conf: {name: site-conf, readOnly: true}"));
    assert!(c["fileVolumes"].is_null());

    let notes = lines(&app.notes);
    assert!(
        notes.contains("services.c.volumes") && !notes.contains("services.a.volumes"),
        "{notes}"
    );
}

#[test]
fn volumes_and_networks_can_be_those_of_another_service() {
    let app = one("volumes: ['v:/v', /own]}, b: {image: b, volumes_from: ['a:ro']}, \
         c: {build: app, network_mode: 'service:b', volumes: ['./data:/data'], depends_on: [b]}, \
         d: {image: d, depends_on: [c]");
    let (a, b) = (workload(&app, "a"), workload(&app, "b"));
    assert_eq!(a["task"]["mounts"][1]["shared"], true);
    assert_eq!(b["task"]["mounts"][1]["volume"], a["task"]["mounts"][1]["volume"]);
    assert_eq!(b["task"]["mounts"][1]["readOnly"], true);
    assert_eq!(b["sidecars"][0]["name"], "c");
    assert_eq!(app.builds[0].pointers, ["/workloads/1/sidecars/0/image"]);
    assert_eq!(app.seeds[0].pointers.len(), 2);
    assert_eq!(app.document["after"], yaml("{b: {a: started}, d: {b: started}}"));
}

#[test]
fn services_that_share_a_network_keep_their_limits() {
    let app = one(
        "mem_limit: 64m, cpus: 1}, b: {image: b, network_mode: 'service:a', mem_limit: 32m, mem_reservation: 8m",
    );
    let all = yaml("{memory-limit: 96MiB, memory-request: 72MiB, cpu-request: '1'}");
    assert_eq!(workload(&app, "a")["resources"]["cpumem"], all);
    assert_eq!(
        workload(&app, "a")["sidecars"][0]["resources"]["cpumem"],
        yaml("memory-limit: 32MiB")
    );
    assert!(
        lines(&app.unhonoured)
            .contains("services.b.network_mode: the cpu limit of a is not enforced")
    );
}

#[test]
fn a_build_can_use_that_of_a_service_that_does_not_run() {
    let file = "
        services:
          web: {build: {context: app, additional_contexts: {from: 'service:base'}, tags: [extra]}}
          base: {build: {context: app, privileged: true, ulimits: {nofile: 9}}, profiles: [build]}";
    let app = converted(file, &on_network()).unwrap();
    let base = &app.builds[0].bases["from"];
    assert_eq!(base.image, "myshop-base");
    assert_eq!(base.flags, ["--allow=security.insecure", "--ulimit=nofile=9:9"]);
    assert_eq!(app.builds[0].images["web"].tags, ["extra"]);

    for (other, why) in [("service:web", "cycle"), ("service:none", "has `build`")] {
        let refusal = converted(&file.replace("service:base", other), &on_network()).unwrap_err();
        assert!(refusal.contains(why), "{refusal}");
    }
}

#[test]
fn a_build_gets_its_platform_and_its_secrets() {
    let file = "
        services:
          a: {build: {context: app, platforms: [linux/amd64, linux/arm64]}, platform: linux/arm64}
          b: {build: {context: app, secrets: [npm]}}
        secrets: {npm: {environment: NPM}}";
    let host = [FILES, &[("f", file), (".env", "DOCKER_DEFAULT_PLATFORM=linux/386\nNPM=hunter2")]]
        .concat();
    let app = app_of(&["f"], &host, &on_network()).unwrap();
    assert_eq!(app.builds[0].flags, ["--platform=linux/arm64"]);
    assert_eq!(
        app.builds[1].flags,
        ["--secret=id=npm,env=PALISADE_SECRET_NPM", "--platform=linux/386"]
    );
    assert_eq!(app.builds[1].secrets[0].value, b"hunter2");
    assert!(!format!("{app:?}").contains("hunter2"));
}

#[test]
fn a_command_that_compose_cuts_short_or_rejects_gets_a_note() {
    for (text, words, note) in [
        ("a b && c", ["a", "b"], "cut short at its first unquoted &"),
        ("a f()", ["a", "f()"], "Compose rejects"),
    ] {
        let app = one(&format!("command: '{text}'"));
        assert_eq!(workload(&app, "a")["task"]["args"], json!(words));
        assert!(lines(&app.notes).contains(note), "{text}");
    }
}

#[test]
fn replicas_share_a_published_port_through_the_ingress() {
    let app = one("ports: ['8080:80', '90'], scale: 2");
    assert_eq!(workload(&app, "a")["routes"], yaml("[{tcp: 8080, port: tcp-80}]"));
    let ports =
        "[{name: tcp-80, containerPort: 80}, {name: tcp-90, containerPort: 90, publish: true}]";
    assert_eq!(workload(&app, "a")["ports"], yaml(ports));
}

#[test]
fn traefik_labels_become_routes() {
    let routes = |labels: &[&str]| {
        let labels: Vec<String> =
            labels.iter().map(|label| format!("traefik.http.{label}")).collect();
        let app = one(&format!("labels: {}", json!(labels)));
        (workload(&app, "a")["routes"].clone(), lines(&app.notes))
    };
    let (all, _) = routes(&[
        "routers.r.rule=(Host(`a.test`) || Host(`B.test`)) && PathPrefix(`/x/`)",
        "routers.r.middlewares=strip@docker",
        "middlewares.strip.stripPrefix.prefixes=/x",
        "routers.plain.rule=Host(`a.test`, `c.test`)",
        "routers.plain.entrypoints=web",
        "routers.safe.rule=Host(`a.test`)",
        "routers.safe.tls.certresolver=le",
        "services.s.loadbalancer.server.port=81",
    ]);
    let wanted = "
        - {host: a.test, port: tcp-81}
        - {host: a.test, path: /x, stripPath: true, port: tcp-81}
        - {host: b.test, path: /x, stripPath: true, port: tcp-81}
        - {host: c.test, port: tcp-81, tls: false}";
    assert_eq!(all, yaml(wanted));
    let rule = "routers.r.rule=Host(`a.test`)";
    assert_eq!(routes(&[rule]).0, yaml("[{host: a.test, port: image}]"));
    for labels in [
        &[rule, "routers.r.middlewares=auth", "middlewares.auth.basicauth.users=x"][..],
        &[rule, "routers.r.middlewares=auth@file"],
        &[rule, "routers.r.service=api@internal"],
        &["routers.r.rule=Host(`a.test`) && !PathPrefix(`/admin`)"],
        &["routers.r.rule=Host(`a.test`) && ClientIP(`10.0.0.1`)"],
        &["routers.r.rule=PathPrefix(`/x`)"],
        // The route of the host would also serve the path that needs a password.
        &[
            rule,
            "routers.admin.rule=Host(`a.test`) && PathPrefix(`/admin`)",
            "routers.admin.middlewares=auth",
        ],
    ] {
        let (all, notes) = routes(labels);
        assert!(all.is_null() && notes.contains("gets no route"), "{labels:?}: {all} {notes}");
    }
}

#[test]
fn what_an_app_cannot_honour_is_refused() {
    for (services, wanted) in [
        ("a: {build: none}", "services.a.build: cannot read none"),
        (
            "a: {image: a, volumes: ['./a/b:/x', './a-b:/y']}",
            "becomes the volume dir-a-b, as ./a/b does",
        ),
        ("a: {image: a, network_mode: 'service:z'}", "network_mode: must name a service"),
        ("a: {image: a, x-palisade: {name: b}}", "x-palisade.name: cannot be set"),
        (
            "a: {image: a, volumes_from: [b]}, b: {image: b, volumes_from: [a]}",
            "has a cycle: a → b → a",
        ),
        (
            "a: {image: a, networks: {default: {ipv4_address: 10.0.0.9}}}, b: {image: b, dns: 10.0.0.9}",
            "ipv4_address: cannot be chosen, but b uses it",
        ),
    ] {
        let refusals = converted(&format!("services: {{{services}}}"), &on_network()).unwrap_err();
        assert!(refusals.contains(wanted), "{services}: {refusals}");
    }
}

/// Replaces each value in turn. The server checks `x-palisade`, so this checks only that nothing panics.
#[test]
fn no_value_causes_a_panic() {
    let (mut shop, mut all) = (yaml(SHOP), Vec::new());
    stringify(&mut shop);
    pointers("", &shop, &mut all);
    let junk =
        json!([null, "", "0", "é:é", [], [[]], {"": ""}, {"!reset": null}, {"!override": "x"}]);
    for pointer in &all {
        for (junk, has_network) in
            junk.as_array().unwrap().iter().zip([true, false].into_iter().cycle())
        {
            let (mut document, options) =
                (shop.clone(), Options { has_network, ..Options::default() });
            *document.pointer_mut(pointer).unwrap() = junk.clone();
            let files = vec![("a".to_owned(), shop.clone()), ("b".to_owned(), document)];
            drop(app(files, &Fake(FILES), &options));
        }
    }
}

#[test]
fn the_document_has_the_names_of_volumes_and_who_shares_a_host() {
    let file = "
services:
  a: {image: app, volumes: ['/srv/www:/w', 'db_data:/d', 'media:/m']}
  b: {image: app, volumes: ['/srv/www/img:/i:ro', '/etc/ssl:/s:ro']}
  c: {image: app, volumes: ['/etc/ssl:/s:ro']}
  d: {image: app, volumes: ['/:/host:ro'], deploy: {mode: global}}
volumes: {db_data: {name: pg}, media: {external: true}}";
    let document = converted(file, &on_network()).unwrap().document;
    assert_eq!(document["together"], json!(["a", "b"]));
    assert_eq!(
        document["volumes"],
        json!([
            {"volume": "db-data", "name": "pg", "external": false},
            {"volume": "media", "name": "media", "external": true},
        ])
    );
}

#[test]
fn an_empty_entrypoint_is_recorded() {
    let file = "name: shop\nservices: {a: {image: a, entrypoint: [], command: [x]}, b: {image: b, entrypoint: [x]}}";
    let app = app_of(&["compose.yaml"], &[("compose.yaml", file)], &on_network()).unwrap();
    assert_eq!(workload(&app, "a")["labels"], json!({"palisade.no-entrypoint": "true"}));
    assert_eq!(workload(&app, "b")["labels"], Value::Null);
}

#[test]
fn networks_and_containers_keep_the_names_that_docker_has_for_them() {
    let file = "
        services:
          a: {image: a, networks: [x, y, z, own]}
          b: {image: b, container_name: main}
          c: {image: c, container_name: beside, network_mode: 'service:b'}
        networks: {x: {external: true}, y: {name: n}, z: {external: {name: m}}, own: {name: myshop_own}}";
    let app = converted(file, &on_network()).unwrap();
    let wanted = "{x: {name: x, external: true}, y: {name: n, external: false}, z: {name: m, external: true}, own: {}}";
    assert_eq!(workload(&app, "a")["networks"], yaml(wanted));
    let wanted = "{palisade.container-name: main, palisade.container-name.c: beside}";
    assert_eq!(workload(&app, "b")["labels"], yaml(wanted));

    let notes = lines(&converted(file, &Options::default()).unwrap().notes);
    assert!(notes.contains("sharing it needs the cluster network"), "{notes}");
}

#[test]
fn each_of_our_own_keys_has_an_effect_or_a_note() {
    let file = "
        x-palisade: {backup: {schedule: '@hourly', store: far}, routes: []}
        services:
          db: {image: a, volumes: ['v:/v'], x-palisade: {backup: {store: near}}}
          cache: {image: a, volumes: [/c], x-palisade: {backup: null}}
          web: {image: a}
          dump: {image: a, x-palisade: {schedule: {cron: '@daily'}, retries: 1, timeuot: 1m}}
        volumes: {v: {x-palisade: {failover: true}}}";
    let app = converted(file, &on_network()).unwrap();
    assert_eq!(workload(&app, "db")["backup"], yaml("{schedule: '@hourly', store: near}"));
    assert!(["cache", "web"].iter().all(|name| workload(&app, name)["backup"].is_null()));
    let noted = app.notes.iter().map(|note| &note.path).filter(|path| path.contains("x-palisade"));
    assert_eq!(
        Vec::from_iter(noted),
        ["services.dump.x-palisade.timeuot", "volumes.v.x-palisade", "x-palisade.routes"]
    );
}

#[test]
fn only_the_named_services_and_their_dependencies_need_their_files() {
    for key in ["env_file: gone.env", "secrets: [key]", "configs: [gone]", "label_file: gone"] {
        let file = format!(
            "services: {{db: {{image: a}}, web: {{image: a, {key}}}, proxy: {{image: a, links: [web]}}}}\n\
             secrets: {{key: {{environment: KEY}}}}\nconfigs: {{gone: {{file: gone}}}}"
        );
        let naming = |service: &str| {
            converted(&file, &Options { profiles_of: vec![service.to_owned()], ..on_network() })
        };
        assert_eq!(Vec::from_iter(naming("db").unwrap().incomplete.keys()), ["web"], "{key}");
        assert!(naming("web").is_err() && naming("proxy").is_err(), "{key}");
        assert!(converted(&file, &on_network()).is_err(), "{key}");
    }
}

#[test]
fn a_published_port_stays_open_although_it_has_a_route() {
    let converted_with = |key: &str| {
        let file = format!(
            "services: {{web: {{image: web, {key}: ['80'], x-palisade: {{routes: [{{host: a.test}}]}}}}}}"
        );
        converted(&file, &Options::default()).unwrap()
    };
    assert_eq!(workload(&converted_with("ports"), "web")["ports"][0]["publish"], true);

    let exposed = converted_with("expose");
    assert!(workload(&exposed, "web")["ports"][0]["publish"].is_null());
    assert!(!lines(&exposed.notes).contains("will be open"));
}
