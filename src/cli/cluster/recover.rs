//! `palisade cluster recover`.

use std::path::{Path, PathBuf};

use palisade_cli::output::{self, Exit, Failure, Format, Outcome, Table, failure::chain};
use serde_json::json;

use super::{
    Session,
    service::{is_run_by_systemd, keep_owner, start_command},
};
use crate::recovery::{Plan, Reach, RecoverError, RecoverOptions, Recovery, abandon, survey};

/// Flags of `recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Recover {
    /// Directory of the surviving replica, which must be stopped
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Make the change; without this flag, only show the plan
    #[arg(long)]
    yes: bool,
    /// Recover even if this replica and those it can reach still form a majority
    #[arg(long, requires = "yes")]
    even_with_quorum: bool,
    /// Epoch of the new cluster [default: this replica's epoch plus one]
    #[arg(long, value_name = "N")]
    epoch: Option<u64>,
    /// Skip the backup if the cluster's backup key is lost; the old data is still kept
    #[arg(long)]
    without_backup: bool,
    /// Abandon an unfinished recovery and return this replica to its previous state
    #[arg(long, conflicts_with_all = ["yes", "epoch", "without_backup"])]
    abandon: bool,
}

impl From<RecoverError> for Failure {
    fn from(error: RecoverError) -> Self {
        match error {
            error @ (RecoverError::Epoch { .. } | RecoverError::EpochTooHigh { .. }) => {
                Self::usage(error.to_string())
            }
            error @ RecoverError::Begun { .. } => Self::new(Exit::Conflict, chain(&error))
                .hint("finish the recovery without --epoch, or cancel it with --abandon and start again"),
            error @ RecoverError::BackupKey(_) => Self::new(Exit::Error, chain(&error)).hint(
                "every replica has the same pki/backup.key: restore it from another replica or from your own \
                 copy; if it is lost, add --without-backup (the old data is always renamed and kept)",
            ),
            // These variants are `#[error(transparent)]`, so the inner error is not in their source chain.
            RecoverError::Lock(error) => Self::new(Exit::of_cause(&error), chain(&error)),
            RecoverError::Dir(error) => Self::new(Exit::of_cause(&error), chain(&error)),
            RecoverError::Data(error) => Self::new(Exit::of_cause(&error), chain(&error)),
            error => Self::new(Exit::of_cause(&error), chain(&error)),
        }
    }
}

impl Recover {
    pub(super) fn run(self, session: &Session) -> Outcome {
        keep_owner(&self.dir, self.recover(session))
    }

    fn recover(&self, session: &Session) -> Outcome {
        if self.abandon {
            return give_up(&self.dir);
        }
        let recovery = survey(&RecoverOptions {
            dir: self.dir.clone(),
            epoch: self.epoch,
            without_backup: self.without_backup,
        })?;
        let plan = recovery.plan().clone();
        if plan.is_alone() {
            output::say(format!(
                "replica {} is the only member of cluster {}, epoch {}: there is nothing to recover. Run: {}",
                plan.journal.replica,
                plan.journal.from_cluster,
                plan.journal.from_epoch,
                start_command(&self.dir)
            ));
            return Ok(());
        }
        print(session.format(), &recovery, self.without_backup)?;
        if plan.has_quorum() && !self.even_with_quorum {
            let what = format!(
                "this replica and the {} that it can reach are a majority of {}: the cluster needs no recovery, \
                 and recovering would create a second cluster",
                plan.reachable(),
                plan.members.iter().filter(|(member, _)| member.voter).count()
            );
            let instead = if plan.lost.is_some() {
                format!(
                    "rejoin it to the other replicas instead: `palisade cluster repair {}`",
                    self.dir.display()
                )
            } else if plan.is_resumed {
                "cancel the recovery with --abandon and restart this replica".to_owned()
            } else {
                "restart this replica instead".to_owned()
            };
            return Err(Failure::new(Exit::Conflict, what).hint(format!(
                "{instead}; if the others must no longer be used, stop them permanently and add --even-with-quorum --yes"
            )));
        }
        if !self.yes {
            return Err(
                Failure::usage("nothing was changed").hint("review the plan above, then add --yes")
            );
        }
        let (aside, backup) = recovery.places();
        recovery.carry_out()?;
        let journal = plan.journal;
        output::say(format!(
            "replica {} is now the only member of cluster {}, epoch {}",
            journal.replica, journal.cluster, journal.epoch
        ));
        let backup = match backup.exists() {
            true => format!(", and a backup of it is in {}", backup.display()),
            false => String::new(),
        };
        output::say(format!("the old data is in {}{backup}", aside.display()));
        print_next_steps(&self.dir)
    }
}

fn print_next_steps(dir: &Path) -> Outcome {
    output::say(if is_run_by_systemd(dir) {
        "start the replica; then, on your workstation, check it with `palisade doctor`, and add replicas by \
         listing this server and the others in `palisade cluster install`:"
    } else {
        "start the replica, check it with `palisade doctor`, and add new replicas with `palisade cluster join`:"
    });
    output::data(format!("{}\n", start_command(dir)).as_bytes())
}

fn give_up(dir: &Path) -> Outcome {
    match abandon(dir)? {
        None => output::say(format!(
            "no recovery is in progress in {}: there is nothing to abandon",
            dir.display()
        )),
        Some(journal) => {
            output::say(format!(
                "replica {} is a member of cluster {}, epoch {} again; the backup was kept",
                journal.replica, journal.from_cluster, journal.from_epoch
            ));
            output::data(format!("{}\n", start_command(dir)).as_bytes())?;
        }
    }
    Ok(())
}

fn print(format: Format, recovery: &Recovery, without_backup: bool) -> Outcome {
    let plan = recovery.plan();
    let (aside, backup) = recovery.places();
    if matches!(format, Format::Json | Format::Yaml) {
        let members = plan.members.iter().map(|(member, reach)| {
            json!({"id": member.id, "peerAddr": member.peer_addr, "voter": member.voter, "state": state(reach.as_ref())})
        });
        let value = json!({
            "resumed": plan.is_resumed, "journal": plan.journal, "members": members.collect::<Vec<_>>(),
            "committed": plan.committed, "last": plan.last, "revision": plan.revision, "lost": plan.lost,
            "aside": aside, "backup": backup,
        });
        return output::data(output::render_value(format, &value)?.as_bytes());
    }
    let backup = (!without_backup).then_some(backup.as_path());
    output::data(page(plan, &aside, backup).as_bytes())
}

fn state(reach: Option<&Reach>) -> String {
    match reach {
        None => "this replica".to_owned(),
        Some(Reach::Answers) => "reachable".to_owned(),
        Some(Reach::Silent(why)) => format!("unreachable: {why}"),
    }
}

fn page(plan: &Plan, aside: &Path, backup: Option<&Path>) -> String {
    let journal = &plan.journal;
    let mut page = format!(
        "Replica {} of cluster {}, epoch {}\n\n",
        journal.replica, journal.from_cluster, journal.from_epoch
    );
    if plan.is_resumed {
        page.push_str("An earlier recovery did not finish. It resumes where it stopped.\n\n");
    }
    let mut table = Table::new(&["REPLICA", "PEER", "STATE"]);
    for (member, reach) in &plan.members {
        let state = state(reach.as_ref());
        table.row(vec![member.id.to_string(), member.peer_addr.clone(), state]);
    }
    page.push_str(&table.render());
    if plan.last > 0 {
        let unsure = plan.last.saturating_sub(plan.committed);
        page.push_str(&format!(
            "\nThis replica has all entries up to {}. {unsure} of them may never have been acknowledged: they \
             are kept.\nWrites that the others acknowledged but never sent to this replica are lost, and it \
             cannot tell how many.\nIf another replica's disk is readable, recover the one with the highest last \
             entry.\n",
            plan.last
        ));
    }
    if let Some(lost) = &plan.lost {
        page.push_str(&format!("\nSome entries that it had acknowledged are missing: {lost}\n"));
    }
    let backup = backup.map_or_else(|| "skipped".to_owned(), |path| path.display().to_string());
    page.push_str(&format!(
        "\nPlan:\n1. back up this replica's data: {backup}\n2. form a single-replica cluster: {}, epoch {}; \
         agents reconnect automatically, old replicas are rejected\n3. rename the old data (nothing is deleted): \
         {}\n",
        journal.cluster,
        journal.epoch,
        aside.display()
    ));
    page
}
