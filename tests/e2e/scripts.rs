//! The command line in pipes and scripts.

use std::{fs, process::Stdio};

use palisade_api::pki::Authority;
use serde_json::{Value, json};

use crate::support::{Dev, Out, Replicas, finish, list, number, procs, until};

#[track_caller]
fn run(dev: &Dev, line: &str) -> Out {
    dev.palisade(&line.split(' ').collect::<Vec<_>>())
}

fn specs(dev: &Dev, names: &[&str], script: &str) -> fs::File {
    let specs: Vec<_> = names
        .iter()
        .map(|name| json!({"name": name, "task": {"command": ["sh", "-c", script]}, "update": {"minHealthy": "0s"}}))
        .collect();
    fs::File::open(dev.home.write("specs.json", json!(specs).to_string())).unwrap()
}

#[test]
fn a_verb_does_all_its_work_and_prints_what_a_script_can_use() {
    let dev = Dev::small();
    let (reader, nobody_reads) = std::io::pipe().unwrap();
    drop(reader);
    let mut apply = dev.home.command(&["workload", "apply", "-f", "-"]);
    apply.stdin(specs(&dev, &["a", "b"], "exec sleep 999")).stdout(nobody_reads);
    assert!(apply.output().unwrap().status.success());
    assert_eq!(run(&dev, "workload ls -o name").stdout, "workload/a\nworkload/b\n");
    assert_eq!(run(&dev, "workload diff -f specs.json -o name").ok().stdout, "");

    assert_eq!(list(&run(&dev, "workload stop workload/a workload/b -o json").json(), "").len(), 2);
    assert_eq!(run(&dev, "workload restart a").stdout, "workload/a stays stopped\n");
    let partly = run(&dev, "node uncordon node/node-1 nobody -o json").ends(3);
    assert_eq!(serde_json::from_str::<Value>(&partly.stdout).unwrap()[0]["name"], "node-1");
    let both = run(&dev, "node uncordon node-1 node-2 -o yaml").ok().stdout;
    assert_eq!(serde_yaml_ng::from_str::<Value>(&both).unwrap()[1]["name"], "node-2");
    run(&dev, "history workload workload/a").ok();
    run(&dev, "instance ls --workload workload/a").ok();
    run(&dev, "approval policy show approval-policy/_").ok();
    run(&dev, "approval policy show mistyped").ends(3);

    dev.home.write("once.yaml", "name: once\ntask: {command: ['true']}\nrestart: {mode: never}\n");
    run(&dev, "workload apply -f once.yaml").ok();
    until("its end", || dev.instances().iter().any(|one| one.phase == "exited").then_some(()));
    assert_eq!(run(&dev, "workload start once").stdout, "workload/once has already finished\n");

    specs(&dev, &["c", "c"], "true");
    run(&dev, "workload apply -f specs.json")
        .ends(2)
        .says(&["specs.json (spec 2): c is already defined in specs.json (spec 1)"]);
    specs(&dev, &["c", "d"], "exec sleep 999");
    run(&dev, "tenant create acme --workloads 1").ok();
    run(&dev, "workload apply -f specs.json --tenant acme")
        .ends(8)
        .says(&["applied: c; not applied: d"]);

    run(&dev, "api-token create lost --role viewer -o name").ends(2).says(&["--out"]);
    run(&dev, "subscription rotate any -o name").ends(2).says(&["--secret-ref"]);
    finish(dev.home.command(&["auth", "whoami"]).env("PALISADE_TOKEN", ""))
        .ends(2)
        .says(&["set but empty"]);
}

#[test]
fn the_name_of_a_tenants_thing_does_not_remove_the_clusters() {
    let dev = Dev::small();
    run(&dev, "tenant create acme").ok();
    dev.home.write("value", "x");
    for (noun, make) in
        [("secret", "set x --from-file value"), ("subscription", "create x --url https://x.test/")]
    {
        run(&dev, &format!("{noun} {make}")).ok();
        run(&dev, &format!("{noun} {make} --tenant acme")).ok();
        let listed = run(&dev, &format!("{noun} ls --tenant acme -o name")).ok().stdout;
        let name = listed.trim();
        assert_eq!(run(&dev, &format!("{noun} show {name} -o json")).json()["tenant"], "acme");
        run(&dev, &format!("{noun} rm {name} --tenant other"))
            .ends(2)
            .says(&["belongs to tenant acme"]);
        assert_eq!(
            run(&dev, &format!("{noun} rm {name}")).stdout,
            format!("{noun}/acme/x removed\n")
        );
        assert_eq!(run(&dev, &format!("{noun} ls -o name")).stdout, format!("{noun}/x\n"));
    }
    dev.home.write("db.yaml", "{name: db, count: 0, task: {command: [sleep, '9']}}");
    run(&dev, "workload apply -f db.yaml --tenant acme").ok();
    run(&dev, "api-token create own --role viewer --tenant acme --out own").ok();
    for (flags, suffix) in
        [("ls", "@acme"), ("ls --tenant acme", ""), ("ls --api-token-file own", "")]
    {
        let listed = |format| run(&dev, &format!("workload {flags} -o {format}")).ok().stdout;
        assert_eq!(listed("name"), format!("workload/db{suffix}\n"));
        assert_eq!(listed("table").contains("TENANT"), !suffix.is_empty());
    }
    assert_eq!(run(&dev, "workload rm db@acme -o name").ok().stdout, "workload/db@acme\n");
    check_a_default_tenant(&dev);
}

fn check_a_default_tenant(dev: &Dev) {
    let policy = |flags| run(dev, &format!("approval policy show {flags}")).ok().stdout;
    assert_eq!(policy("-o name"), "approval-policy/_\n");
    assert_eq!(policy("-o name --api-token-file own"), "approval-policy/acme\n");
    run(dev, "workload apply -f db.yaml --tenant=").ok();
    for line in
        ["binding create x operator", "signin-rule create x --provider p --claim a=b --role viewer"]
    {
        run(dev, &format!("{line} --tenant=")).ends(2).says(&["--tenant is empty"]);
    }
    run(dev, "context set-tenant acme").ok();
    assert_eq!(policy("-o name"), "approval-policy/acme\n");
    run(dev, "workload apply -f db.yaml --tenant=").ends(2).says(&["--tenant is empty"]);
    dev.home.write("shown.yaml", run(dev, "workload show db --tenant _ -o yaml").ok().stdout);
    assert_eq!(run(dev, "workload apply -f shown.yaml -o name").ok().stdout, "workload/db@_\n");
    run(dev, "why _/db").ok();
    run(dev, "workload stop _/none").ends(3).says(&["`palisade workload ls --tenant _`"]);
    for line in ["join-token create --out join", "api-token create new --role viewer"] {
        run(dev, line).ok().says(&["using tenant acme"]);
    }
}

#[test]
fn the_name_of_what_has_ended_does_not_remove_its_successor() {
    let dev = Dev::small();
    run(&dev, "api-token create ci --role viewer").ok();
    let revoked = run(&dev, "api-token rm ci -o name").ok().stdout;
    let next = run(&dev, "api-token create ci --role viewer").ok().stdout;
    run(&dev, &format!("api-token rm {}", revoked.trim())).ok();
    finish(dev.home.command(&["auth", "whoami"]).env("PALISADE_TOKEN", next)).ok();
    assert!(run(&dev, "node rm node-2 --force -o name").ok().stdout.starts_with("node/nd_"));
}

#[test]
fn doctor_fails_until_the_backup_key_is_replaced_on_every_replica() {
    let dev = Dev::start();
    for (replica, code) in [(1, 1), (2, 1), (3, 0)] {
        fs::write(dev.dir().join(format!("replica-{replica}/pki/backup.key")), [7; 32]).unwrap();
        let said = run(&dev, "doctor").ends(code).stdout;
        assert_eq!(said.contains("backup.keys-differ"), code == 1, "{said}");
    }
}

#[test]
fn a_log_that_is_followed_says_when_its_replica_has_frozen() {
    let dev = Dev::start();
    specs(&dev, &["a"], "echo begun; exec sleep 999");
    run(&dev, "workload apply -f specs.json").ok();
    let path = dev.home.write("said", "");
    let said = || fs::File::options().append(true).open(&path).unwrap();
    let mut logs = dev.home.command(&["workload", "logs", "a", "-f", "--timeout", "3s"]);
    let mut logs = logs.stdout(said()).stderr(said()).spawn().unwrap();
    let says =
        |words| until(words, || fs::read_to_string(&path).unwrap().contains(words).then_some(()));
    says("begun");
    let replicas = ["replica-1", "replica-2", "replica-3"].map(|name| dev.pid(name).unwrap());
    replicas.into_iter().for_each(procs::freeze);
    says("was interrupted; trying another");
    assert!(!logs.wait().unwrap().success());
    replicas.into_iter().for_each(procs::kill);
}

#[test]
fn tails_go_on_with_each_record_once_when_their_replica_dies() {
    let mut cluster = Replicas::start(3);
    let tails = ["event", "audit"].map(|noun| {
        let path = cluster.home.write(noun, "");
        let mut tail = cluster.home.command(&[noun, "tail", "-o", "json"]);
        tail.stdout(fs::File::create(&path).unwrap()).stderr(Stdio::piped());
        (tail.spawn().unwrap(), path)
    });
    let is_told = |cluster: &Replicas, tenant| {
        cluster.home.palisade(&["tenant", "create", tenant]).ok();
        for (_, path) in &tails {
            until(tenant, || fs::read_to_string(path).unwrap().contains(tenant).then_some(()));
        }
    };
    // Each in turn, so that it is the tails' at least once.
    for (index, tenant) in ["tenant-a", "tenant-b", "tenant-c"].into_iter().enumerate() {
        is_told(&cluster, tenant);
        cluster.kill(index);
        cluster.spawn(index);
        cluster.ready(index);
    }
    is_told(&cluster, "tenant-d");
    for (mut tail, path) in tails {
        tail.kill().unwrap();
        let said = String::from_utf8(tail.wait_with_output().unwrap().stderr).unwrap();
        assert!(said.contains("trying another replica"), "{said}");
        let printed = fs::read_to_string(path).unwrap();
        let seq = |line| number(&serde_json::from_str(line).unwrap(), "/record/seq");
        let numbers: Vec<u64> = printed.lines().map(seq).collect();
        assert!(numbers.is_sorted_by(|one, next| one + 1 == *next), "CLI-WATCH: {numbers:?}");
    }
}

#[test]
fn a_flag_wins_over_the_environment_and_that_over_the_context() {
    let cluster = Replicas::start(1);
    let home = &cluster.home;
    let ca = cluster.dir(0).join("pki/ca.pem");
    let other = Authority::create("others", 0).unwrap();
    home.write("other.pem", other.cert_pem());
    for (variable, wrong, flag, right) in [
        ("PALISADE_ADDR", "127.0.0.1:1", "--addr", cluster.api.addrs[0].as_str()),
        ("PALISADE_CACERT", "other.pem", "--cacert", ca.to_str().unwrap()),
        ("PALISADE_CONTEXT", "nowhere", "--context", "test"),
    ] {
        let mut whoami = home.command(&["auth", "whoami", "--timeout", "5s"]);
        assert_ne!(finish(whoami.env(variable, wrong)).code, 0, "CTX-2: {variable}");
        finish(whoami.args([flag, right])).ok();
    }
}

#[test]
fn commands_take_several_files_and_names_and_a_start_time() {
    let dev = Dev::small();
    let names = |line: &str| run(&dev, &format!("-o name {line}")).ok().stdout;
    for name in ["a", "b"] {
        let task = json!({"command": ["sleep", "999"]});
        dev.home.write(
            &format!("{name}.json"),
            json!({"name": name, "task": task, "update": {"minHealthy": "0s"}}).to_string(),
        );
        let pipeline = json!({"name": name, "steps": [{"name": "one", "task": task}]});
        dev.home.write(&format!("{name}-job.json"), pipeline.to_string());
        run(&dev, &format!("subscription create {name} --url https://x.test/ --type none")).ok();
    }
    run(&dev, "workload apply -f a.json -f missing.json").ends(3).says(&["missing.json"]);
    run(&dev, "job submit -f a-job.json -f missing.json").ends(3).says(&["missing.json"]);
    assert_eq!(
        names("workload ls") + &names("job ls"),
        "",
        "nothing is sent unless all files are read"
    );
    assert_eq!(names("workload apply -f a.json -f b.json"), "workload/a\nworkload/b\n");
    run(&dev, "workload diff -f a.json -f b.json").ok();
    assert_eq!(names("workload deploy -f a.json -f b.json").lines().count(), 2);
    let jobs = names("job submit -f a-job.json -f b-job.json --no-wait").replace('\n', " ");
    let cancelled = run(&dev, &format!("job cancel {jobs}-o json")).json();
    assert_eq!([&cancelled[0]["state"], &cancelled[1]["state"]], ["cancelled"; 2]);
    let skipped = "stopped at item 2 of 3; later items were not tried";
    for group in ["workload", "subscription"] {
        run(&dev, &format!("{group} rm a missing b --dry-run")).ends(3).says(&[skipped]);
    }
    run(&dev, "pool rm missing default").ends(3).says(&["stopped at item 1 of 2"]);
    assert_eq!(names("subscription rm a b").lines().count(), 2);
    assert_eq!(names("subscription ls"), "");

    for what in ["event", "audit"] {
        let since = |time: &str| run(&dev, &format!("{what} ls --since {time} -o json"));
        let all = since("1h").json();
        let newest = list(&all, "").last().unwrap();
        let recent = since(newest["at"].as_str().unwrap()).json();
        assert!(list(&recent, "").contains(newest) && !list(&recent, "").contains(&all[0]));
        since("soon").ends(2).says(&["--since"]);
    }

    let context = names("context ls");
    run(&dev, &format!("context rm {} missing", context.trim())).ends(3);
    assert_eq!(names(&format!("context rm {}", context.trim())), context);
    assert_eq!(names("context ls"), "");
}

#[test]
fn the_verbs_of_dead_letters_reach_their_subscription() {
    let dev = Dev::small();
    run(&dev, "tenant create acme").ok();
    run(&dev, "subscription create pager --tenant acme --url https://x.test/").ok();
    assert_eq!(run(&dev, "subscription dead-letters acme/pager -o json").json(), json!([]));
    run(&dev, "subscription dead-letters pager").ends(3);
    for verb in ["replay", "drop"] {
        let all = run(&dev, &format!("subscription {verb} acme/pager --all -o json")).json();
        assert_eq!(all, json!({"handled": 0, "left": 0}));
        run(&dev, &format!("subscription {verb} acme/pager dead-letter/7"))
            .ends(2)
            .says(&["/letters/0", "is not a dead letter"]);
    }
}

#[test]
fn a_token_that_is_given_whole_is_revoked_and_never_recorded() {
    let cluster = Replicas::start(1);
    let run = |line: String| cluster.home.palisade(&line.split(' ').collect::<Vec<_>>());
    run("api-token create leaked --role viewer --out api".into()).ok();
    run("token create --out join".into()).ok();
    let [api, join] = ["api", "join"]
        .map(|file| fs::read_to_string(cluster.home.path().join(file)).unwrap().trim().to_owned());
    let mut said = run(format!("workload rm {api}")).ends(2).stderr;
    // In a body, where nothing refuses it for its look.
    said += &run(format!("pki revoke --node {join}")).ends(3).says(&["palj1.(hidden)"]).stderr;
    assert!(run(format!("token rm {join}")).ok().stdout.ends_with(" revoked\n"));
    run(format!("api-token rm {api}")).ok();
    run("auth whoami --api-token-file api".into()).ends(5);
    said += &(run("audit ls -o json".into()).ok().stdout + &cluster.log(0));
    for token in [api, join] {
        assert!(!said.contains(&token[token.len() - 43..]), "SEC-14: {said}");
    }
}
