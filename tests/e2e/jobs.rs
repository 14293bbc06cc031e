//! Jobs from the command line, on real replicas and agents.

use std::{collections::BTreeSet, fs, process::Stdio};

use palisade_test_engine::{Image, REGISTRY};
use serde_json::{Value, json};

use crate::support::{Dev, Out, example, list, number, probe, text, until};

fn run(dev: &Dev, line: &str) -> Out {
    dev.palisade(&shlex::split(line).unwrap().iter().map(String::as_str).collect::<Vec<_>>())
}

fn with_file(dev: &Dev, command: &str, document: &Value) -> Out {
    let file = dev.home.write("document.json", document.to_string());
    run(dev, &format!("{command} -f {}", file.display()))
}

#[test]
fn tasks_updates_drains_and_schedules_on_one_cluster() {
    let dev = Dev::start();
    tasks(&dev);
    piped_task(&dev);
    task_with_a_service_and_a_volume(&dev);
    updates_in_place(&dev);
    drain_under_load(&dev);
    schedule_across_a_failover(&dev);
}

fn tasks(dev: &Dev) {
    let out =
        run(dev, "run -e WHO=you -- sh -c 'echo hello $WHO; sleep 0.3; seq 3; exit 42'").ends(42);
    assert_eq!(out.stdout, "hello you\n1\n2\n3\n");
    let mut endless =
        dev.home.command(&["run", "--", "yes"]).stdout(Stdio::piped()).spawn().unwrap();
    drop(endless.stdout.take());
    assert_eq!(until("run ends with its reader", || endless.try_wait().unwrap()).code(), Some(141));
    run(dev, "run -- no-such-program").ends(1).says(&["COMMAND_NOT_FOUND"]);
    let job =
        run(dev, &format!("-o json job run -f {}", example("pipeline.yaml").display())).json();
    let id = text(&job, "/id");
    let logs = run(dev, &format!("job logs {id}")).ok().stdout;
    let end = "==> merge <==\nnorth 42\nwest 7\nsouth 6\n";
    assert!(logs.contains("==> sum.1 <==\nsouth 6\n") && logs.ends_with(end), "{logs}");
    assert!(run(dev, &format!("job show {id}")).ok().stdout.contains("6/6"));
    run(dev, &format!("job cancel {id}")).ends(4);
    run(dev, &format!("job rerun {id}")).ends(4).says(&["succeeded, so it cannot be rerun"]);
    let slow = run(dev, "-o name run --no-wait -- sleep 100").ok().stdout;
    run(dev, &format!("job cancel {slow} task.0")).ends(3).says(&["nothing was cancelled"]);
    run(dev, &format!("job cancel {slow}")).ok();
    run(dev, &format!("job watch {slow}")).ends(1).says(&["was cancelled by"]);
}

/// More than a log keeps, with every byte value.
fn piped_task(dev: &Dev) {
    let data = (0..=255).collect::<Vec<u8>>().repeat(256 * 1024);
    let input = fs::File::open(dev.home.write("input", &data)).unwrap();
    let mut command = dev.home.command(&["run", "-i", "--", "sh", "-c", "cat; echo done >&2"]);
    let out = command.stdin(input).output().unwrap();
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success() && stderr.ends_with("done\n"), "{stderr}");
    assert!(out.stdout == data, "RUN-1: {} of {} bytes", out.stdout.len(), data.len());
}

fn task_with_a_service_and_a_volume(dev: &Dev) {
    let db = json!({
        "name": "db", "task": {"command": ["palisade", "hello"]}, "ports": [{"name": "http"}],
        "health": {"http": {"port": "http"}, "interval": "200ms"},
    });
    with_file(dev, "workload apply", &db).ok();
    let script = "curl -fsS --noproxy '*' http://$SERVICE_DB_HOST:$SERVICE_DB_PORT/ > out/$PALISADE_JOB && ls out | wc -l";
    let task =
        json!({"command": ["sh", "-c", script], "mounts": [{"volume": "out", "path": "out"}]});
    let step = json!({"name": "dump", "requires": [{"name": "db", "local": true}], "task": task});
    for dumps in ["1\n", "2\n"] {
        let job =
            with_file(dev, "-o json job run", &json!({"name": "backup", "steps": [step]})).json();
        let logs = run(dev, &format!("job logs {}", text(&job, "/id"))).ok().stdout;
        assert!(logs.ends_with(dumps), "{logs}");
    }
    run(dev, "volume rm backup.dump.out --purge").ok();
    run(dev, "instance stop db-1").ok();
    run(dev, "workload start db").ends(1).says(&["palisade instance start --workload db"]);
    run(dev, "workload rm db").ok();
}

fn updates_in_place(dev: &Dev) {
    let spec = |last_line: &str| {
        let script = format!(
            "#!/bin/sh\necho start >> data/starts\necho $(wc -l < data/starts) starts\n{last_line}\n"
        );
        let task = json!({
            "command": ["build/run"],
            "env": {"SCRIPT": script},
            "build": {"command": ["sh", "-c", "echo \"$SCRIPT\" > build/run && chmod +x build/run"]},
            "mounts": [{"volume": "data", "path": "data"}],
        });
        json!({"name": "db", "task": task, "update": {"minHealthy": "1s"}})
    };
    with_file(dev, "workload apply", &spec("exec sleep 1000")).ok();
    let before = dev.json(&["instance", "show", "db-1"]);
    with_file(dev, "workload apply", &spec("exec sleep 2000"))
        .ok()
        .says(&["db-1 was updated in place, with", "s of downtime"]);
    until("the second start is logged", || {
        run(dev, "instance logs db-1").ok().stdout.ends_with("2 starts\n").then_some(())
    });
    // On a busy machine, the report of its exit can take over a second.
    let mut broken = spec("exit 1");
    broken["update"]["minHealthy"] = "30s".into();
    with_file(dev, "workload apply", &broken).ends(1).says(&["halted", "db-1.swap"]);
    let after = dev.json(&["instance", "show", "db-1"]);
    assert_eq!((text(&after, "/id"), number(&after, "/version")), (text(&before, "/id"), 2));
    assert_eq!(text(&after, "/status/phase"), "healthy");
    run(dev, "instance stop db-1").ok().says(&["stop db-1: done"]);
    let drain = format!("node drain {} --deadline 1s", text(&after, "/nodeName"));
    run(dev, &drain).ends(1).says(&["db-1: it holds volume db-1.data"]);
    run(dev, &format!("node uncordon {}", text(&after, "/nodeName"))).ok();
    run(dev, "workload rm db").ok();
    let entries = |dir| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    until("the builds are removed", || {
        let volumes: Vec<_> =
            entries(dev.dir()).flat_map(|node| entries(node.join("volumes"))).collect();
        // The service's volume stays, and so does the example pipeline's workspace, in the trash.
        (volumes.len() == 2).then_some(())
    });
}

/// The client asks the instances that were listed as healthy a moment ago, as a load balancer does.
fn drain_under_load(dev: &Dev) {
    let mut spec: Value =
        serde_yaml_ng::from_str(&fs::read_to_string(example("hello.yaml")).unwrap()).unwrap();
    // A busy machine must neither fail a health check nor hold the client up for longer than the delay.
    spec["shutdownDelay"] = "6s".into();
    spec["health"]["timeout"] = "10s".into();
    with_file(dev, "workload apply", &spec).ok();
    let node = text(&dev.json(&["instance", "show", "hello-1"]), "/nodeName").to_owned();
    let mut drain =
        dev.home.command(&["node", "drain", &node]).stdout(Stdio::null()).spawn().unwrap();
    let status = until("the drain ends", || {
        let healthy: Vec<_> =
            dev.instances().into_iter().filter(|one| one.phase == "healthy").collect();
        assert!(healthy.len() >= 3, "{healthy:?}");
        healthy.iter().for_each(|one| probe::ask(one).unwrap());
        drain.try_wait().unwrap()
    });
    assert!(status.success());
    assert!(list(&dev.json(&["instance", "ls", "--node", &node]), "").is_empty());
}

fn schedule_across_a_failover(dev: &Dev) {
    let steps = json!([{"name": "task", "task": {"command": ["true"]}}]);
    with_file(
        dev,
        "job run",
        &json!({"name": "tick", "schedule": {"cron": "* * * * * *"}, "steps": steps}),
    )
    .ok();
    let due = || -> Vec<i64> {
        let jobs = dev.json(&["job", "ls", "--filter", "template = schedule"]);
        let at =
            |job| text(job, "/subject")["tick at ".len()..].parse::<jiff::Timestamp>().unwrap();
        list(&jobs, "").iter().map(|job| at(job).as_second()).collect()
    };
    until("the first run", || due().first().copied());
    dev.dev("kill-leader", &[]).ok();
    let now = jiff::Timestamp::now().as_second();
    until("the schedule catches up", || due().into_iter().find(|at| *at > now));
    run(dev, "schedule pause tick").ok();
    assert!(run(dev, "schedule ls").ok().stdout.contains("paused"));
    run(dev, "schedule rm tick").ok();
    let all = due();
    let distinct: BTreeSet<i64> = all.iter().copied().collect();
    assert_eq!(distinct.len(), all.len(), "{all:?}");
    assert!(distinct.iter().zip(distinct.iter().skip(1)).all(|(a, b)| b - a == 1), "{all:?}");
}

#[test]
fn containers_pull_before_they_stop_and_run_as_tasks() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let image = |tag: &str| format!("{REGISTRY}/app:{tag}");
    for tag in ["1", "2"] {
        engine.push(&image(tag), &Image::busybox().change(&format!("ENV TAG={tag}")));
    }
    let dev = Dev::with_engine(&engine.socket());
    let out =
        run(&dev, &format!("run --image {} -- sh -c 'echo tag $TAG; exit 3'", image("1"))).ends(3);
    assert_eq!(out.stdout, "tag 1\n");
    let spec = |tag: &str| {
        let command =
            ["sh", "-c", "echo $TAG >> /data/tags; cat /data/tags /build/tag; exec sleep 1000"];
        let task = json!({"image": image(tag), "command": command, "mounts": [{"volume": "data", "path": "/data"}]});
        json!({"name": "app", "task": task, "stopSignal": "SIGKILL", "update": {"minHealthy": "0s"}})
    };
    let pid = || number(&dev.json(&["instance", "show", "app-1"]), "/status/pid");
    with_file(&dev, "workload apply", &spec("1")).ok();
    let before = pid();
    with_file(&dev, "workload apply", &spec("absent"))
        .ends(1)
        .says(&["app-1.prepare", "IMAGE_NOT_FOUND"]);
    assert_eq!(pid(), before);
    with_file(&dev, "workload apply", &spec("2")).ok().says(&["app-1 was updated in place"]);
    let mut built = spec("2");
    built["task"]["build"] = json!({"command": ["sh", "-c", "echo built $TAG > /build/tag"]});
    with_file(&dev, "workload deploy", &built).ok();
    until("the build's file", || {
        run(&dev, "instance logs app-1").stdout.ends_with("1\n2\n2\nbuilt 2\n").then_some(())
    });
    run(&dev, "workload rm app").ok();
}
