//! `compose logs`.

use std::time::Duration;

use jiff::Timestamp;
use palisade_client::edge;

use super::{Deployed, Invocation, parse_time};
use crate::{
    commands::app::logs::{AppLogs, Style, Window},
    output::{self, Outcome},
};

#[derive(Debug, clap::Args)]
pub struct Logs {
    /// Only these services [default: all but those with `attach: false`]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Stream new output, also of containers that start later
    #[arg(short, long)]
    follow: bool,
    /// Which of the service's containers, counted from 1 in the order of their numbers
    #[arg(long, value_name = "N")]
    index: Option<u32>,
    /// Do not colour the names
    #[arg(long)]
    no_color: bool,
    /// Do not begin lines with their container's name
    #[arg(long)]
    no_log_prefix: bool,
    /// Only lines from this time on: a duration such as 15m, a date and time, or Unix seconds
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Only lines up to this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Timestamp>,
    /// Start with this many of each container's most recent lines
    #[arg(short = 'n', long, value_name = "LINES", default_value = "all", value_parser = parse_tail, allow_negative_numbers = true)]
    tail: Tail,
    /// Print the time of each line
    #[arg(short, long)]
    timestamps: bool,
}

/// A number of lines, or all.
#[derive(Clone, Copy, Debug)]
struct Tail(Option<u32>);

fn parse_tail(text: &str) -> Result<Tail, String> {
    match text.parse::<i64>() {
        Ok(count) => Ok(Tail(u32::try_from(count).ok())),
        Err(_) if text == "all" => Ok(Tail(None)),
        Err(_) => Err("must be a whole number, or `all`".to_owned()),
    }
}

impl Logs {
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let Deployed { client, mut selection, overview } =
            Deployed::read(compose, &self.services).await?;
        if let Some(index @ 1..) = self.index {
            selection.narrow(&overview, index)?;
        }
        for (service, declared) in &selection.declared {
            if declared.attach == Some(false) {
                selection.excluded.push(service.clone());
            }
        }

        let Self { since, until, timestamps, no_color, .. } = self;
        let window = Window { since, until, tail: self.tail.0 };
        let style =
            Style { timestamps, no_color, no_prefix: self.no_log_prefix, keeps_stderr: false };
        let logs = AppLogs::new(&client, &selection, window, style);

        // From here on, a closed pipe ends the process.
        output::stream(b"")?;
        if !self.follow {
            return logs.print(&overview).await;
        }
        logs.follow(overview, Box::pin(wait_for(until))).await
    }
}

/// Without a time, it never returns.
async fn wait_for(time: Option<Timestamp>) {
    let Some(time) = time else { return std::future::pending().await };
    let left = time.duration_since(Timestamp::now());
    edge::sleep(Duration::try_from(left).unwrap_or(Duration::ZERO)).await;
}
