//! Things are lost, and got back: each runbook of `docs/guides/recovery.md` as a drill with real processes.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
};

use crate::support::{
    Api, Out, Replicas,
    agents::Agent,
    http::BASE,
    list, number, procs,
    replicas::{token, tokens},
    text, until,
};

fn key(replicas: &Replicas, index: usize) -> String {
    replicas.dir(index).join("pki/backup.key").to_str().unwrap().to_owned()
}

/// `palisade cluster restore` with the replicas that there are.
fn restore(replicas: &Replicas, count: usize, more: &[&str]) -> Out {
    let mut args: Vec<String> =
        ["cluster", "restore", "--as", "test", "--replace-context"].map(Into::into).into();
    args.extend(more.iter().map(ToString::to_string));
    args.extend(replicas.named(count));
    replicas.home.palisade(&args)
}

fn status(replicas: &Replicas) -> serde_json::Value {
    replicas.home.palisade(&["-o", "json", "cluster", "status"]).json()
}

/// The doctor finds no error once all are there.
#[track_caller]
fn healthy(replicas: &Replicas) {
    until("a doctor without errors", || {
        (replicas.home.palisade(&["doctor"]).code == 0).then_some(())
    });
}

/// Writes until it is told to stop; answers the names that were acknowledged before `mark` rose.
fn write_on(api: &Api, stop: &AtomicBool, written: &AtomicU64) -> Vec<String> {
    let mut names = vec![];
    for number in 0.. {
        if stop.load(Ordering::SeqCst) {
            break;
        }
        let name = format!("load-{number}");
        let done = |answer: crate::support::http::Answer| answer.status < 300;
        if api.post(number % 3, &tokens(), &name, &token(&name)).is_ok_and(done) {
            names.push(name);
            written.store(names.len() as u64, Ordering::SeqCst);
        }
    }
    names
}

/// A backup under load; answers the names that it must hold.
fn backup_under_load(replicas: &Replicas, file: &str) -> Vec<String> {
    let (stop, written) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        let writer = scope.spawn(|| write_on(&replicas.api, &stop, &written));
        until("some writes", || (written.load(Ordering::SeqCst) > 20).then_some(()));
        let before = usize::try_from(written.load(Ordering::SeqCst)).unwrap();
        let out = replicas.home.palisade(&["-o", "json", "cluster", "backup", file]);
        stop.store(true, Ordering::SeqCst);
        let mut names = writer.join().unwrap();
        let info = out.json();
        assert!(
            number(&info, "/revision") > 0 && number(&info, "/tables/api_tokens") > 20,
            "{info}"
        );
        names.truncate(before);
        names
    })
}

#[test]
fn an_older_backup_is_restored_at_new_addresses_without_knowing_the_epoch() {
    let mut replicas = Replicas::start(1);
    let agent = Agent::start(&replicas);
    let pid = Agent::sleeper(&replicas);
    replicas.home.palisade(&["cluster", "backup", "a.backup"]).ok();
    let backup_key = key(&replicas, 0);
    let restore_to = |replicas: &mut Replicas, dir: &str, count: usize, more: &[&str]| {
        replicas.kill(0);
        let args = [&["a.backup", "--dir", dir, "--key", &backup_key], more].concat();
        restore(replicas, count, &args).ok();
        replicas.move_to(dir, 1);
        replicas.start_all();
    };
    restore_to(&mut replicas, "first", 1, &["--epoch", "50"]);
    Agent::comes_back(&replicas);
    replicas.home.palisade(&["workload", "scale", "sleep", "2"]).ok();

    restore_to(&mut replicas, "too-low", 1, &["--epoch", "1"]);
    until("a finding about the fence", || {
        let doctor = replicas.home.palisade(&["doctor"]);
        (doctor.code != 0 && doctor.stdout.contains("the agent is at epoch 50")).then_some(())
    });
    assert_eq!(text(&replicas.api.list(0, "/nodes")[0], "/status/phase"), "unhealthy");

    let (peer, api) = replicas.spare_ports();
    restore_to(&mut replicas, "moved", 0, &["--replica", &format!("1=127.0.0.1:{peer},{api}")]);
    assert!(replicas.home.palisade(&["doctor"]).stdout.contains("nodes.awaited"));
    drop(agent);
    let _agent = Agent::run(&replicas, "node", &["--server", &format!("127.0.0.1:{api}")]);
    Agent::comes_back(&replicas);
    replicas.home.palisade(&["workload", "scale", "sleep", "3"]).ok();
    assert!(procs::alive(pid), "its instance was not restarted");
    healthy(&replicas);
    replicas.home.palisade(&["workload", "rm", "sleep"]).ok();
}

#[test]
fn a_lost_cluster_comes_back_from_its_backup_and_its_agents_with_it() {
    let mut replicas = Replicas::start(3);
    let agent = Agent::start(&replicas);
    let pid = Agent::sleeper(&replicas);
    let written = backup_under_load(&replicas, "a.backup");
    let old = status(&replicas);
    // Written later: the restored cluster knows nothing of it, and the agent is told.
    replicas.write(0, "after-the-backup");
    replicas.home.palisade(&["workload", "scale", "sleep", "2"]).ok();
    let late: Vec<u64> = Agent::pids(&replicas.home)
        .into_iter()
        .map(|(_, pid)| pid)
        .filter(|one| *one != pid)
        .collect();
    assert_eq!(late.len(), 1);
    let before = replicas.api.clone();
    let old_names = replicas.names(0);
    (0..3).for_each(|index| replicas.kill(index));
    let backup_key = key(&replicas, 0);
    restore(&replicas, 3, &["a.backup", "--dir", "restored", "--key", &backup_key])
        .ok()
        .says(&["palisade --context test doctor", "agent run --server"])
        .says(&["api-token/bootstrap suspended", "palisade auth keep --restored"]);
    replicas.move_to("restored", 3);
    replicas.start_all();
    let new = status(&replicas);
    assert_ne!(text(&old, "/cluster"), text(&new, "/cluster"));
    assert_eq!(text(&old, "/lineage"), text(&new, "/lineage"));
    assert!(number(&new, "/epoch") > number(&old, "/epoch"));
    assert!(number(&new, "/term") > number(&old, "/term"));
    for asked in 0..3 {
        let names = replicas.names(asked);
        assert!(written.iter().all(|name| names.contains(name)), "{names:?}");
        assert!(!names.contains(&"after-the-backup".to_owned()));
        assert!(
            names.iter().all(|name| name == "restore" || old_names.contains(name)),
            "{names:?}"
        );
    }
    // The agent returns by itself, and the tokens of the old cluster once they are kept.
    Agent::comes_back(&replicas);
    let with_old_token = || before.get(0, &format!("{BASE}/nodes")).unwrap().status;
    assert_eq!(with_old_token(), 401, "RES-3");
    assert!(replicas.home.palisade(&["doctor"]).stdout.contains("credentials.suspended"));
    replicas.home.palisade(&["auth", "keep", "--restored"]).ok();
    until("the old token", || (with_old_token() == 200).then_some(()));
    until("the end of what the restored cluster knows nothing of", || {
        (!procs::alive(late[0])).then_some(())
    });
    assert!(procs::alive(pid), "what it knows of was not restarted");
    until("its report", || {
        let pids = Agent::pids(&replicas.home);
        (pids.len() == 1 && pids[0].1 == pid).then_some(())
    });
    healthy(&replicas);
    let audit = replicas.api.list(0, "/audit");
    for method in ["cluster.backup", "cluster.restore"] {
        assert!(audit.iter().any(|record| text(record, "/method") == method), "{method}");
    }
    replicas.home.palisade(&["audit", "verify"]).ok();
    replicas.home.palisade(&["workload", "rm", "sleep"]).ok();
    drop(agent);
}

#[test]
fn a_backup_that_cannot_be_used_or_written_is_refused_and_changes_nothing() {
    let replicas = Replicas::start(1);
    let home = &replicas.home;
    replicas.write(0, "one");
    home.palisade(&["cluster", "backup", "a.backup"]).ok();
    home.palisade(&["cluster", "backup", "a.backup"]).ends(4).says(&["--force"]);
    home.palisade(&["cluster", "backup", "a.backup", "--force"]).ok();
    let page = home.palisade(&["cluster", "backup", "--inspect", "a.backup"]).ok().stdout;
    assert!(page.contains("Revision") && page.contains("SHA-256"), "{page}");
    assert!(!home.path().join("a.backup.part").exists());
    assert_eq!(fs::read(home.path().join("a.backup")).unwrap()[8], 2, "the CLI asks for format 2");
    for (query, format) in [("", 2), ("?format=1", 1), ("?format=2", 2)] {
        let path = format!("{BASE}/cluster/backup{query}");
        let answer = replicas.api.send(0, "GET", &path, &[], b"").unwrap();
        let start = format!("PALBKUP1{}", char::from(format));
        assert!(answer.body.contains(&start), "{query}");
    }
    assert_eq!(
        replicas.api.get(0, &format!("{BASE}/cluster/backup?format=3")).unwrap().status,
        400
    );
    // Only a cluster-admin may have one.
    let viewer = Api { token: viewer(&replicas), ..replicas.api.clone() };
    let answer = viewer.get(0, &format!("{BASE}/cluster/backup")).unwrap();
    assert_eq!((answer.status, answer.code().as_str()), (403, "ACCESS_DENIED"));
    let audit = replicas.api.list(0, "/audit");
    let refused = |record: &&serde_json::Value| {
        text(record, "/method") == "cluster.backup" && text(record, "/outcome") == "ACCESS_DENIED"
    };
    assert!(audit.iter().any(|record| refused(&record)), "a refusal is recorded");
    let bytes = fs::read(home.path().join("a.backup")).unwrap();
    home.write("cut.backup", &bytes[..bytes.len() / 2]);
    let mut hurt = bytes.clone();
    hurt[bytes.len() / 2] ^= 1;
    home.write("hurt.backup", &hurt);
    home.write("wrong.key", [1; 32]);
    let key = key(&replicas, 0);
    for file in ["cut.backup", "hurt.backup"] {
        home.palisade(&["cluster", "backup", "--inspect", file]).ends(1).says(&[file, "at byte"]);
        restore(&replicas, 1, &[file, "--dir", "r", "--key", &key])
            .ends(1)
            .says(&[file, "at byte"]);
    }
    restore(&replicas, 1, &["a.backup", "--dir", "r", "--key", "wrong.key"])
        .ends(1)
        .says(&["wrong.key", "encrypted with backup key"]);
    restore(&replicas, 1, &["a.backup", "--dir", "r"]).ends(2).says(&["--key"]);
    restore(&replicas, 1, &["a.backup", "--dir", "r", "--fork"]).ends(2).says(&["--key"]);
    let inspect = |file: &str, key: &str| {
        home.palisade(&["-o", "json", "cluster", "backup", "--inspect", file, "--key", key])
    };
    assert_eq!(inspect("a.backup", &key).json()["authenticated"], true);
    inspect("a.backup", "wrong.key").ends(1);
    assert!(!bytes.windows(14).any(|some| some == b"cluster.backup"), "BAK-4: the audit log");
    assert!(!home.path().join("r").exists(), "nothing was created");
    restore(&replicas, 1, &["a.backup", "--dir", "cluster", "--key", &key])
        .ends(4)
        .says(&["not empty", "replica-1"]);
    replicas.write(0, "two");
}

/// A viewer's API token.
fn viewer(replicas: &Replicas) -> String {
    let out = replicas.home.path().join("viewer");
    let args =
        ["api-token", "create", "viewer", "--role", "viewer", "--out", out.to_str().unwrap()];
    replicas.home.palisade(&args).ok();
    fs::read_to_string(out).unwrap().trim().to_owned()
}

#[test]
fn a_cluster_is_restored_on_other_machines_at_other_addresses() {
    let (mut old, mut new) = (Replicas::start(1), Replicas::prepare(3, None));
    old.write(0, "before");
    old.home.palisade(&["cluster", "backup", "a.backup"]).ok();
    let (was, file) = (status(&old), old.home.path().join("a.backup"));
    old.kill(0);
    restore(&new, 3, &[file.to_str().unwrap(), "--dir", "restored", "--key", &key(&old, 0)]).ok();
    new.move_to("restored", 3);
    new.start_all();
    assert_eq!(status(&new)["lineage"], was["lineage"]);
    // By the CA and the token of before.
    new.home.palisade(&["auth", "keep", "bootstrap"]).ok();
    old.api.addrs.clone_from(&new.api.addrs);
    old.write(2, "after");
    assert!(["before", "after"].iter().all(|name| new.names(1).contains(&(*name).to_owned())));
    healthy(&new);
}

#[test]
fn a_fork_lives_beside_its_cluster_and_no_agent_listens_to_it() {
    let (living, mut fork) = (Replicas::start(1), Replicas::beside());
    let agent = Agent::start(&living);
    Agent::comes_back(&living);
    living.write(0, "before");
    living.home.palisade(&["cluster", "backup", "a.backup"]).ok();
    fork.stop(0);
    let file = living.home.path().join("a.backup");
    restore(
        &fork,
        1,
        &[file.to_str().unwrap(), "--dir", "forked", "--fork", "--key", &key(&living, 0)],
    )
    .ok();
    fork.move_to("forked", 1);
    fork.start_all();
    assert!(fork.names(0).contains(&"before".to_owned()));
    assert_ne!(text(&status(&living), "/lineage"), text(&status(&fork), "/lineage"));
    let pki = |replicas: &Replicas| fs::read(replicas.dir(0).join("pki/ca.pem")).unwrap();
    assert_ne!(pki(&living), pki(&fork), "the agent's certificate is worth nothing there");
    Agent::comes_back(&living);
    drop(agent);
}

#[test]
fn a_schedule_writes_backups_and_the_doctor_says_when_it_cannot() {
    let mut replicas = Replicas::start(1);
    replicas.write(0, "one");
    replicas.stop(0);
    let (config, directory) =
        (replicas.dir(0).join("replica.toml"), replicas.home.path().join("kept"));
    let plain = fs::read_to_string(&config).unwrap();
    let with = |directory: &Path| {
        let directory = directory.display();
        format!("{plain}\n[backup]\ndirectory = \"{directory}\"\neveryHours = 1\nkeep = 2\n")
    };
    // Below a file there is no directory.
    fs::write(&config, with(&replicas.dir(0).join("identity.json/kept"))).unwrap();
    replicas.start_all();
    until("a warning", || {
        replicas.home.palisade(&["doctor"]).stdout.contains("scheduled backup failed").then_some(())
    });
    let said = status(&replicas);
    assert!(text(&said, "/backups/failure/error").contains("identity.json"), "{said}");
    replicas.stop(0);
    // A failure is not repeated at once, so another cluster shows how it goes well.
    let mut replicas = Replicas::beside();
    replicas.write(0, "one");
    replicas.stop(0);
    let config = replicas.dir(0).join("replica.toml");
    let plain = fs::read_to_string(&config).unwrap();
    let directory = directory.display();
    let plain = format!("{plain}\n[api]\nrequireEncryptedBackups = true");
    fs::write(&config, format!("{plain}\n[backup]\ndirectory = \"{directory}\"\neveryHours = 1\n"))
        .unwrap();
    replicas.start_all();
    replicas.home.palisade(&["cluster", "backup", "encrypted.backup"]).ok();
    let unnamed = replicas.api.send(0, "GET", &format!("{BASE}/cluster/backup"), &[], b"").unwrap();
    assert!(unnamed.body.contains("PALBKUP1\u{2}"));
    let refused = replicas.api.get(0, &format!("{BASE}/cluster/backup?format=1")).unwrap();
    assert_eq!((refused.status, refused.body.contains("format=2")), (403, true));
    until("a word of the doctor", || {
        replicas
            .home
            .palisade(&["doctor"])
            .stdout
            .contains("the last successful backup is 0 h old")
            .then_some(())
    });
    let files: Vec<PathBuf> =
        fs::read_dir(directory.to_string()).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(files.len(), 1, "{files:?}");
    let said = status(&replicas);
    assert_eq!(Path::new(text(&said, "/backups/last/file")), files[0], "{said}");
    assert_eq!(said["backups"]["failure"], serde_json::Value::Null);
    assert_eq!(number(&said, "/backups/everyHours"), 1);
    replicas.home.palisade(&["cluster", "backup", "--inspect", files[0].to_str().unwrap()]).ok();
}

fn recover(replicas: &Replicas, index: usize, flags: &[&str]) -> Out {
    let dir = replicas.dir(index);
    let mut args = vec!["cluster", "recover", dir.to_str().unwrap()];
    args.extend_from_slice(flags);
    replicas.home.palisade(&args)
}

#[test]
fn the_last_of_three_goes_on_alone_and_its_agents_come_back() {
    let mut replicas = Replicas::start(3);
    let agent = Agent::start(&replicas);
    let pid = Agent::sleeper(&replicas);
    (0..30).for_each(|number| replicas.write(number % 3, &format!("before-{number}")));
    let old = status(&replicas);
    recover(&replicas, 1, &[]).ends(4).says(&["in use"]);
    replicas.kill(1);
    // The others are there: it needs no recovery, however often it is told once.
    for flags in [&[][..], &["--yes"]] {
        recover(&replicas, 1, flags).ends(4).says(&["majority", "--even-with-quorum"]);
    }
    replicas.kill(0);
    replicas.kill(2);
    let shown = recover(&replicas, 1, &[]).ends(2).says(&["nothing was changed", "--yes"]);
    assert!(
        shown.stdout.contains("unreachable") && shown.stdout.contains("are lost"),
        "{shown:#?}"
    );
    recover(&replicas, 1, &["--yes"]).ok().says(&["the only member", "backup"]);
    recover(&replicas, 1, &["--yes"]).ok().says(&["nothing to recover"]);
    replicas.spawn(1);
    replicas.ready(1);
    let new = status(&replicas);
    assert_ne!(text(&old, "/cluster"), text(&new, "/cluster"));
    assert_eq!((number(&new, "/epoch"), list(&new, "/members").len()), (1, 1));
    let names = replicas.names(1);
    assert!((0..30).all(|number| names.contains(&format!("before-{number}"))), "{names:?}");
    replicas.write(1, "alone");
    // A replica of the old life comes back and is a stranger.
    replicas.spawn(0);
    let refused = text(&new, "/cluster");
    until("a refusal in its log", || replicas.log(0).contains(refused).then_some(()));
    replicas.write(1, "still-alone");
    assert!(!replicas.names(1).is_empty());
    assert_eq!(number(&status(&replicas), "/epoch"), 1, "the context leads to the one that lives");
    replicas.kill(0);
    Agent::comes_back(&replicas);
    assert!(procs::alive(pid), "its instance was not restarted");
    // Two fresh ones join, where the lost ones were, and the one that was alone may go.
    let fresh: Vec<u64> = [0, 2].into_iter().map(|index| joins(&mut replicas, index)).collect();
    let names = until("all writes on a fresh one", || {
        let names = replicas.names(0);
        names.contains(&"still-alone".to_owned()).then_some(names)
    });
    assert!((0..30).all(|number| names.contains(&format!("before-{number}"))), "{names:?}");
    replicas.kill(1);
    replicas.write(0, "without-the-survivor");
    let members = status(&replicas);
    let voters = list(&members, "/members").iter().filter(|one| one["voter"] == true);
    let voters: Vec<u64> = voters.map(|one| number(one, "/id")).collect();
    assert_eq!(voters.len(), 3, "{members}");
    assert!(fresh.iter().all(|id| voters.contains(id)), "{members}");
    Agent::comes_back(&replicas);
    assert!(procs::alive(pid), "its instance was not restarted");
    replicas.spawn(1);
    replicas.ready(1);
    replicas.home.palisade(&["workload", "rm", "sleep"]).ok();
    drop(agent);
}

/// A fresh replica joins where one was lost, until it votes; its id.
#[track_caller]
fn joins(replicas: &mut Replicas, index: usize) -> u64 {
    let dir = replicas.dir(index);
    fs::remove_dir_all(&dir).unwrap();
    let (peer, api) = (replicas.peer_addr(index), replicas.api.addrs[index].clone());
    let advertise = format!("{peer},{}", api.rsplit_once(':').unwrap().1);
    let args = ["-o", "json", "cluster", "join", dir.to_str().unwrap(), "--advertise", &advertise];
    let id = number(&replicas.home.palisade(&args).json(), "/replica");
    replicas.spawn(index);
    let pid = replicas.pid(index);
    until("a new voter", || {
        assert!(procs::alive(pid), "it ended:\n{}", replicas.log(index));
        let out = replicas.home.palisade(&["-o", "json", "--timeout", "5s", "cluster", "status"]);
        let status = (out.code == 0).then(|| out.json())?;
        let is_it = |one: &serde_json::Value| number(one, "/id") == id && one["voter"] == true;
        list(&status, "/members").iter().any(is_it).then_some(())
    });
    replicas.ready(index);
    id
}

#[test]
fn a_recovery_in_spite_of_a_quorum_must_be_told_twice() {
    let mut replicas = Replicas::start(3);
    replicas.write(0, "before");
    replicas.kill(2);
    recover(&replicas, 2, &["--even-with-quorum"]).ends(2);
    recover(&replicas, 2, &["--even-with-quorum", "--yes"]).ok();
    // The others are as they were.
    replicas.write(0, "the-others");
}

#[test]
fn a_recovery_that_was_begun_is_not_ended_over_a_quorum_and_can_be_given_up() {
    let mut replicas = Replicas::start(3);
    replicas.write(0, "before");
    (0..3).for_each(|index| replicas.kill(index));
    let dir = replicas.dir(1);
    let marker = dir.join("recovery.json");
    // What is in the place of the new life's data ends it where it begins.
    fs::write(dir.join("data.next"), "in its way").unwrap();
    recover(&replicas, 1, &["--yes"]).ends(1).says(&["data.next"]);
    assert!(marker.exists());
    // The others come back and go on.
    for index in [0, 2] {
        replicas.spawn(index);
    }
    for index in [0, 2] {
        replicas.ready(index);
    }
    replicas.write(0, "meanwhile");
    fs::remove_file(dir.join("data.next")).unwrap();
    for flags in [&[][..], &["--yes"]] {
        recover(&replicas, 1, flags).ends(4).says(&["majority", "--abandon", "--even-with-quorum"]);
    }
    recover(&replicas, 1, &["--abandon", "--yes"]).ends(2);
    recover(&replicas, 1, &["--abandon"]).ok().says(&["again; the backup was kept"]);
    recover(&replicas, 1, &["--abandon"]).ok().says(&["nothing to abandon"]);
    assert!(!marker.exists());
    replicas.spawn(1);
    replicas.ready(1);
    until("what was written meanwhile", || {
        replicas.names(1).contains(&"meanwhile".to_owned()).then_some(())
    });
}
