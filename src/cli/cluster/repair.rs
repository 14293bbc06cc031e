//! `palisade cluster repair`.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use palisade_cli::{
    Session,
    commands::cluster::view,
    output::{self, Exit, Failure, Format, Outcome, failure::chain},
};
use palisade_client::{BASE, Call, Client, edge};
use palisade_contract::api::{ClusterMember, ClusterStatus};
use palisade_provider::bootstrap::quote;
use serde_json::json;

use super::{
    join::enrolled,
    service::{is_run_by_systemd, keep_owner, start_command},
};
use crate::{
    recovery::{Finding, Known, Repair, RepairError, Wanted, survey_damage},
    replica::{
        dir::MemberConfig,
        init::NewReplica,
        join::{advertised, listening},
    },
};

/// A replica that responded to the leader within this time counts as running.
const SILENT_MS: u64 = 1_500;
/// How long to wait for a replica that has just stopped to count as down.
const AWAY_LIMIT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(250);

/// Flags of `repair`.
#[derive(Debug, clap::Args)]
pub(super) struct RepairArgs {
    /// Directory of the replica that fails to start, which must be stopped
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Make the change; without this flag, only show the plan
    #[arg(long)]
    yes: bool,
    /// Repair even if no data is corrupt
    #[arg(long, requires = "yes")]
    force: bool,
    /// The replica's previous ID, if its directory no longer records it
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    replica: Option<u64>,
    /// The replica's address [default: the address that the cluster has recorded]
    #[arg(long, value_name = "HOST:PEERPORT,APIPORT", value_parser = advertised)]
    advertise: Option<NewReplica>,
    /// IP address to listen on [default: from its replica.toml]
    #[arg(long, value_name = "IP:PEERPORT,APIPORT", value_parser = listening)]
    listen: Option<NewReplica>,
}

impl From<RepairError> for Failure {
    fn from(error: RepairError) -> Self {
        match &error {
            RepairError::Missing { .. } => Self::new(Exit::NotFound, error.to_string()).hint(
                "if the disk was lost, create the directory and pass --replica ID, or use `palisade cluster join --replace ID`",
            ),
            RepairError::Lock(error) => Self::new(Exit::of_cause(error), chain(error)),
            RepairError::Data(error) => Self::new(Exit::of_cause(error), chain(error)),
            _ => Self::new(Exit::of_cause(&error), chain(&error)),
        }
    }
}

impl RepairArgs {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let outcome = Box::pin(self.repair(session)).await;
        keep_owner(&self.dir, outcome)
    }

    async fn repair(&self, session: &Session) -> Outcome {
        let mut repair = survey_damage(&self.dir)?;
        if let Some(journal) = repair.resumed() {
            let (wanted, why) = (journal.wanted.clone(), journal.why.clone());
            if !self.yes {
                let begun = "an earlier repair did not finish; it resumes where it stopped";
                output::say(begun);
                self.print(session.format(), &repair, &wanted, &why, None)?;
                return Err(undone());
            }
            return self.end(session.format(), repair);
        }
        if !self.force && self.is_refused(repair.finding())? {
            return Ok(());
        }
        let why = repair.finding().why().to_owned();
        let client = session.client().map_err(|failure| self.without_access(failure))?;
        let status = match view::of_leader(&client).await {
            Ok(status) => status.value,
            Err(failure) => {
                self.print_finding(session.format(), &repair, &why)?;
                return Err(self.alone(failure));
            }
        };
        let wanted = self.wanted(&repair, &status)?;
        let is_member = status.members.iter().any(|member| Some(member.id) == wanted.replaces);
        self.print(session.format(), &repair, &wanted, &why, Some(is_member))?;
        if !self.yes {
            return Err(undone());
        }
        if let Some(replaced) = wanted.replaces {
            is_away(&client, status, replaced).await?;
        }
        let csr = repair.begin(wanted.clone())?;
        let body = json!({
            "csr": csr, "peerAddr": wanted.peer_addr, "apiAddr": wanted.api_addr, "replace": wanted.replaces,
        });
        let added = client.call(Call::post(format!("{BASE}/cluster/replicas")).json(body)).await;
        let added = added.map_err(|error| self.alone(error.into()))?.body;
        repair.enrolled(&enrolled(&added)?)?;
        self.end(session.format(), repair)
    }

    /// Returns `true` if there is nothing to repair, and an error if the repair needs `--force`.
    fn is_refused(&self, finding: &Finding) -> Outcome<bool> {
        let dir = self.dir.display();
        let start = start_command(&self.dir);
        match finding {
            Finding::Damaged(_) | Finding::Removed(_) => Ok(false),
            Finding::Fresh => {
                output::say(format!(
                    "{dir} contains a replica that has never run: there is nothing to repair. Run: {start}"
                ));
                Ok(true)
            }
            Finding::Sound { last } => Err(Failure::new(
                Exit::Conflict,
                format!("nothing in {dir} is corrupt: it has all entries up to {last}"),
            )
            .hint(format!("run `{start}`, or add --force --yes to repair it anyway"))),
            Finding::Unable(why) => {
                Err(Failure::new(Exit::Conflict, format!("this is not data corruption: {why}"))
                    .hint("fix the reported problem, or add --force --yes to repair it anyway"))
            }
        }
    }

    /// Explains how to reach the other replicas from a server, which usually has no context.
    fn without_access(&self, failure: Failure) -> Failure {
        if failure.exit != Exit::Usage {
            return failure;
        }

        let dir = quote(&self.dir.display().to_string());
        let mut hint = format!(
            "run `palisade principal certify admin --no-enrol --ttl 1h --dir {dir} --out admin.crt`, and repeat \
             this command with `--addr HOST:APIPORT --cacert {dir}/pki/ca.pem --client-cert admin.crt`, \
             where HOST has a running replica"
        );
        if is_run_by_systemd(&self.dir) {
            hint.push_str(
                "; if the directory is empty, run `palisade cluster install` with all servers on your workstation",
            );
        }
        failure.note("a repair needs an admin's access to the other replicas").hint(hint)
    }

    /// Explains a failure to reach the other replicas.
    fn alone(&self, failure: Failure) -> Failure {
        let dir = self.dir.display();
        let detail = match failure.exit {
            Exit::Unavailable | Exit::TimedOut => format!(
                "this replica cannot rejoin, because the other replicas are unreachable or have no quorum: {}",
                failure.detail
            ),
            _ => failure.detail.clone(),
        };
        let hint = match failure.exit {
            Exit::Unavailable | Exit::TimedOut => Some(
                "bring the other replicas back and try again; if they are lost, run `palisade cluster recover` \
                 on one with intact data, or `palisade cluster restore` from a backup"
                    .into(),
            ),
            _ => failure.hint.clone(),
        };
        let note = format!("nothing was changed: the replica's data is still in {dir}");
        Failure { detail, hint, ..failure }.note(note)
    }

    /// Determines the repaired replica's addresses, and which member it replaces.
    fn wanted(&self, repair: &Repair, status: &ClusterStatus) -> Outcome<Wanted> {
        let known = repair.known();
        let is_same_life = check_life(known, status)?;
        if let (Some(given), Some(own)) = (self.replica, known.replica)
            && given != own
        {
            let what = format!("this directory belongs to replica {own}, but --replica is {given}");
            return Err(
                Failure::usage(what).hint("omit --replica, or pass that replica's directory")
            );
        }
        let replica = self.replica.or(known.replica);
        let own = own_address(repair, replica);
        let member = |wanted: &dyn Fn(&ClusterMember) -> bool| {
            status.members.iter().find(|member| wanted(member)).cloned()
        };
        let by_id =
            replica.filter(|_| is_same_life).and_then(|id| member(&|member| member.id == id));
        let given = self.advertise.as_ref().map(NewReplica::member);
        // A replica that enrolled but never joined has a different id from the member it was to replace, so also match
        // by address.
        let there = given.as_ref().or(own.as_ref());
        let by_address = || {
            let there = there?;
            member(&|member| member.peer_addr == there.peer_addr)
        };
        let replaced = by_id.or_else(by_address);
        let recorded = replaced.as_ref().map(|member| MemberConfig {
            id: member.id,
            peer_addr: member.peer_addr.clone(),
            api_addr: member.api_addr.clone(),
        });
        // Its own pending enrolment reserves its addresses until it is replaced.
        let never_came =
            replica.filter(|id| is_same_life && status.pending.iter().any(|join| join.id == *id));
        let replaces = recorded.as_ref().map(|member| member.id).or(never_came);
        if let Some(given) = self.replica.filter(|_| replaces.is_none() && is_same_life) {
            let known: Vec<String> = status.members.iter().map(|one| one.id.to_string()).collect();
            let known = known.join(", ");
            return Err(Failure::new(
                Exit::NotFound,
                format!("there is no replica {given}: the members are {known}"),
            )
            .hint("`palisade cluster status` lists them"));
        }
        if replica.is_none() && replaces.is_none() {
            return Err(Failure::usage(format!(
                "cannot determine the replica's id from {}",
                self.dir.display()
            ))
            .hint("pass --replica ID; `palisade cluster status` lists the members"));
        }
        let to = given.or(recorded).or(own).ok_or_else(|| {
            Failure::usage("cannot determine this replica's address")
                .hint("pass --advertise HOST:PEERPORT,APIPORT")
        })?;
        let (peer_listen, api_listen) = self.listen(repair, &to)?;
        let MemberConfig { peer_addr, api_addr, .. } = to;
        Ok(Wanted { replica, replaces, peer_addr, api_addr, peer_listen, api_listen })
    }

    fn listen(&self, repair: &Repair, to: &MemberConfig) -> Outcome<(SocketAddr, SocketAddr)> {
        if let Some(listen) = &self.listen {
            return Ok((listen.listen(listen.peer_port), listen.listen(listen.api_port)));
        }
        if let Some(config) = repair.config().filter(|_| self.advertise.is_none()) {
            return Ok((config.peer_listen, config.api_listen));
        }
        let port = |address: &str| address.rsplit_once(':').map_or("", |(_, port)| port).to_owned();
        let text = format!("{},{}", to.peer_addr, port(&to.api_addr));
        let parsed = advertised(&text)
            .map_err(|why| Failure::usage(why).hint("pass --listen IP:PEERPORT,APIPORT"))?;
        Ok((parsed.listen(parsed.peer_port), parsed.listen(parsed.api_port)))
    }

    fn end(&self, format: Format, repair: Repair) -> Outcome {
        let done = repair.carry_out()?;
        let aside = done.aside.display();
        let place = done.replaces.map(|id| format!(" (replacing {id})")).unwrap_or_default();
        output::say(format!("replica {}{place} can join within a day", done.id));
        output::say(format!(
            "the old data is in {aside}; keep it until the replica is a voter, then you can delete it"
        ));
        output::say(
            "start the replica on this machine; it copies all data from the others and becomes a voter once it has caught up:",
        );
        match format {
            Format::Json | Format::Yaml => {
                let value = json!({
                    "replica": done.id, "replaces": done.replaces, "dir": self.dir, "aside": done.aside,
                });
                output::data(output::render_value(format, &value)?.as_bytes())
            }
            Format::Name => output::data(format!("replica/{}\n", done.id).as_bytes()),
            Format::Table | Format::Wide => {
                output::data(format!("{}\n", start_command(&self.dir)).as_bytes())
            }
        }
    }

    /// Prints only the diagnosis, when there is no plan to show.
    fn print_finding(&self, format: Format, repair: &Repair, why: &str) -> Outcome {
        if matches!(format, Format::Json | Format::Yaml) {
            return Ok(());
        }
        output::data(format!("{}\n", found(repair, self.replica, why)).as_bytes())
    }

    /// Prints the diagnosis and the plan. `is_member` is whether the replica to replace is a member, if known.
    fn print(
        &self,
        format: Format,
        repair: &Repair,
        wanted: &Wanted,
        why: &str,
        is_member: Option<bool>,
    ) -> Outcome {
        let aside = repair.aside();
        match format {
            // With --yes, structured output contains only the result.
            Format::Json | Format::Yaml if self.yes => Ok(()),
            Format::Json | Format::Yaml => {
                let value = json!({
                    "finding": repair.finding().word(), "why": why, "resumed": repair.resumed().is_some(),
                    "wanted": wanted, "aside": aside,
                });
                output::data(output::render_value(format, &value)?.as_bytes())
            }
            Format::Name => Ok(()),
            Format::Table | Format::Wide => {
                let mut page = found(repair, wanted.replica, why);
                let place = match wanted.replaces {
                    Some(id) => match is_member {
                        Some(true) => {
                            format!(
                                "replacing replica {id}, which is removed once the new one is a voter"
                            )
                        }
                        Some(false) => {
                            format!("replacing replica {id}, which was enrolled but never joined")
                        }
                        None => format!("replacing replica {id}"),
                    },
                    None => "as an additional replica: the cluster has none for it to replace"
                        .to_owned(),
                };
                page.push_str(&format!(
                    "\nPlan:\n1. get a new id from the cluster, {place};\n   its addresses are {} and {}\n2. \
                     rename the old data (nothing is deleted): {}\n3. copy all data from the other replicas at \
                     the next start\n",
                    wanted.peer_addr,
                    wanted.api_addr,
                    aside.display()
                ));
                if self.yes {
                    output::say(page.trim_end())
                } else {
                    output::data(page.as_bytes())?
                }
                Ok(())
            }
        }
    }
}

fn undone() -> Failure {
    Failure::usage("nothing was changed").hint("review the plan above, then add --yes")
}

fn found(repair: &Repair, given: Option<u64>, why: &str) -> String {
    let known = repair.known();
    let id = known.replica.or(given).map_or("unknown".to_owned(), |id| id.to_string());
    let life =
        known.life.as_ref().map(|(cluster, epoch)| format!(" of cluster {cluster}, epoch {epoch}"));
    format!("Replica {id}{}\n{}: {why}\n", life.unwrap_or_default(), repair.finding().word())
}

/// The replica's address according to its own files, if they have it.
fn own_address(repair: &Repair, replica: Option<u64>) -> Option<MemberConfig> {
    let config = repair.config()?;
    if let Some(to) = config.advertise.as_deref().and_then(|text| advertised(text).ok()) {
        return Some(to.member());
    }
    config.members.iter().find(|member| Some(member.id) == replica).cloned()
}

/// Returns `true` if the cluster is in the replica's epoch, and `false` if it is in a later one, where ids differ. Any
/// other cluster is an error.
fn check_life(known: &Known, status: &ClusterStatus) -> Outcome<bool> {
    let ClusterStatus { cluster, lineage, epoch, .. } = status;
    let stranger = |what: String| {
        Err(Failure::new(Exit::Conflict, what).hint("select the context of this replica's cluster"))
    };
    if let Some(own) = known.lineage.as_ref().filter(|own| *own != lineage) {
        return stranger(format!(
            "the responding cluster has lineage {lineage}, but this replica has lineage {own}"
        ));
    }
    match &known.life {
        None => Ok(true),
        Some((own, _)) if own == cluster => Ok(true),
        Some((_, own)) if own < epoch => Ok(false),
        Some((own, own_epoch)) => stranger(format!(
            "the responding cluster is {cluster}, epoch {epoch}, but this replica belongs to {own}, epoch \
             {own_epoch}, which is not an earlier epoch of that cluster"
        )),
    }
}

/// Waits until the leader has not heard from a replica for a while.
async fn is_away(client: &Client, mut status: ClusterStatus, replica: u64) -> Outcome {
    let deadline = edge::now() + AWAY_LIMIT;
    loop {
        let member = status.members.iter().find(|one| one.id == replica);
        let silent = member.and_then(|member| member.last_ack_ms);
        let leads = status.leader == Some(replica);
        if !leads && silent.is_none_or(|silent| silent > SILENT_MS) {
            return Ok(());
        }
        if edge::now() > deadline {
            let what = format!(
                "replica {replica} is responding to the leader: another process runs with that id, and this \
                 directory is a copy of its data"
            );
            return Err(Failure::new(Exit::Conflict, what).hint(
                "leave this directory unchanged and run `palisade cluster join` with a new one, or permanently \
                 stop that process first",
            ));
        }
        edge::sleep(POLL).await;
        status = view::of_leader(client).await?.value;
    }
}
