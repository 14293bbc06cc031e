//! `palisade cluster upgrade`: shows each replica's version and which to upgrade next. It changes nothing.

use palisade_contract::api::{ClusterMember, ClusterStatus};
use palisade_contract::doctor::links::ReplicaHealth;
use palisade_values::release::{PRESENT, is_older};
use semver::Version;
use serde_json::{Value, json};

use super::{
    view::{described, of_leader},
    window,
};
use crate::{
    Session,
    output::{self, Exit, Failure, Format, Outcome, Table},
};

/// The maximum lag, in log entries, at which it is safe to stop another replica.
const LAG_MAX: u64 = 1_000;

/// Flags of `cluster upgrade`.
#[derive(Debug, clap::Args)]
pub struct Upgrade {
    /// Release to upgrade to [default: the newest among the replicas and this program]
    #[arg(long, value_name = "VERSION", value_parser = release)]
    to: Option<String>,
}

/// Parses the version given with `--to`.
fn release(text: &str) -> Result<String, String> {
    let version = Version::parse(text)
        .map_err(|_| format!("not a release version: use MAJOR.MINOR.PATCH, such as {PRESENT}"))?;
    if !version.build.is_empty() {
        return Err(
            "builds of the same release are not distinguished: omit the `+` and what follows"
                .to_owned(),
        );
    }
    Ok(text.to_owned())
}

/// Whether two versions are equal, ignoring build metadata.
fn is_same(one: &str, other: &str) -> bool {
    !is_older(one, other) && !is_older(other, one)
}

/// The replica to upgrade to `target` next, by the leader's status. `None` if all run that release.
///
/// # Errors
/// It is not safe to stop a replica now.
pub fn next_replica(status: &ClusterStatus, target: &str) -> Outcome<Option<u64>> {
    let plan = plan(status, target, Some(target));
    plan.require_safe()?;
    Ok(plan.order.first().copied())
}

/// The upgrade state of one replica.
#[derive(Debug, PartialEq, Eq)]
struct Step {
    id: u64,
    role: &'static str,
    version: Option<String>,
    is_done: bool,
    /// A problem with this replica that makes it unsafe to stop another.
    trouble: Option<String>,
}

/// The order of a rolling upgrade, and whether it is safe to continue.
#[derive(Debug, PartialEq, Eq)]
struct UpgradePlan {
    target: String,
    steps: Vec<Step>,
    /// The replicas not yet at the target version, in upgrade order: the leader is last.
    order: Vec<u64>,
    next_leads: bool,
    /// Whether the others are a majority without the next one.
    goes_on: bool,
    reasons: Vec<String>,
}

fn trouble(member: &ClusterMember) -> Option<String> {
    let id = member.id;
    match (member.last_ack_ms, &member.phase, member.lag) {
        (None, ..) => Some(format!("replica {id} has not responded to the leader")),
        (Some(silent), ..) if member.health() == ReplicaHealth::Unreachable => Some(format!(
            "replica {id} is unreachable: it has not responded for {} s",
            silent / 1000
        )),
        (_, Some(phase), _) => Some(format!("replica {id} is still joining ({phase})")),
        (.., Some(lag)) if lag <= LAG_MAX => None,
        (.., Some(lag)) => Some(format!("replica {id} is {lag} entries behind")),
        (.., None) => Some(format!("the lag of replica {id} is unknown")),
    }
}

fn plan(status: &ClusterStatus, own: &str, to: Option<&str>) -> UpgradePlan {
    let versions = status.members.iter().filter_map(|member| member.version.as_deref());
    let newest = versions
        .fold(own, |newest, version| if is_older(newest, version) { version } else { newest });
    let target = to.unwrap_or(newest).to_owned();
    let mut steps: Vec<Step> = vec![];
    let mut reasons = vec![];
    // Only the leader knows the lag of the other replicas.
    let is_known = match status.leader {
        None => {
            reasons.push("there is no leader".to_owned());
            false
        }
        Some(id) if status.replica != id => {
            reasons.push(format!(
                "replica {id} is the leader and cannot be queried for the lag of the others"
            ));
            false
        }
        Some(_) => true,
    };
    if let Some(change) = &status.change {
        reasons.push(format!("{} is still in progress", described(change)));
    }
    for member in &status.members {
        let id = member.id;
        let version = member.version.clone();
        let leads = status.leader == Some(id);
        let role = super::role(member, leads);
        let trouble = trouble(member).filter(|_| is_known && !leads);
        if version.is_none() && trouble.is_none() {
            reasons.push(format!("replica {id} has not reported its version yet"));
        }
        reasons.extend(trouble.clone());
        let is_done = version.as_deref().is_some_and(|version| is_same(version, &target));
        steps.push(Step { id, role, version, is_done, trouble });
    }
    steps.sort_by_key(|step| (step.role == "leader", step.id));
    let left: Vec<&Step> = steps.iter().filter(|step| !step.is_done).collect();
    let next_leads = left.first().is_some_and(|step| step.role == "leader");
    let order: Vec<u64> = left.iter().map(|step| step.id).collect();
    // An upgraded replica must be undrained before the next one stops.
    for &ClusterMember { id, drained, .. } in &status.members {
        if drained && order.first() != Some(&id) && !order.is_empty() {
            reasons.push(format!("replica {id} is still drained: `palisade cluster undrain {id}`"));
        }
    }
    if let Some(newer) = newer_than(status, &target) {
        reasons.push(newer);
    }
    let voters = steps.iter().filter(|step| step.role != "learner").count();
    let takes_a_voter = left.first().is_none_or(|step| step.role != "learner");
    let goes_on = !takes_a_voter || voters > 2;
    UpgradePlan { target, steps, order, next_leads, goes_on, reasons }
}

/// Reports a downgrade: an older release may be unable to read what a newer replica writes.
fn newer_than(status: &ClusterStatus, target: &str) -> Option<String> {
    let newer = status.members.iter().find_map(|member| {
        let version = member.version.as_deref().filter(|version| is_older(target, version))?;
        Some((member.id, version))
    });
    newer.map(|(id, version)| format!("{target} is older than {version}, which replica {id} runs"))
}

impl UpgradePlan {
    fn is_done(&self) -> bool {
        self.order.is_empty()
    }

    /// Whether it is safe to stop the next replica.
    fn is_safe(&self) -> bool {
        self.reasons.is_empty()
    }

    fn require_safe(&self) -> Outcome {
        if self.is_safe() {
            return Ok(());
        }
        let why = self.reasons.join("; ");
        let what = if self.is_done() {
            format!("every replica runs {}, but there is a problem: {why}", self.target)
        } else {
            format!("it is not safe to stop a replica now: {why}")
        };
        Err(Failure::new(Exit::Conflict, what).hint(
            "fix that and try again; see `palisade cluster status` and `palisade doctor` for details",
        ))
    }

    /// The operator's next steps, one per line.
    fn advice(&self) -> Vec<String> {
        if !self.is_safe() {
            return vec![];
        }
        let Some(next) = self.order.first() else {
            return vec![format!("every replica runs {}", self.target)];
        };
        let mut lines = vec![];
        let is_alone = self.steps.len() == 1;
        if self.next_leads && !is_alone {
            lines.push(format!("next: replica {next}, the leader; transfer leadership first"));
            lines.push("  palisade cluster transfer-leader".to_owned());
            lines.push("then run this command again".to_owned());
            return lines;
        }
        lines.push(format!("next: replica {next}"));
        if is_alone {
            lines.push(
                "it is the only replica: the cluster is unavailable until it is back".to_owned(),
            );
        } else {
            if !self.goes_on {
                lines.push(
                    "there are only two voters: the cluster is unavailable until it is back"
                        .to_owned(),
                );
            }
            lines.push(format!("  palisade cluster drain {next}"));
        }
        lines.push(format!(
            "  on its machine: stop it (SIGTERM), replace the binary with {}, start it",
            self.target
        ));
        if !is_alone {
            lines.push(format!("  palisade cluster undrain {next}"));
        }
        lines.push(
            "then run this command again; the next replica must wait until this one is back"
                .to_owned(),
        );
        lines
    }

    fn page(&self, format: u32) -> String {
        let mut table = Table::new(&["REPLICA", "ROLE", "VERSION", "TURN"]);
        for step in &self.steps {
            let turn = self.order.iter().position(|id| *id == step.id);
            let turn = turn.map_or("done".to_owned(), |at| (at + 1).to_string());
            let version = step.version.clone().unwrap_or_default();
            table.row(vec![step.id.to_string(), step.role.to_owned(), version, turn]);
        }
        let mut page = format!("{:<8} {}\n{:<8} {format}\n\n", "Target", self.target, "Format");
        page.push_str(&table.render());
        let advice = self.advice();
        if !advice.is_empty() {
            page.push('\n');
        }
        advice.iter().for_each(|line| page.push_str(&format!("{line}\n")));
        page
    }

    fn document(&self, status: &ClusterStatus) -> Value {
        let members: Vec<Value> = self
            .steps
            .iter()
            .map(|step| {
                json!({"id": step.id, "role": step.role, "version": step.version, "done": step.is_done,
                    "trouble": step.trouble})
            })
            .collect();
        json!({
            "target": self.target, "format": status.format, "members": members, "order": self.order,
            "next": self.order.first(), "transferFirst": self.next_leads && self.steps.len() > 1,
            "done": self.is_done(), "safe": self.is_safe(), "servesMeanwhile": self.goes_on, "reasons": self.reasons,
        })
    }
}

impl Upgrade {
    /// Runs the command.
    pub async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        let status = of_leader(&client).await?;
        Box::pin(window::check(&client, &status)).await?;

        let plan = plan(&status, PRESENT, self.to.as_deref());
        let data = match session.format() {
            Format::Table | Format::Wide => plan.page(status.format),
            Format::Name => plan.order.iter().map(|id| format!("replica/{id}\n")).collect(),
            format => output::render_value(format, &plan.document(&status))?,
        };
        output::data(data.as_bytes())?;
        plan.require_safe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::sample;

    fn member(id: u64, version: &str, ack: Option<u64>, lag: Option<u64>) -> Value {
        json!({"id": id, "voter": true, "version": version, "lastAckMs": ack, "lag": lag})
    }

    fn status(members: &[Value]) -> ClusterStatus {
        sample(json!({"leader": 1, "replica": 1, "members": members}))
    }

    #[test]
    fn followers_are_first_and_the_leader_is_last() {
        let old = |id| member(id, "1.1.0", Some(5), Some(0));
        let mut all = [old(1), old(2), old(3)];
        all[0]["lastAckMs"] = Value::Null;
        let first = plan(&status(&all), "1.2.0", None);
        assert_eq!((first.target.as_str(), first.order.as_slice()), ("1.2.0", &[2, 3, 1][..]));
        assert!(first.is_safe() && !first.next_leads);
        for id in [2, 3] {
            all[id - 1]["version"] = "1.2.0".into();
        }
        let last = plan(&status(&all), "1.1.0", None);
        assert_eq!((last.target.as_str(), last.order.as_slice()), ("1.2.0", &[1][..]));
        assert!(last.next_leads && last.advice().concat().contains("transfer-leader"));
        all[0]["version"] = "1.2.0".into();
        let done = plan(&status(&all), "1.1.0", None);
        assert!(done.is_done() && done.advice() == ["every replica runs 1.2.0"]);
        assert_eq!(plan(&status(&all), "1.1.0", Some("1.3.0")).order, [2, 3, 1]);
    }

    #[test]
    fn an_unreachable_lagging_or_joining_replica_blocks_the_upgrade() {
        let leads = || member(1, "1.1.0", None, None);
        let of = |other: Value| {
            let members = [leads(), other, member(3, "1.1.0", Some(5), Some(3))];
            plan(&status(&members), "1.1.0", None).reasons.join("; ")
        };
        assert_eq!(of(member(2, "1.1.0", Some(5), Some(LAG_MAX))), "");
        assert!(of(member(2, "1.1.0", Some(2_600), Some(0))).contains("replica 2 is unreachable"));
        assert!(of(member(2, "1.1.0", None, None)).contains("replica 2 has not responded"));
        let behind = of(member(2, "1.1.0", Some(5), Some(LAG_MAX + 1)));
        assert_eq!(behind, "replica 2 is 1001 entries behind");
        let mut joins = member(2, "1.1.0", Some(5), Some(0));
        joins["phase"] = "catching up".into();
        assert!(of(joins).contains("still joining"));
        let mut silent = member(2, "", Some(5), Some(0));
        silent["version"] = Value::Null;
        assert!(of(silent).contains("has not reported its version"));
        let nobody = plan(&ClusterStatus::default(), "1.1.0", None);
        assert!(!nobody.is_safe(), "there is no leader");
        let mut changing = status(&[leads()]);
        changing.change = Some(sample(json!({"from": [1, 2], "to": [1]})));
        assert!(plan(&changing, "1.1.0", None).reasons.concat().contains("is still in progress"));
        let hearsay = ClusterStatus { replica: 2, ..status(&[leads()]) };
        assert!(plan(&hearsay, "1.1.0", None).reasons.concat().contains("cannot be queried"));
    }

    #[test]
    fn upgrading_one_of_two_voters_warns_of_quorum_loss() {
        let pair = |n: u64| (1..=n).map(|id| member(id, "1.1.0", Some(5), Some(0))).collect();
        let of = |members: Vec<Value>| plan(&status(&members), "1.2.0", None);
        let two = of(pair(2));
        assert!(two.is_safe() && !two.goes_on);
        assert!(two.advice().concat().contains("unavailable until it is back"));
        let three = of(pair(3));
        assert!(three.goes_on && !three.advice().concat().contains("is unavailable"));
        let mut learns = pair(3);
        learns[2]["voter"] = false.into();
        learns[1]["version"] = "1.2.0".into();
        assert!(of(learns).goes_on, "a learner is spared");
    }

    #[test]
    fn a_replica_that_was_left_drained_makes_it_unsafe() {
        let mut all = [1, 2, 3].map(|id| member(id, "1.1.0", Some(5), Some(0)));
        all[1]["drained"] = true.into();
        assert!(plan(&status(&all), "1.2.0", None).is_safe(), "its turn has begun");
        all[1]["version"] = "1.2.0".into();
        let next = plan(&status(&all), "1.2.0", None);
        assert!(next.reasons.concat().contains("undrain 2"), "{:?}", next.reasons);
    }

    #[test]
    fn downgrades_and_invalid_versions_are_refused() {
        let all = [1, 2, 3].map(|id| member(id, "1.2.0", Some(5), Some(0)));
        let back = plan(&status(&all), "1.2.0", Some("1.1.9"));
        assert!(back.reasons.concat().contains("1.1.9 is older than 1.2.0, which replica 1 runs"));
        for bad in [
            "",
            "abc",
            "1.2",
            "1.2.x",
            "1.2.3.4",
            "1.2.3-",
            "01.2.3",
            "1.2.3-rc 1",
            "1.2.3-\u{1b}[31m",
        ] {
            assert!(release(bad).unwrap_err().contains("MAJOR.MINOR.PATCH"), "{bad}");
        }
        assert_eq!(release("1.2.3-rc.1").as_deref(), Ok("1.2.3-rc.1"));
        assert!(release("1.2.3+git").unwrap_err().contains("not distinguished"));
        let built = [1, 2].map(|id| member(id, "1.2.0+git", Some(5), Some(0)));
        assert!(
            plan(&status(&built), "1.2.0", None).is_done(),
            "another build is no other release"
        );
    }
}
