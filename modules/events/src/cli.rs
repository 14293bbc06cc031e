//! The subcommands of `palisade subscription` that only call one method.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup};
use serde_json::Value;

/// A command for one subscription.
fn of_one(name: &'static str, method: &'static str, about: &'static str) -> CliCommand {
    CliCommand::new(name, method).about(about).args([
        CliArg::positional("subscription", "Subscription name, or TENANT/NAME"),
        CliArg::flag("tenant", "Tenant that owns the subscription"),
    ])
}

pub(crate) fn subscription() -> CliGroup {
    let list = CliCommand::new("ls", "subscriptions.list")
        .about("List subscriptions")
        .alias("list")
        .args([CliArg::flag("tenant", "Only subscriptions of this tenant")]);
    let show = of_one("show", "subscriptions.get", "Show a subscription and its delivery status");
    let remove = CliCommand::new("rm", "subscriptions.remove")
        .about("Remove subscriptions, their queued deliveries and their dead-lettered events")
        .alias("remove")
        .args([
            CliArg::each("subscription", "Subscription names, or TENANT/NAME"),
            CliArg::flag("tenant", "Tenant that owns the subscriptions"),
        ]);
    let pause = "Pause delivery; events that occur in the meantime are sent later";
    let resume = "Resume a paused or disabled subscription, and retry queued deliveries now";
    let test = "Send a subscription.test event";
    CliGroup::new("subscription")
        .built_in()
        .alias("subscriptions")
        .alias("sub")
        .columns([
            CliColumn::text("NAME", "/name"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("STATE", "/state"),
            CliColumn::new("TO", Cell::Computed(destination)),
            CliColumn::new("TYPES", Cell::List("/types")),
            CliColumn::text("DELIVERED", "/delivered"),
            CliColumn::text("WAITING", "/waiting"),
            CliColumn::text("DEAD", "/deadLetters"),
            CliColumn::new("SUBJECTS", Cell::List("/subjects")).wide(),
            CliColumn::text("REASON", "/reason").wide(),
            CliColumn::text("LAST", "/deliveredAt").wide(),
        ])
        .command(list.at())
        .command(show.alias("get").at())
        .command(remove.done("removed"))
        .command(of_one("pause", "subscriptions.pause", pause).done("paused"))
        .command(of_one("resume", "subscriptions.resume", resume).done("resumed"))
        .command(of_one("test", "subscriptions.test", test).done("test event queued"))
        .command(deliveries())
        .command(dead_letters())
}

fn destination(subscription: &Value) -> String {
    let fields = ["/url", "/notifier/host", "/sink"].into_iter();
    let mut texts = fields.filter_map(|field| subscription.pointer(field)?.as_str());
    texts.find(|text| !text.is_empty()).unwrap_or_default().to_owned()
}

fn deliveries() -> CliCommand {
    let retry = Cell::Computed(|delivery| match delivery["retryInMs"].as_u64() {
        Some(ms) => format!("{} s", ms.div_ceil(1000)),
        None => String::new(),
    });
    of_one("deliveries", "subscriptions.deliveries", "List queued and retrying deliveries")
        .kind("delivery")
        .empty("no deliveries")
        .server_order()
        .columns([
            CliColumn::text("EVENT", "/event"),
            CliColumn::text("TYPE", "/type"),
            CliColumn::text("SUBJECT", "/subject"),
            CliColumn::text("ATTEMPTS", "/attempts"),
            CliColumn::new("RETRY IN", retry),
            CliColumn::text("ERROR", "/error"),
        ])
}

fn dead_letters() -> CliCommand {
    let number = Cell::Computed(|letter| {
        letter["id"].as_str().unwrap_or_default().rsplit('/').take(1).collect()
    });
    let about = "List dead-lettered events, which could not be delivered";
    of_one("dead-letters", "deadLetters.list", about)
        .kind("dead-letter")
        .empty("no dead-letters")
        .server_order()
        .columns([
            CliColumn::new("LETTER", number),
            CliColumn::text("REASON", "/reason"),
            CliColumn::text("TYPE", "/type"),
            CliColumn::text("SUBJECT", "/subject"),
            CliColumn::text("ATTEMPTS", "/attempts"),
            CliColumn::text("SINCE", "/deadAt"),
            CliColumn::text("ERROR", "/error"),
        ])
}
