//! The commands `signer`, `image`, `profile` and `provision`.

use palisade_contract::{
    Code, Error, Result,
    cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, CliWait, Progress},
};
use serde_json::Value;

pub(crate) fn groups() -> Vec<CliGroup> {
    vec![signer(), image(), profile(), provision()]
}

fn text<'a>(record: &'a Value, field: &str) -> &'a str {
    record[field].as_str().unwrap_or_default()
}

fn tenant() -> CliArg {
    CliArg::flag("tenant", "The tenant").value_name("NAME")
}

fn one(help: &'static str) -> [CliArg; 2] {
    [CliArg::positional("name", help), tenant()]
}

fn list(method: &'static str) -> CliCommand {
    CliCommand::new("ls", method).alias("list").args([tenant()])
}

/// Keeps a private key on the user's machine.
fn check_key(input: &Value) -> Result<()> {
    let parsed = palisade_site::parse_public_key(text(input, "publicKey"));
    parsed.map(drop).map_err(|why| Error::new(Code::InvalidInput, format!("--public-key: {why}")))
}

fn signer() -> CliGroup {
    let named = |command, method| CliCommand::new(command, method).args(one("The signer's name"));
    let key = CliArg::flag("publicKey", "The PEM text: --public-key=\"$(cat signer.pub)\"");
    CliGroup::new("signer")
        .about("Manage the keys that sign machine images")
        .alias("signers")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::new("REVOKED", Cell::YesNo("/revoked")),
            CliColumn::new("AGE", Cell::Age("/createdAt")),
            CliColumn::text("KEY", "/publicKey").wide(),
        ])
        .command(
            named("add", "signers.add")
                .args([key.value_name("PEM").required()])
                .check(check_key)
                .done("added"),
        )
        .command(list("signers.list"))
        .command(named("show", "signers.get").alias("get"))
        .command(named("revoke", "signers.revoke").done("revoked"))
        .command(named("rm", "signers.remove").alias("remove").done("deleted"))
}

fn image() -> CliGroup {
    let named = |command, method| CliCommand::new(command, method).args(one("The image's name"));
    let add = named("add", "images.apply").done("added").args([
        CliArg::flag("url", "Where sites download the raw or gzip-compressed disk image")
            .required(),
        CliArg::flag("sha256", "The SHA-256 of that file").value_name("HEX").required(),
        CliArg::flag("signature", "The signature of that digest").value_name("BASE64").required(),
        CliArg::flag("signer", "The signer").value_name("NAME").required(),
        CliArg::switch("shared", "Let every tenant install it"),
    ]);
    CliGroup::new("image")
        .about("Manage signed disk images for physical machines")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("SIGNER", "/spec/signer"),
            CliColumn::new("TRUSTED", Cell::YesNo("/trusted")),
            CliColumn::new("SHARED", Cell::YesNo("/spec/shared")),
            CliColumn::text("URL", "/spec/url"),
            CliColumn::text("SHA256", "/spec/sha256").wide(),
        ])
        .command(add)
        .command(list("images.list"))
        .command(named("show", "images.get").alias("get"))
        .command(named("rm", "images.remove").alias("remove").done("deleted"))
}

fn profile() -> CliGroup {
    let named = |command, method| CliCommand::new(command, method).args(one("The profile's name"));
    CliGroup::new("profile")
        .about("Manage the profiles that physical machines are installed with")
        .alias("profiles")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("IMAGE", "/spec/image"),
            CliColumn::text("DISK", "/spec/disk"),
            CliColumn::new("SHARED", Cell::YesNo("/spec/shared")),
            CliColumn::text("MODULE", "/module"),
        ])
        .command(CliCommand::new("apply", "profiles.apply").args([tenant()]).file().done("applied"))
        .command(list("profiles.list"))
        .command(named("show", "profiles.get").alias("get"))
        .command(named("rm", "profiles.remove").alias("remove").done("deleted"))
}

fn installed(workflow: &Value) -> Progress {
    match (text(workflow, "state"), text(workflow, "message").to_owned()) {
        ("running", message) => Progress::Waiting(message),
        ("done", _) => Progress::Done,
        ("cancelled", _) => Progress::Failed("the workflow was cancelled".to_owned()),
        (_, message) => Progress::Failed(message),
    }
}

fn ended(workflow: &Value) -> Progress {
    match text(workflow, "state") {
        "running" => Progress::Waiting("cancelling".to_owned()),
        _ => Progress::Done,
    }
}

fn provision() -> CliGroup {
    let named = |command, method| CliCommand::new(command, method).args(one("The machine's name"));
    let start = named("start", "workflows.start").args([
        CliArg::flag("profile", "The profile to install").value_name("NAME").required(),
        CliArg::switch("eraseDisk", "Confirm that the machine's disk is erased"),
        CliArg::switch("eraseAllDisks", "Overwrite all of the machine's disks first"),
    ]);
    let cancel = named("cancel", "workflows.cancel").done("cancelled");
    CliGroup::new("provision")
        .about("Install physical machines and join them as nodes")
        .columns([
            CliColumn::text("MACHINE", "/name"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("PROFILE", "/target/profile"),
            CliColumn::text("STATE", "/state"),
            CliColumn::text("JOB", "/job"),
            CliColumn::new("AGE", Cell::Age("/createdAt")),
            CliColumn::text("MESSAGE", "/message"),
        ])
        .command(start.done("installed").wait(CliWait::new("show", installed).started("started")))
        .command(list("workflows.list"))
        .command(named("show", "workflows.get").alias("get"))
        .command(cancel.wait(CliWait::new("show", ended).started("is being cancelled")))
}
