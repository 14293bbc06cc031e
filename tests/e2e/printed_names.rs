//! Every name that `-o name` prints means the same thing when it is passed back, or is refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Instant,
};

use clap::Command;
use palisade_provider_emulator::{Emulator, TOKEN, hcloud::Hcloud, serve};
use serde_json::Value;
use tokio::{net::TcpListener, runtime::Runtime};

use self::Names::{Exempt, MayBeRefused, PerTenant, Unique};
use crate::support::{Dev, Out, list, text, until};

const SETUP: &str = include_str!("printed_names.txt");
/// Of a digest of zeros, by the signer in [`SETUP`].
const SIGNATURE: &str =
    "O4Fk8U9IWRQZzsNcUW61ZB1ZC4NCL1opwJF9WDCk0EI1f6FreOuXknfeyeyrXDILglb5zKCDiLk9BIZpvccQBQ==";

/// What a list prints, and the command that takes it back.
#[derive(Clone, Copy)]
enum Names {
    /// Each tenant has its own names.
    PerTenant(&'static str),
    /// No two records have the same name.
    Unique(&'static str),
    /// The command need not accept them.
    MayBeRefused(&'static str),
    /// Not passed back, for the reason in the table.
    Exempt,
}

const LISTS: &[(&str, Names)] = &[
    ("app ls", PerTenant("app show")),
    ("binding ls", PerTenant("binding show")),
    ("disk-image ls", PerTenant("disk-image show")),
    ("instance ls", PerTenant("instance show")),
    ("machine ls", PerTenant("machine show")),
    ("profile ls", PerTenant("profile show")),
    ("schedule ls", PerTenant("schedule show")),
    ("secret ls", PerTenant("secret show")),
    ("service ls", PerTenant("service show")),
    ("signer ls", PerTenant("signer show")),
    ("signin-rule ls", PerTenant("signin-rule rm --dry-run")),
    ("subscription ls", PerTenant("subscription show")),
    ("upload ls", PerTenant("upload rm --dry-run")),
    ("volume ls", PerTenant("volume show")),
    ("workload ls", PerTenant("workload show")),
    ("api-token ls", Unique("api-token rm --dry-run")),
    ("approval ls", Unique("approval show")),
    ("approval policy ls", Unique("approval policy show")),
    ("bundle ls", Unique("bundle show")),
    ("command ls", Unique("command show")),
    ("context ls", Unique("context show")),
    ("fleet ls", Unique("job show")),
    ("host-config ls", Unique("host-config show")),
    ("identity-provider ls", Unique("identity-provider show")),
    ("ingress domains", Unique("ingress revoke --force --dry-run")),
    ("job ls", Unique("job show")),
    ("join-allowlist ls", Unique("join-allowlist rm --dry-run")),
    ("join-token ls", Unique("join-token rm --dry-run")),
    ("metal ls", Unique("metal show")),
    ("node ls", Unique("node show")),
    ("offer ls", Unique("offer withdraw --dry-run")),
    ("pool ls", Unique("pool show")),
    ("principal ls", Unique("principal show")),
    ("machine pools", Unique("provider-pool show")),
    ("provider ls", Unique("provider show")),
    ("provider-pool ls", Unique("provider-pool show")),
    ("reservation ls", Unique("reservation rm --dry-run")),
    ("role ls", Unique("role show")),
    ("telemetry ls", Unique("telemetry rm --dry-run")),
    ("telemetry nodes", Unique("node show")),
    ("tenant ls", Unique("tenant show")),
    ("volume-store ls", Unique("volume-store get")),
    ("pki ls", MayBeRefused("pki show")),
    ("route certificates", MayBeRefused("route renew --dry-run")),
    ("route ls", MayBeRefused("route renew --dry-run")),
    // No command takes these kinds.
    ("audit checkpoints", Exempt),
    ("audit ls", Exempt),
    ("audit tail", Exempt),
    ("env ls", Exempt),
    ("event ls", Exempt),
    ("event tail", Exempt),
    ("network addresses", Exempt),
    ("subscription deliveries", Exempt),
    ("usage ls", Exempt),
    // These print keys that the cluster generates, and no names.
    ("machine usage", Exempt),
    ("pki revocations", Exempt),
    ("pool pending", Exempt),
    ("pool usage", Exempt),
    ("service pins", Exempt),
    ("subscription dead-letters", Exempt),
    // It needs a site, and prints the names of `metal ls`.
    ("provision ls", Exempt),
    // It needs an app, and prints the names of `instance ls`.
    ("ps", Exempt),
];

/// The commands below this one that list records.
fn lists_below(command: &Command, path: &str, found: &mut BTreeSet<String>) {
    for below in command.get_subcommands() {
        let path = format!("{path} {}", below.get_name());
        let has_filter = below.get_arguments().any(|arg| arg.get_long() == Some("filter"));
        if below.get_name() == "ls" || has_filter {
            found.insert(path.trim().to_owned());
        }
        lists_below(below, &path, found);
    }
}

#[test]
fn every_list_has_a_row() {
    let mut found = BTreeSet::new();
    lists_below(&palisade::Builder::new().command(), "", &mut found);

    let known = BTreeSet::from_iter(LISTS.iter().map(|(command, _)| (*command).to_owned()));
    let differing = Vec::from_iter(found.symmetric_difference(&known));
    assert!(differing.is_empty(), "update LISTS and printed_names.txt for {differing:?}");
}

#[test]
fn a_printed_name_never_means_a_namesake() {
    let runtime = Runtime::new().unwrap();
    let dev = cluster_with_namesakes(&serve_cloud(&runtime));

    check_every_list(&dev);
    check_other_scopes(&dev);
    check_names_that_are_used_again(&dev);
    check_names_in_a_project(&dev);
}

/// Runs a command line. The text after ` < ` becomes the file of `-f`.
#[track_caller]
fn run(dev: &Dev, line: &str) -> Out {
    let Some((command, document)) = line.split_once(" < ") else {
        return dev.palisade(&Vec::from_iter(line.split_whitespace()));
    };
    dev.home.write("input.yaml", document);
    run(dev, &format!("{command} -f input.yaml"))
}

/// Returns the address of an emulated cloud. It also stands in for the servers that need not respond.
fn serve_cloud(runtime: &Runtime) -> String {
    let project = Hcloud::new(0);
    let started = Instant::now();
    let cloud =
        Emulator::new(project, move || u64::try_from(started.elapsed().as_millis()).unwrap());

    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    runtime.spawn(serve(cloud, listener, None));
    address
}

fn cluster_with_namesakes(mock: &str) -> Dev {
    let dev = Dev::small();
    dev.dev("stop", &[]).ok();
    for entry in fs::read_dir(dev.dir()).unwrap() {
        let config = entry.unwrap().path().join("replica.toml");
        if config.exists() {
            let settings = fs::read_to_string(&config).unwrap();
            fs::write(&config, settings + "\n[webhooks]\nallow = ['127.0.0.0/8']\n").unwrap();
        }
    }
    dev.up(&[]).ok();

    dev.home.write("value", TOKEN);
    until("a key for secrets", || {
        (run(&dev, "secret set x --from-file value").code == 0).then_some(())
    });
    let setup = SETUP
        .replace("MOCK", mock)
        .replace("ZEROS", &"0".repeat(64))
        .replace("SIGNATURE", SIGNATURE);
    for line in setup.lines().filter(|line| !line.starts_with('#')) {
        run(&dev, &line.replace("SCOPE", "").replace("OWNER", "")).ok();
        if line.contains("SCOPE") || line.contains("OWNER") {
            for tenant in ["x", "y"] {
                run(&dev, &line.replace("SCOPE", "--tenant OWNER").replace("OWNER", tenant)).ok();
            }
        }
    }
    dev
}

/// A record, and what `-o name` prints for it.
struct Sample {
    name: String,
    record: Value,
}

/// The last record of each owner in a list.
fn samples(dev: &Dev, command: &str) -> Vec<Sample> {
    until(&format!("a record in `{command}`"), || {
        let records = run(dev, &format!("{command} -o json")).json();
        let records = list(&records, "");
        let names = run(dev, &format!("{command} -o name")).ok().stdout;
        // The cluster adds jobs and commands of its own meanwhile.
        if records.is_empty() || records.len() != names.lines().count() {
            return None;
        }

        let mut by_owner = BTreeMap::new();
        for (record, name) in records.iter().zip(names.lines()) {
            let sample = Sample { name: name.to_owned(), record: record.clone() };
            by_owner.insert(text(record, "/tenant").to_owned(), sample);
        }
        Some(Vec::from_iter(by_owner.into_values()))
    })
}

impl Sample {
    /// Passes the name to a command, which must refuse it or respond with the same record.
    fn pass_to(&self, dev: &Dev, command: &str) -> Out {
        let out = run(dev, &format!("{command} {} -o json", self.name));
        if out.code != 0 {
            assert!((2..=5).contains(&out.code), "not a refusal: {out:#?}");
            return out;
        }

        let found: Value = serde_json::from_str(&out.stdout).unwrap();
        for field in ["id", "name", "tenant"] {
            if let Some(listed) = self.record.get(field) {
                assert_eq!(&found[field], listed, "it means another record: {out:#?}");
            }
        }
        out
    }

    /// A command for another kind must not read the name as `TENANT/NAME`.
    fn check_other_kinds_refuse(&self, root: &mut Command) {
        let noun = if self.name.starts_with("secret/") { "workload" } else { "secret" };
        let line =
            root.try_get_matches_from_mut(["palisade", noun, "rm", self.name.as_str()]).unwrap();
        let checked = palisade_cli::qualified::check_kinds(root, &line);
        assert!(checked.is_err(), "add the kind of {} to cli/src/kinds.rs", self.name);
    }
}

/// As the cluster's administrator, without a tenant.
fn check_every_list(dev: &Dev) {
    let mut root = palisade::Builder::new().command();
    for &(command, names) in LISTS {
        let (PerTenant(back) | Unique(back) | MayBeRefused(back)) = names else { continue };
        let all = samples(dev, command);
        let mut results = Vec::new();
        for sample in &all {
            sample.check_other_kinds_refuse(&mut root);
            results.push(sample.pass_to(dev, back));
        }

        let accepted = results.iter().filter(|out| out.code == 0).count();
        match names {
            PerTenant(_) => assert_eq!(accepted, 3, "{command}: {results:#?}"),
            Unique(_) => assert!(accepted > 0, "{command}: {results:#?}"),
            MayBeRefused(_) | Exempt => {}
        }
    }
    run(dev, "workload rm app/x").ends(2).says(&["NAME@app"]);
}

/// Only the list gets `--tenant`. Both commands have the same context and credential.
fn check_other_scopes(dev: &Dev) {
    let check = |list_flags: &str, credential: &str| {
        for &(command, names) in LISTS {
            let PerTenant(back) = names else { continue };
            for sample in samples(dev, &format!("{command} {list_flags} {credential}")) {
                sample.pass_to(dev, &format!("{back} {credential}"));
            }
        }
    };
    check("--tenant x", "");
    check("", "--api-token-file own");
    run(dev, "context set-tenant y").ok();
    check("--tenant _", "");
    run(dev, "context set-tenant --unset").ok();
}

fn check_names_that_are_used_again(dev: &Dev) {
    let spec = "{name: db, update: {minHealthy: 0s}, resources: {cpumem: {cpu-request: 10m}}, \
        task: {command: [sleep, '999'], mounts: [{volume: data, path: data}]}}";
    run(dev, &format!("workload apply < {spec}")).ok();
    run(dev, "workload rm db").ok();
    let removed = run(dev, "volume rm db-1.data -o name").ok().stdout;
    run(dev, &format!("workload apply < {spec}")).ok();
    for sample in samples(dev, "volume ls --deleted") {
        assert_eq!(sample.name, removed.trim());
        sample.pass_to(dev, "volume show");
        sample.pass_to(dev, "volume rm --purge --dry-run").ok();
    }

    // Once the tenant's workload is gone, only the cluster has the name.
    run(dev, "workload apply --tenant x < {name: db, count: 0, task: {command: ['true']}}").ok();
    assert_eq!(run(dev, "workload rm db --tenant x -o name").ok().stdout, "workload/db@x\n");

    let tokens = run(dev, "api-token ls -o json").json();
    let create = format!("api-token create {} --role viewer", text(&tokens, "/1/id"));
    run(dev, &create).ends(2).says(&["ID of another API token"]);
}

/// In this directory, a bare `x` is a service of the app `x`, whose workload `x-x` has no instance.
fn check_names_in_a_project(dev: &Dev) {
    dev.home.write("palisade.yaml", "app: x\ntenant: y\n---\nname: x\ntask: {command: ['true']}\n");
    assert_eq!(run(dev, "why x -o name").ok().stdout, "workload/x-x@y\n");

    for name in ["workload/x@y", "instance/x-1@y", "app/x@y", "schedule/x@y", "node/node-1"] {
        assert_eq!(run(dev, &format!("why {name} -o name")).ok().stdout.trim(), name);
    }
    assert_eq!(run(dev, "app show app/x -o json").json()["tenant"], "");
    run(dev, "exec workload/x@_ true").ok();
    run(dev, "exec instance/x@_ true").ends(3);
    run(dev, "logs schedule/x@y").ends(3).says(&["has no log"]);
    run(dev, "logs secret/x").ends(2);
}
