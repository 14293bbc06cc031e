//! `palisade subscription notify`: sets where problems are sent.

use std::{fs, io, time::Duration};

use clap::ArgGroup;
use palisade_client::{BASE, Call};
use palisade_values::duration;
use serde_json::{Value, json};

use super::Subscriptions;
use crate::{
    Session,
    commands::node::print_change,
    output::{Failure, Outcome},
};

#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("service").args(["slack", "discord", "ntfy", "email"])),
    group(ArgGroup::new("any").args(["slack", "discord", "ntfy", "email", "heartbeat"]).multiple(true).required(true))
)]
pub(super) struct Notify {
    /// Slack incoming webhook; - reads the URL from standard input
    #[arg(long, value_name = "URL")]
    slack: Option<String>,
    /// Discord webhook, or -
    #[arg(long, value_name = "URL")]
    discord: Option<String>,
    /// Topic of an ntfy server, or -
    #[arg(long, value_name = "URL")]
    ntfy: Option<String>,
    /// Send email to this address; repeatable
    #[arg(long, value_name = "ADDRESS", requires = "smtp")]
    email: Vec<String>,
    /// Mail server: smtp://HOST (STARTTLS, port 587) or smtps://HOST (TLS, port 465)
    #[arg(long, value_name = "URL", requires = "email", conflicts_with_all = ["slack", "discord", "ntfy"])]
    smtp: Option<String>,
    /// Sender of the emails [default: the first --email]
    #[arg(long, value_name = "ADDRESS", requires = "email")]
    from: Option<String>,
    /// User for the mail server or ntfy [default for email: the sender]
    #[arg(long, requires = "password_file")]
    user: Option<String>,
    /// File with the password, or with an access token of ntfy; - for standard input
    #[arg(long, value_name = "FILE", requires = "service")]
    password_file: Option<String>,
    /// Shortest time between two messages [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag, requires = "service")]
    interval: Option<Duration>,
    /// URL to request every minute while the cluster works, or -
    #[arg(long, value_name = "URL")]
    heartbeat: Option<String>,
    /// Subscription name [default: slack, discord, ntfy, email or heartbeat]
    #[arg(long)]
    name: Option<String>,
    /// Show what would happen without changing or sending anything
    #[arg(long)]
    dry_run: bool,
}

impl Notify {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        let done = if self.dry_run { "set" } else { "set, and its test message was delivered" };

        let inputs = self.inputs()?;
        for input in session.each(&inputs) {
            let call = Call::post(format!("{BASE}/notifications")).json(input.clone());
            let record = client.call(call.dry_run(self.dry_run)).await?.body;
            let name = input["name"].as_str().unwrap_or_default();
            print_change::<Subscriptions>(session, &record, name, done, self.dry_run)?;
        }
        Ok(())
    }

    /// The request for the service, and the one for the heartbeat.
    fn inputs(&self) -> Outcome<Vec<Value>> {
        let mut inputs = vec![];
        let mut name = self.name.as_deref();
        let services = [
            ("slack", &self.slack),
            ("discord", &self.discord),
            ("ntfy", &self.ntfy),
            ("email", &self.smtp),
        ];
        for (channel, url) in services {
            let Some(url) = url else { continue };
            let url = read_url(url)?;
            let password = self.password_file.as_deref().map(read).transpose()?;
            inputs.push(json!({
                "name": name.take().unwrap_or(channel), "channel": channel, "url": url,
                "user": self.user, "password": password, "from": self.from, "to": self.email,
                "intervalSeconds": self.interval.map(|interval| interval.as_secs()),
            }));
        }

        if let Some(url) = &self.heartbeat {
            let url = read_url(url)?;
            inputs.push(
                json!({"name": name.unwrap_or("heartbeat"), "channel": "heartbeat", "url": url}),
            );
        }
        Ok(inputs)
    }
}

fn read_url(given: &str) -> Outcome<String> {
    if given == "-" { read(given) } else { Ok(given.to_owned()) }
}

/// Reads a file, or one line of standard input for `-`.
fn read(path: &str) -> Outcome<String> {
    let (source, text) = match path {
        "-" => ("standard input", io::stdin().lines().next().unwrap_or(Ok(String::new()))),
        // The path is not shown, in case it is the password itself.
        _ => ("the file of --password-file", fs::read_to_string(path)),
    };
    let text = text.map_err(|error| Failure::usage(format!("cannot read {source}: {error}")))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(Failure::usage(format!("{source} is empty"))),
        line => Ok(line.to_owned()),
    }
}
