//! The commands `provider`, `provider-pool` and `machine`.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, CliWait, Progress};
use palisade_provider::http::text;
use serde_json::Value;

pub(crate) fn groups() -> Vec<CliGroup> {
    vec![provider(), pool(), machine()]
}

fn checked(account: &Value) -> Progress {
    match (text(account, "/phase"), text(account, "/message")) {
        ("ready", _) => Progress::Done,
        (_, "") => Progress::Waiting("checking the credentials".to_owned()),
        (_, message) => {
            Progress::Failed(format!("the account is saved, but does not work: {message}"))
        }
    }
}

fn offer_filters() -> [CliArg; 6] {
    [
        CliArg::flag("kind", "Only vps or metal"),
        CliArg::flag("region", "Only this one of the account's regions"),
        CliArg::flag("minVcpu", "At least so many CPU threads").long("min-cpus").value_name("N"),
        CliArg::flag("minMemoryBytes", "At least so much memory, such as 8Gi")
            .long("min-memory")
            .size(),
        CliArg::flag("minGpus", "At least so many GPUs").value_name("N"),
        CliArg::flag("gpuModel", "Only with this GPU model").value_name("MODEL"),
    ]
}

fn provider() -> CliGroup {
    let name = || [CliArg::positional("name", "The account's name")];
    let wait = || CliWait::new("show", checked).started("is being checked");
    let offers = CliCommand::new("offers", "providerAccounts.offers")
        .args(name())
        .args(offer_filters())
        .rows(|record| record["offers"].as_array().cloned().unwrap_or_default())
        .columns([
            CliColumn::text("OFFER", "/id"),
            CliColumn::text("REGION", "/region"),
            CliColumn::text("CPUS", "/vcpu"),
            CliColumn::new("MEMORY", Cell::Size("/memoryBytes")),
            CliColumn::new("DISK", Cell::Size("/diskBytes")),
            CliColumn::text("HOURLY", "/pricePerHour"),
            CliColumn::text("CURRENCY", "/currency"),
            CliColumn::new("AVAILABLE", Cell::YesNo("/available")),
        ]);
    CliGroup::new("provider")
        .about("Manage accounts at Hetzner, Proxmox and other providers")
        .alias("providers")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("PROVIDER", "/spec/provider"),
            CliColumn::new("STATUS", Cell::Status("/phase", "/message")),
            CliColumn::new("ORPHANS", Cell::Count("/orphans")),
        ])
        .command(
            CliCommand::new("apply", "providerAccounts.apply")
                .args([])
                .file()
                .done("applied")
                .wait(wait()),
        )
        .command(CliCommand::new("ls", "providerAccounts.list").alias("list").args([]))
        .command(CliCommand::new("show", "providerAccounts.get").alias("get").args(name()))
        .command(offers)
        .command(
            CliCommand::new("check", "providerAccounts.check")
                .args(name())
                .done("works")
                .wait(wait()),
        )
        .command(
            CliCommand::new("rm", "providerAccounts.remove")
                .alias("remove")
                .args(name())
                .done("deleted"),
        )
}

fn pool() -> CliGroup {
    let name = || [CliArg::positional("name", "The pool's name")];
    CliGroup::new("provider-pool")
        .about("Manage pools of rented machines, and their autoscaling")
        .alias("provider-pools")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("ACCOUNT", "/spec/account"),
            CliColumn::text("MACHINES", "/machines"),
            CliColumn::text("MIN", "/spec/min"),
            CliColumn::text("MAX", "/spec/max"),
            CliColumn::text("MONTHLY", "/monthlyCost"),
            CliColumn::text("CEILING", "/spec/monthlyCeiling"),
            CliColumn::text("BLOCKED", "/blocked"),
        ])
        .command(CliCommand::new("apply", "providerPools.apply").args([]).file().done("applied"))
        .command(CliCommand::new("ls", "providerPools.list").alias("list").args([]))
        .command(CliCommand::new("show", "providerPools.get").alias("get").args(name()))
        .command(
            CliCommand::new("rm", "providerPools.remove")
                .alias("remove")
                .args(name())
                .args([CliArg::switch(
                    "force",
                    "Delete it even if work relies on it to rent nodes",
                )])
                .done("deleted"),
        )
}

fn settled(machine: &Value) -> Progress {
    let (phase, message) = (text(machine, "/phase"), text(machine, "/message"));
    match phase {
        "failed" | "lost" => Progress::Failed(message.to_owned()),
        _ if matches!(text(machine, "/reason"), "POWER_TIMEOUT" | "DRAIN_FAILED") => {
            Progress::Failed(message.to_owned())
        }
        "running" | "stopped" => Progress::Done,
        _ if message.is_empty() => Progress::Waiting(phase.to_owned()),
        _ => Progress::Waiting(format!("{phase}: {message}")),
    }
}

fn kept_server(machine: &Value) -> Option<String> {
    let is_kept = machine["adopted"] == true && !text(machine, "/providerId").is_empty();
    is_kept.then(|| {
        "the server was adopted, so it stays at its provider, and costs what it did".to_owned()
    })
}

fn flavor(machine: &Value) -> String {
    let name = if machine["adopted"] == true { "(adopted)" } else { text(machine, "/flavor") };
    name.to_owned()
}

fn adopt() -> CliCommand {
    CliCommand::new("adopt", "providerPools.adopt")
        .args([
            CliArg::positional("machine", "A name for the machine and its node"),
            CliArg::flag("name", "The provider pool").long("pool").required(),
            CliArg::flag("serverId", "The server's ID at the provider").value_name("ID").required(),
            CliArg::flag("hostKey", "Its SSH host key, as SHA256:…, if it becomes a node")
                .value_name("FINGERPRINT"),
        ])
        .done("adopted")
        .wait(CliWait::new("show", settled).started("is being adopted"))
}

/// Each flavor of a pool with its offer, and the offer's price if it is known.
fn flavors(pool: &Value) -> String {
    let items = |field: &str| pool[field].as_array().into_iter().flatten();
    let describe = |flavor: &Value| {
        let (name, id) = (text(flavor, "/name"), text(flavor, "/offer"));
        let offer = items("offers").find(|offer| offer["id"] == id).unwrap_or(&Value::Null);
        match offer["pricePerHour"].as_f64() {
            Some(price) => format!("{name} ({id}, {price} {}/h)", text(offer, "/currency")),
            None => format!("{name} ({id})"),
        }
    };
    items("flavors").map(describe).collect::<Vec<_>>().join(", ")
}

fn tenant() -> CliArg {
    CliArg::flag("tenant", "The tenant").value_name("NAME")
}

fn owned_pools() -> CliCommand {
    CliCommand::new("pools", "machines.pools").kind("provider-pool").args([tenant()]).columns([
        CliColumn::text("NAME", "/name"),
        CliColumn::text("OWNER", "/owner"),
        CliColumn::new("MACHINES", Cell::Count("/machines")),
        CliColumn::text("MAX", "/max"),
        CliColumn::new("FLAVORS", Cell::Computed(flavors)),
    ])
}

fn machine() -> CliGroup {
    let one = || [CliArg::positional("machine", "The machine's name"), tenant()];
    let change = |name, method, done| {
        let wait = CliWait::new("show", settled).started("is changing").warning(kept_server);
        CliCommand::new(name, method).args(one()).done(done).wait(wait)
    };
    let create = change("create", "machines.create", "created").args([
        CliArg::flag("pool", "The provider pool").required(),
        CliArg::flag("flavor", "One of the pool's flavors [default: the first]"),
        CliArg::flag("sshKeys", "A public key for root; repeatable")
            .long("ssh-key")
            .value_name("KEY"),
        CliArg::flag("userDataSecret", "A secret that holds cloud-init data").value_name("NAME"),
    ]);
    let usage =
        CliCommand::new("usage", "machines.usage").args([tenant()]).server_order().columns([
            CliColumn::text("MACHINE", "/machine"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("OFFER", "/offer/id"),
            CliColumn::text("STARTED", "/startedAt"),
            CliColumn::text("ENDED", "/endedAt"),
            CliColumn::text("HOURS", "/hours"),
            CliColumn::text("COST", "/cost"),
            CliColumn::text("CURRENCY", "/offer/currency"),
        ]);
    let force = |help| [CliArg::switch("force", help)];
    CliGroup::new("machine")
        .about("Rent, power and delete machines")
        .alias("machines")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("POOL", "/pool"),
            CliColumn::new("FLAVOR", Cell::Computed(flavor)),
            CliColumn::new("STATUS", Cell::Status("/phase", "/reason")),
            CliColumn::new("ADDRESSES", Cell::List("/addresses")),
            CliColumn::text("HOURLY", "/offer/pricePerHour").wide(),
            CliColumn::new("AGE", Cell::Age("/createdAt")),
            CliColumn::text("MESSAGE", "/message"),
        ])
        .command(create)
        .command(adopt())
        .command(CliCommand::new("ls", "machines.list").alias("list").args([tenant()]))
        .command(CliCommand::new("show", "machines.get").alias("get").args(one()))
        .command(change("start", "machines.start", "started"))
        .command(change("stop", "machines.stop", "stopped").args(force("Cut the power")))
        .command(
            change("rm", "machines.remove", "deleted")
                .alias("remove")
                .args(force("Do not drain its node, and delete the volumes on it")),
        )
        .command(usage)
        .command(owned_pools())
}
