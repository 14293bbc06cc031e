//! `palisade approval policy`: which operations need approval, and from how many approvers.

use std::time::Duration;

use clap::Subcommand;
use palisade_approvals::api::PolicyRecord;
use palisade_client::{BASE, Call, segment, typed::Request};
use palisade_contract::scope;
use palisade_iam::api::{CAN_I, CanI};
use palisade_values::duration;
use serde_json::{Value, json};

use crate::{
    Session,
    commands::{approval::is_held, node::print_change},
    output::{self, Column, Outcome, Table, View, computed, from_record, human},
    session::{Narrow, Read},
};

/// Flags of `approval policy`.
#[derive(Debug, clap::Args)]
pub(super) struct Policy {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List approval policies
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        read: Read,
        #[command(flatten)]
        narrow: Narrow,
    },
    /// Show a tenant's approval policy
    #[command(visible_alias = "get")]
    Show {
        /// Tenant, or _ for the cluster itself [default: the context's, or your own]
        tenant: Option<String>,
        #[command(flatten)]
        read: Read,
    },
    /// Set a tenant's approval policy; pending requests are not affected
    Set(Set),
}

#[derive(Debug, clap::Args)]
struct Set {
    /// Tenant, or _ for the cluster itself [default: the context's, or your own]
    tenant: Option<String>,
    /// Require no approvals
    #[arg(long, conflicts_with_all = ["require", "kinds", "life"])]
    off: bool,
    /// Require COUNT approvals for SIZE or more targets, such as 1=1,5=2,20=3
    #[arg(long, value_name = "SIZE=COUNT", value_delimiter = ',', value_parser = threshold)]
    require: Vec<(u32, u32)>,
    /// Apply only to this method or command kind; repeatable [default: all destructive ones]
    #[arg(long = "kind", value_name = "KIND")]
    kinds: Vec<String>,
    /// How long a pending request waits before it expires [default: 1d]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    life: Option<Duration>,
    /// Update only if the policy is at this revision (see `-o json`); 0: only if no policy is set
    #[arg(long, value_name = "REVISION")]
    if_match: Option<u64>,
    /// Do not wait for approval, if that is required
    #[arg(long)]
    no_wait: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

fn threshold(text: &str) -> Result<(u32, u32), String> {
    let wrong = || format!("{text:?} is not SIZE=COUNT, such as 5=2");
    let (size, count) = text.split_once('=').ok_or_else(wrong)?;
    Ok((size.parse().map_err(|_| wrong())?, count.parse().map_err(|_| wrong())?))
}

fn path(tenant: &str) -> String {
    format!("{BASE}/approval-policies/{}", segment(tenant))
}

/// The tenant whose policy is meant. It is part of the path, so a replica cannot fill it in.
async fn meant(session: &Session, given: Option<String>, is_local: bool) -> Outcome<String> {
    if let Some(tenant) = given {
        return Ok(tenant);
    }
    if let Some(context) = session.resolve()?.name
        && let Some(tenant) = crate::tenant::defaults(&session.context_path()?)?.remove(&context)
    {
        return Ok(tenant);
    }
    // An access check names the tenant that the caller's other commands go to.
    let check = CanI { action: "workloads.list".to_owned(), ..CanI::default() };
    let request =
        Request::new(CAN_I, &check)?.with(|call| if is_local { call.local() } else { call });
    Ok(scope::label(&session.client()?.request(request).await?.tenant).to_owned())
}

impl Policy {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            Verb::Ls { read, narrow } => {
                let call = narrow.say(read.get(format!("{BASE}/approval-policies")));
                let all = session.client()?.list(call).await?;
                output::print_list::<Policies>(session.format(), &all)
            }
            Verb::Show { tenant, read } => {
                let tenant = meant(session, tenant, read.local).await?;
                let answer = session.client()?.call(read.get(path(&tenant))).await?;
                read.tell(&answer);
                output::print_one::<Policies>(session.format(), &answer.body)
            }
            Verb::Set(set) => set.run(session).await,
        }
    }
}

impl Set {
    async fn run(self, session: &Session) -> Outcome {
        let mut input = json!({ "mode": if self.off { "off" } else { "on" }, "kinds": self.kinds });
        if !self.require.is_empty() {
            let one = |(size, required): &(u32, u32)| json!({"size": size, "required": required});
            input["thresholds"] = self.require.iter().map(one).collect();
        }
        if let Some(life) = self.life {
            input["lifeSeconds"] = json!(life.as_secs());
        }
        let tenant = meant(session, self.tenant, false).await?;
        let mut call = Call::put(path(&tenant)).json(input).dry_run(self.dry_run);
        if let Some(revision) = self.if_match {
            call = call.if_match(revision);
        }
        let answer = session.client()?.call(call).await?;
        if is_held(session, &answer, self.no_wait).await? {
            return Ok(());
        }
        print_change::<Policies>(session, &answer.body, &tenant, "set", self.dry_run)
    }
}

/// How policies are shown.
struct Policies;

impl View for Policies {
    const KIND: &'static str = "approval-policy";

    fn table(records: &[Value], wide: bool) -> Table {
        let columns = [
            Column::text("TENANT", "/id"),
            Column::text("MODE", "/mode"),
            computed("REQUIRES", |policy| from_record(policy, requires)),
            computed("KINDS", |policy| from_record(policy, kinds)),
            computed("WAITS", |policy| from_record(policy, waits)),
            Column::text("BY", "/setBy"),
        ];
        output::tabulate(records, wide, &columns)
    }
}

fn requires(policy: &PolicyRecord) -> String {
    Vec::from_iter(policy.thresholds.iter().map(|one| format!("{}={}", one.size, one.required)))
        .join(",")
}

fn kinds(policy: &PolicyRecord) -> String {
    if policy.kinds.is_empty() { "all destructive".to_owned() } else { policy.kinds.join(",") }
}

fn waits(policy: &PolicyRecord) -> String {
    human::span(i64::try_from(policy.life_seconds).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_are_a_table() {
        let policy = json!({"id": "acme", "mode": "on", "kinds": [], "lifeSeconds": 86400,
            "thresholds": [{"size": 1, "required": 1}, {"size": 5, "required": 2}],
            "setBy": "user/tess"});
        insta::assert_snapshot!(Policies::table(&[crate::samples::complete::<PolicyRecord>(policy)], false).render(), @r"
        TENANT  MODE  REQUIRES  KINDS            WAITS  BY
        acme    on    1=1,5=2   all destructive  24h    user/tess
        ");
        assert_eq!(threshold("5=2"), Ok((5, 2)));
        assert!(threshold("5").is_err());
    }
}
