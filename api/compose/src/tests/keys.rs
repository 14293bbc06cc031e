//! Hooks, restarts, GPUs and remote volumes.

use super::*;

fn project(file: &str, options: &Options) -> Result<App, String> {
    app_of(&["compose.yaml"], &[("compose.yaml", file), ("./html/index.html", "hello")], options)
}

/// A project with the service `a` and the volume `v`.
fn with_volume(keys: &str, volume: &str) -> Result<App, String> {
    let file = format!("services: {{a: {{image: app, {keys}}}}}\nvolumes: {{v: {{{volume}}}}}");
    project(&file, &on_network())
}

fn converted(keys: &str) -> Value {
    workload(&with_volume(keys, "").unwrap(), "a").clone()
}

#[test]
fn replicas_do_not_make_another_service_repeat() {
    let file = "services: {web: {image: app, deploy: {replicas: 2}}, seed: {image: app}}";
    let app = project(file, &on_network()).unwrap();
    assert_eq!(workload(&app, "web")["restart"]["mode"], "always");
    assert_eq!(workload(&app, "seed")["restart"]["mode"], "on-failure");

    let stack = project(&file.replace("replicas: 2", "mode: global"), &on_network()).unwrap();
    assert_eq!(workload(&stack, "seed")["restart"]["mode"], "always");
}

#[test]
fn a_service_updates_in_waves_unless_it_sets_its_own_pace() {
    let options = Options { updates_in_waves: true, ..on_network() };
    for (keys, size) in [
        ("deploy: {replicas: 6}", Some(10)),
        ("deploy: {update_config: {order: start-first}}", Some(1)),
        ("deploy: {update_config: {order: start-first, delay: 5s}}", None),
        ("deploy: {update_config: {failure_action: rollback}}", None),
        ("x-palisade: {update: {maxSurge: 1}}", None),
        ("x-palisade: {update: {minHealthy: 2s, waveSize: 3}}", Some(3)),
    ] {
        let app = project(&format!("services: {{a: {{image: app, {keys}}}}}"), &options).unwrap();
        assert_eq!(workload(&app, "a")["update"]["waveSize"].as_u64(), size, "{keys}");
    }
    assert!(converted("deploy: {replicas: 6}")["update"].is_null(), "without the option");
}

#[test]
fn restarts_are_limited_unless_the_limit_has_a_window() {
    assert_eq!(converted("restart: 'on-failure:3'")["maxRestarts"], 3);
    assert_eq!(converted("deploy: {restart_policy: {max_attempts: 2}}")["maxRestarts"], 2);
    assert!(
        converted("deploy: {restart_policy: {max_attempts: 2, window: 1m}}")["maxRestarts"]
            .is_null()
    );
}

#[test]
fn the_flags_of_a_run_reach_the_converted_service() {
    let changes = crate::RunChanges {
        service: "a".to_owned(),
        ports: vec!["9001:80".to_owned()],
        volumes: vec!["extra:/extra".to_owned()],
        ..Default::default()
    };
    let options = Options { run_changes: Some(changes), ..on_network() };
    let app = project("services: {a: {image: app, ports: ['9002:80']}}", &options).unwrap();

    let spec = workload(&app, "a");
    assert_eq!(spec["ports"], json!([{"name": "tcp-80", "containerPort": 80, "port": 9001}]));
    assert_eq!(spec["task"]["mounts"][0]["path"], "/extra");
}

#[test]
fn a_mounted_image_is_refused_with_an_alternative() {
    let refusal =
        with_volume("volumes: [{type: image, source: assets, target: /m}]", "").unwrap_err();
    assert!(refusal.contains("COPY --from"), "{refusal}");
}

#[test]
fn hooks_run_in_the_container() {
    let spec = converted(
        "post_start: [{command: warm up, user: root, environment: [A=b]}], pre_stop: [{command: [flush]}]",
    );
    let container = &spec["task"]["container"];
    assert_eq!(container["postStart"], yaml("[{command: [warm, up], user: root, env: {A: b}}]"));
    assert_eq!(container["preStop"], yaml("[{command: [flush]}]"));
    assert!(
        with_volume("pre_stop: [{user: root}]", "").unwrap_err().contains("must name a program")
    );
}

#[test]
fn a_hook_before_the_start_has_the_variables_and_mounts_of_its_service() {
    let keys = "environment: [A=a, B=b], volumes: ['v:/data', './html:/html:ro'], \
                pre_start: [{command: migrate, environment: [B=own]}]";
    let app = with_volume(keys, "").unwrap();
    let spec = workload(&app, "a");
    assert_eq!(spec["init"][0]["args"], json!(["migrate"]));
    assert_eq!(spec["init"][0]["env"], json!({"A": "a", "B": "own"}));
    assert_eq!(spec["init"][0]["mounts"], spec["task"]["mounts"]);
    assert_eq!(app.seeds[0].pointers.len(), 2);

    assert!(with_volume(&format!("{keys}, scale: 2"), "").unwrap_err().contains("per_replica"));
}

#[test]
fn each_way_to_ask_for_a_gpu_is_a_device_request() {
    for (keys, wanted) in [
        ("gpus: all", "{capabilities: [gpu]}"),
        ("gpus: [{driver: nvidia, count: 2}]", "{driver: nvidia, count: 2, capabilities: [gpu]}"),
        ("devices: [nvidia.com/gpu=all]", "{driver: cdi, ids: [nvidia.com/gpu=all]}"),
        (
            "deploy: {resources: {reservations: {devices: [{device_ids: ['0'], capabilities: [gpu]}]}}}",
            "{ids: ['0'], capabilities: [gpu]}",
        ),
    ] {
        assert_eq!(converted(keys)["task"]["container"]["deviceRequests"], json!([yaml(wanted)]));
    }
    let path = "gpus: [{driver: cdi, device_ids: [/dev/null]}]";
    assert!(with_volume(path, "").unwrap_err().contains("needs CDI names"));
}

#[test]
fn the_password_of_a_share_is_only_in_a_secret() {
    let volume = "name: media, driver_opts: {type: cifs, device: //nas/media, o: 'username=me,password=hunter,,2,vers=3'}";
    let app = with_volume("volumes: ['v:/media']", volume).unwrap();
    let wanted = json!({
        "options": {"type": "cifs", "device": "//nas/media", "o": "username=me,vers=3"},
        "secretOptions": {"password": {"secret": "myshop--v-password"}},
    });
    assert_eq!(workload(&app, "a")["task"]["mounts"][0]["remote"], wanted);
    assert_eq!(app.secrets[0].value, b"hunter,,2");
    assert!(!format!("{app:?}").contains("hunter"));
    assert!(app.document["volumes"].is_null());
}

#[test]
fn a_volume_in_memory_is_not_deployed_on_a_disk() {
    let app = with_volume("volumes: ['v:/cache']", "driver_opts: {type: tmpfs, device: tmpfs}");
    assert!(app.unwrap().unhonoured[0].message.contains("`tmpfs`"));
}

#[test]
fn a_remote_volume_is_a_share_or_belongs_to_a_plugin() {
    let mounted = |volume: &str| with_volume("volumes: ['v:/media']", volume);
    let app = mounted("driver: rclone").unwrap();
    let wanted = json!({"driver": "rclone", "name": "myshop_v"});
    assert_eq!(workload(&app, "a")["task"]["mounts"][0]["remote"], wanted);
    mounted("driver_opts: {type: nfs, device: ':/export', o: addr=192.0.2.1}").unwrap();

    for (options, why) in [
        ("type: ext4, device: /dev/null", "needs a driver, or the type"),
        ("type: nfs, device: /srv", "needs a device"),
        ("type: cifs, device: //srv, o: rbind", "uses files of the node"),
    ] {
        assert!(
            mounted(&format!("driver_opts: {{{options}}}")).unwrap_err().contains(why),
            "{options}"
        );
    }
}

#[test]
fn labels_reach_the_container_except_reserved_ones_and_password_hashes() {
    let keys = "deploy: {labels: {of-service: x}}, labels: {tier: web, traefik.enable: 'false', palisade.node: x, \
        com.docker.compose.service: x, traefik.http.middlewares.gate.basicauth.users: 'me:hash'}";
    let labels = &converted(keys)["task"]["container"]["labels"];
    assert_eq!(*labels, json!({"tier": "web", "traefik.enable": "false"}));

    let allowed = [("kept".to_owned(), "1".to_owned())].into();
    let limit = LabelLimit { allowed, reason: "of a rule" };
    let options = Options { label_limit: Some(limit), ..on_network() };
    let app = project("services: {a: {image: app, labels: [kept=1, new=2]}}", &options).unwrap();
    assert_eq!(workload(&app, "a")["task"]["container"]["labels"], json!({"kept": "1"}));
    assert!(lines(&app.notes).contains("do not reach the container, because of a rule"));
}

#[test]
fn an_owner_that_is_no_id_is_not_honoured() {
    let file = "services: {a: {image: app, configs: [{source: c, uid: www-data, gid: '33'}]}}\n\
        configs: {c: {content: text}}";
    let app = project(file, &on_network()).unwrap();
    assert_eq!(workload(&app, "a")["task"]["files"]["/c"], json!({"content": "text", "gid": 33}));
    assert!(lines(&app.unhonoured).contains("configs[0].uid: must be a numeric id"));
}

#[test]
fn a_subpath_stays_within_a_named_volume() {
    let mount = |source: &str, subpath: &str, volume: &str| {
        let entry = format!(
            "type: volume, source: '{source}', target: /m, volume: {{subpath: '{subpath}'}}"
        );
        let app = with_volume(&format!("volumes: [{{{entry}}}]"), volume)?;
        Ok::<_, String>(workload(&app, "a")["task"]["mounts"][0].clone())
    };
    let wanted = json!({"volume": "v", "shared": true, "path": "/m", "subpath": "conf/site.conf"});
    assert_eq!(mount("v", "./conf//site.conf", "").unwrap(), wanted);
    assert_eq!(mount("v", ".", "").unwrap()["subpath"], Value::Null);
    let bound = "driver_opts: {type: none, o: bind, device: /srv}";
    assert_eq!(mount("v", "site", bound).unwrap()["hostPath"], "/srv/site");

    let share = "driver_opts: {type: nfs, device: ':/export'}";
    for (source, subpath, volume, why) in [
        ("v", "a/../../b", "", "within the volume"),
        ("v", "/etc", bound, "within the volume"),
        ("", "a", "", "only with a named volume"),
        ("v", "a", share, "of a remote volume"),
    ] {
        let refusal = mount(source, subpath, volume).unwrap_err();
        assert!(refusal.contains(why), "{refusal}");
    }
}
