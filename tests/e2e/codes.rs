//! Errors that an operator meets, each over REST and from the command line: status, document, exit code, and that nothing
//! has changed. `NO_SPACE` by a real disk is in `full_disk.rs`.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use palisade_contract::{Code, Error, Module, SecretRef, secrets::SecretUsers};
use serde_json::{Value, json};

use crate::support::{
    Out, Replicas, Slot,
    http::{Answer, Api, BASE},
    text, until,
};

/// A replica that has a tenant `acme` with room for one workload, which it has, a tenant `idle` that is suspended, and a
/// role `reader`.
struct World {
    cluster: Replicas,
    /// Who operates `acme`.
    operator: Api,
    /// The same one's token, as the command line takes it.
    token: String,
}

/// What provokes one code.
struct Case {
    code: &'static str,
    status: u16,
    exit: i32,
    rest: fn(&World) -> Answer,
    /// `None`: the command line never asks for that.
    cli: Option<fn(&World) -> Out>,
    /// In what it prints.
    says: &'static [&'static str],
}

/// Nobody works at it: what does not run needs no place.
const WEB: &str = "count: 1\nwanted: offline\ntask:\n  command: [/bin/true]\n";

impl World {
    fn new() -> Self {
        let cluster = Replicas::start(1);
        let admin = |args: &[&str]| cluster.home.palisade(args).ok();
        admin(&["tenant", "create", "acme", "--workloads", "1"]);
        admin(&["tenant", "create", "idle"]);
        admin(&["tenant", "suspend", "idle", "--reason", "the bill of May"]);
        admin(&["role", "create", "reader", "--action", "compute:workloads:read"]);
        let file = |name: &str| cluster.home.path().join(name).to_str().unwrap().to_owned();
        for tenant in ["acme", "idle"] {
            let create = ["api-token", "create", tenant, "--role", "operator", "--tenant", tenant];
            admin(&[&create[..], &["--out", &file(tenant)]].concat());
        }
        let token = file("acme");
        let mut operator = cluster.api.clone();
        operator.token = std::fs::read_to_string(&token).unwrap().trim().to_owned();
        let world = Self { cluster, operator, token };
        let file = world.cluster.home.write("web.yaml", format!("name: web\n{WEB}"));
        world.operator(&["workload", "apply", "-f", file.to_str().unwrap()]).ok();
        until("the key of secrets, which the cluster makes by itself", || {
            let keys = world.cluster.api.list(0, "/secret-keys");
            keys.iter().any(|key| text(key, "/state") == "current").then_some(())
        });
        world
    }

    fn admin(&self, args: &[&str]) -> Out {
        self.cluster.home.palisade(args)
    }

    fn operator(&self, args: &[&str]) -> Out {
        self.admin(&[args, &["--api-token-file", &self.token]].concat())
    }

    /// Applies a file as the operator of a tenant.
    fn apply(&self, tenant: &str, spec: &str) -> Out {
        let home = &self.cluster.home;
        let (token, file) = (home.path().join(tenant), home.write("spec.yaml", spec));
        let (token, file) = (token.to_str().unwrap(), file.to_str().unwrap());
        let args = ["workload", "apply", "--no-wait", "-f", file, "--api-token-file", token];
        self.admin(&args)
    }

    fn put(&self, api: &Api, name: &str, headers: &[(&str, &str)], body: &Value) -> Answer {
        let path = format!("{BASE}/workloads/{name}");
        let mut body = body.clone();
        if body.is_object() {
            body["name"] = json!(name);
        }
        api.send(0, "PUT", &path, headers, body.to_string().as_bytes()).unwrap()
    }

    fn of_idle(&self) -> Api {
        let token = std::fs::read_to_string(self.cluster.home.path().join("idle")).unwrap();
        Api { token: token.trim().to_owned(), ..self.operator.clone() }
    }

    /// All that could have changed, with its revisions. (When a token was used last is no change of the cluster's.)
    fn state(&self) -> Vec<Value> {
        let lists = ["workloads", "instances", "tenants", "roles", "role-bindings", "principals"];
        let more = ["join-tokens", "secrets", "secret-keys", "nodes", "commands", "approvals"];
        let more = [&more[..], &["approval-policies", "events"]].concat();
        let all = lists.iter().chain(&more);
        all.flat_map(|list| self.cluster.api.list(0, &format!("/{list}"))).collect()
    }
}

fn spec(count: i64) -> Value {
    json!({"count": count, "wanted": "offline", "task": {"command": ["/bin/true"]}})
}

fn role(actions: &[&str]) -> Vec<u8> {
    json!({ "actions": actions }).to_string().into_bytes()
}

const CASES: &[Case] = &[
    Case {
        code: "INVALID_INPUT",
        status: 400,
        exit: 2,
        rest: |world| world.put(&world.operator, "web", &[], &spec(-1)),
        cli: Some(|world| world.apply("acme", "name: web\ncount: -1\ntask:\n  command: [x]\n")),
        says: &["/count"],
    },
    Case {
        code: "UNAUTHENTICATED",
        status: 401,
        exit: 5,
        rest: |world| {
            let nobody = Api { token: "pal_nobody_knows".to_owned(), ..world.operator.clone() };
            world.put(&nobody, "web", &[], &spec(2))
        },
        cli: Some(|world| {
            let file = world.cluster.home.write("nobody", "pal_nobody_knows");
            let token = ["--api-token-file", file.to_str().unwrap()];
            world.admin(&[&["workload", "scale", "web", "2"][..], &token].concat())
        }),
        says: &["token"],
    },
    Case {
        code: "ACCESS_DENIED",
        status: 403,
        exit: 5,
        rest: |world| {
            let path = format!("{BASE}/tenants/acme");
            world.operator.send(0, "PATCH", &path, &[], br#"{"quotas": {}}"#).unwrap()
        },
        cli: Some(|world| world.operator(&["tenant", "set-quota", "acme", "--workloads", "9"])),
        says: &["compute:"],
    },
    Case {
        code: "NOT_FOUND",
        status: 404,
        exit: 3,
        rest: |world| {
            let path = format!("{BASE}/workloads/nothing/scale");
            world.operator.post(0, &path, "nothing", &json!({"count": 2})).unwrap()
        },
        cli: Some(|world| world.operator(&["workload", "scale", "nothing", "2"])),
        says: &["nothing"],
    },
    Case {
        code: "CONFLICT",
        status: 409,
        exit: 4,
        rest: |world| {
            let path = format!("{BASE}/tenants");
            world.cluster.api.post(0, &path, "again", &json!({"name": "acme"})).unwrap()
        },
        cli: Some(|world| world.admin(&["tenant", "create", "acme"])),
        says: &["acme"],
    },
    Case {
        code: "PRECONDITION_FAILED",
        status: 412,
        exit: 4,
        rest: |world| {
            let (path, body) = (format!("{BASE}/roles/reader"), role(&["compute:nodes:read"]));
            world.cluster.api.send(0, "PATCH", &path, &[("If-Match", "\"1\"")], &body).unwrap()
        },
        cli: Some(|world| {
            let action = ["--action", "compute:nodes:read", "--if-match", "1"];
            world.admin(&[&["role", "update", "reader"][..], &action].concat())
        }),
        says: &["revision"],
    },
    Case {
        code: "IDEMPOTENCY_MISMATCH",
        status: 422,
        exit: 4,
        rest: |world| {
            let key = [("Idempotency-Key", "used")];
            world.put(&world.operator, "web", &key, &spec(2))
        },
        cli: None,
        says: &[],
    },
    Case {
        code: "QUOTA_EXCEEDED",
        status: 409,
        exit: 8,
        rest: |world| world.put(&world.operator, "more", &[], &spec(1)),
        cli: Some(|world| world.apply("acme", &format!("name: more\n{WEB}"))),
        says: &["workloads: 1 used"],
    },
    Case {
        code: "INVALID_STATE",
        status: 409,
        exit: 4,
        rest: |world| world.put(&world.of_idle(), "more", &[], &spec(1)),
        cli: Some(|world| world.apply("idle", &format!("name: more\n{WEB}"))),
        says: &["the bill of May"],
    },
    Case {
        code: "TOO_LARGE",
        status: 413,
        exit: 1,
        rest: |world| world.put(&world.operator, "web", &[], &json!("x".repeat(1024 * 1024))),
        cli: Some(|world| {
            // Longer as JSON than in the file: of a file over the limit nothing is sent.
            let large = "\\x01".repeat(200_000);
            let file = format!("name: web\n{WEB}  files:\n    large: \"{large}\"\n");
            world.apply("acme", &file)
        }),
        says: &["1048576"],
    },
    Case {
        code: "UNSUPPORTED",
        status: 405,
        exit: 1,
        rest: |world| {
            let path = format!("{BASE}/workloads/web");
            world.operator.send(0, "PATCH", &path, &[], b"{}").unwrap()
        },
        cli: None,
        says: &[],
    },
    Case {
        code: "UNAVAILABLE",
        status: 503,
        exit: 6,
        rest: |world| {
            let path = format!("{BASE}/workloads?atRevision=999999999");
            world.operator.get(0, &path).unwrap()
        },
        cli: Some(|world| {
            let nobody = ["--addr", "127.0.0.1:1", "--timeout", "1s"];
            world.operator(&[&["workload", "scale", "web", "2"][..], &nobody].concat())
        }),
        says: &["127.0.0.1:1"],
    },
];

#[test]
fn each_error_has_its_status_and_its_exit_code_and_nothing_has_changed() {
    let world = World::new();
    world.put(&world.operator, "web", &[("Idempotency-Key", "used")], &spec(1)).done();
    let before = world.state();
    for case in CASES {
        let code = case.code;
        let answer = (case.rest)(&world);
        assert_eq!((answer.status, answer.code().as_str()), (case.status, code), "{answer:#?}");
        let problem = answer.json();
        assert_eq!(problem["status"], case.status, "{problem}");
        assert!(!text(&problem, "/requestId").is_empty(), "{problem}");
        if let Some(cli) = case.cli {
            let said = cli(&world).ends(case.exit).says(case.says);
            assert_eq!(said.stdout, "", "{code}: what failed prints no data");
        }
        let after = world.state();
        let other: Vec<&Value> = after.iter().filter(|record| !before.contains(record)).collect();
        assert!(after == before, "{code} changed something: {other:#?}");
    }
    for name in ["a\u{1b}[2Jb", "a\u{202e}b", "a\nb"] {
        let made =
            world.cluster.api.post(0, &format!("{BASE}/tenants"), "k", &json!({"name": name}));
        assert_eq!(made.unwrap().json()["errors"][0]["pointer"], "/name", "{name:?}");
        let said = world.admin(&["tenant", "create", name]).ends(2);
        assert!(!said.stderr.contains(['\u{1b}', '\u{202e}']), "{said:?}");
    }
    assert!(world.state() == before);
    let provoked: BTreeSet<&str> = CASES.iter().map(|case| case.code).collect();
    assert_eq!(provoked.len(), CASES.len(), "each code once");
}

#[test]
fn who_asks_too_often_is_told_when_to_come_back() {
    let mut cluster = Replicas::prepare(1, Some(Slot::take()));
    let config = cluster.dir(0).join("replica.toml");
    let limits = "\n[limits]\nwrongCredentials = { perSecond = 1, burst = 1 }\n";
    let with_limits = std::fs::read_to_string(&config).unwrap() + limits;
    std::fs::write(&config, with_limits).unwrap();
    cluster.start_all();
    let nobody = Api { token: "pal_nobody_knows".to_owned(), ..cluster.api.clone() };
    let path = format!("{BASE}/nodes");
    let answer = until("an empty bucket", || {
        Some(nobody.get(0, &path).unwrap()).filter(|answer| answer.status != 401)
    });
    assert_eq!((answer.status, answer.code().as_str()), (429, "RATE_LIMITED"), "{answer:#?}");
    assert_eq!(answer.json()["retryable"], true);
    cluster.home.palisade(&["node", "ls"]).ok();
}

#[test]
fn without_a_quorum_writes_are_refused_and_local_reads_go_on() {
    let mut cluster = Replicas::start(3);
    cluster.home.palisade(&["tenant", "create", "acme"]).ok();
    let before = cluster.api.list(0, "/tenants");
    cluster.kill(1);
    cluster.kill(2);
    let answer =
        cluster.api.post(0, &format!("{BASE}/tenants"), "k", &json!({"name": "more"})).unwrap();
    assert_eq!((answer.status, answer.code().as_str()), (503, "NO_QUORUM"), "{answer:#?}");
    cluster.home.palisade(&["-o", "json", "tenant", "create", "more"]).ends(6).says(&["NO_QUORUM"]);
    let local = cluster.api.get(0, &format!("{BASE}/tenants?consistency=local")).unwrap();
    assert_eq!(local.done()["items"], json!(before));
    cluster.spawn(1);
    cluster.ready(1);
    assert_eq!(cluster.api.list(1, "/tenants"), before);
}

/// A plugin that answers with any code when it is asked whether a secret may go, and whose self-check fails.
#[derive(Clone, Default)]
struct Refuser(Arc<Mutex<Option<Code>>>);

impl Refuser {
    fn refuses(&self) -> palisade_contract::Result<()> {
        self.0.lock().unwrap().map_or(Ok(()), |code| Err(Error::new(code, "as it was told")))
    }
}

impl Module for Refuser {
    fn name(&self) -> &'static str {
        "refuser"
    }

    fn plugin(&self) -> Option<&'static str> {
        Some("refuser")
    }

    fn secret_users(
        &self,
        _: &mut palisade_state::Tx,
        _: &str,
        _: &SecretRef,
    ) -> palisade_contract::Result<SecretUsers> {
        self.refuses().map(|()| SecretUsers::default())
    }

    fn self_check(
        &self,
        _: &palisade_contract::Context,
        _: &palisade_state::View,
    ) -> palisade_contract::Result<Vec<palisade_contract::Finding>> {
        self.refuses()?;
        panic!("a plugin's defect")
    }
}

/// The status and the exit code that `docs/reference/errors.md` has for a code.
fn documented(code: &str) -> (u16, i32) {
    let mut lines = include_str!("../../docs/reference/errors.md").lines();
    let row = lines.find(|line| line.starts_with(&format!("| `{code}` |"))).unwrap();
    let cells: Vec<&str> = row.split('|').map(str::trim).collect();
    (cells[2].parse().unwrap(), cells[3].parse().unwrap())
}

/// Also those that no input provokes: the replica runs in this process, with a plugin.
#[test]
fn every_code_that_a_module_answers_arrives_as_documented_and_changes_nothing() {
    let (cluster, refuser) = (Replicas::prepare(1, Some(Slot::take())), Refuser::default());
    let mut options = palisade::serve::ServeOptions::new(cluster.dir(0));
    options.builder = options.builder.plugin(refuser.clone());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let serving = std::thread::spawn(move || {
        let run = palisade::serve::run(options, async { drop(stopped.await) });
        tokio::runtime::Runtime::new().unwrap().block_on(run).unwrap();
    });
    let (api, path) = (&cluster.api, format!("{BASE}/secrets/db"));
    until("a secret", || {
        let made = api.send(0, "PUT", &path, &[], br#"{"value": "eA=="}"#).ok()?;
        assert_ne!(made.status, 400, "{made:?}");
        (made.status == 200).then_some(())
    });
    let doctor = |words| {
        let said = cluster.home.palisade(&["doctor"]).ends(1);
        assert!(said.stdout.contains("module.refuser") && said.stdout.contains(words), "{said:#?}");
    };
    doctor("the module panicked");
    let before = api.list(0, "/secrets");
    for &code in Code::ALL {
        *refuser.0.lock().unwrap() = Some(code);
        let (code, (status, exit)) = (code.as_str(), documented(code.as_str()));
        let answer = api.send(0, "DELETE", &path, &[], b"").unwrap();
        assert_eq!((answer.status, answer.code().as_str()), (status, code), "{answer:#?}");
        let said = cluster
            .home
            .palisade(&["-o", "json", "--timeout", "4s", "secret", "rm", "db"])
            .ends(exit);
        let problem: Value = serde_json::from_str(said.stderr.lines().last().unwrap()).unwrap();
        assert_eq!((text(&problem, "/code"), said.stdout.as_str()), (code, ""), "{problem}");
        *refuser.0.lock().unwrap() = None;
        assert_eq!(api.list(0, "/secrets"), before, "{code}");
    }
    *refuser.0.lock().unwrap() = Some(Code::InvalidState);
    doctor("as it was told");
    drop(stop);
    serving.join().unwrap();
}
