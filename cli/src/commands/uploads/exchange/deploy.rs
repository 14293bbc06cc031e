//! What `up` must know and do about the files that were exchanged outside a deploy.

use std::collections::BTreeSet;

use palisade_mirror::{
    exchange::{Record, Request},
    merge::Merge,
};

use super::{Compared, KeptSettings, Remote, is_ignored, warn_of_kept, zones::Zones};
use crate::{commands::uploads::DirectoryFlags, output::Outcome};

/// What a comparison adds to the node's own.
#[derive(Default)]
pub(in crate::commands::uploads) struct Prepared {
    /// The volume needs no new seed.
    pub is_current: bool,
    /// It needs one even if the directory is as it was last deployed.
    pub is_ahead: bool,
    /// Changes that have nothing to do with what the service has written.
    pub harmless: BTreeSet<String>,
    /// Files that the directory no longer has, and that the deploy must not delete.
    pub kept: BTreeSet<String>,
    /// The deployed settings that take the place of the directory's.
    pub settings: KeptSettings,
    /// The volume's files that are neither this checkout's nor a deploy's. `None` if the node has not listed them.
    foreign: Option<BTreeSet<String>>,
}

impl Prepared {
    /// Whether the node can be told to keep files. That needs a comparison with its files.
    pub(crate) const fn can_keep(&self) -> bool {
        self.foreign.is_some()
    }

    /// The node takes each file that no deploy has for a service's. This corrects that for those that are only kept.
    pub(crate) fn discount_kept(&self, merge: &mut Merge) {
        let Some(foreign) = &self.foreign else { return };
        // `0` follows `/`.
        let has_foreign =
            |dir: &String| foreign.range(format!("{dir}/")..format!("{dir}0")).next().is_some();
        merge.written_in.retain(has_foreign);
    }
}

impl Remote<'_> {
    pub(in crate::commands::uploads) async fn is_touched(&self) -> Outcome<bool> {
        self.ask(Request::IsTouched).await
    }
}

impl Compared<'_> {
    /// Sends what needs no restart, which under `palisade compose` is an ignored directory. `seed` is the deployed one.
    /// A dry run changes nothing.
    pub(in crate::commands::uploads) async fn prepare_deploy(
        &mut self,
        seed: &str,
        flags: DirectoryFlags,
        is_dry_run: bool,
    ) -> Outcome<Prepared> {
        self.sides.deletes_ignored = flags.send_ignored;
        let sends_ignored = flags.is_compose && !flags.send_ignored;
        let (plan, sides) = (self.outgoing(), &self.sides);
        let (sent, shown) = (&sides.remote.sent, self.root.to_string_lossy().into_owned());
        let is_settled = sides.remote.seed == seed && !sent.is_ahead && !plan.record.is_ahead;
        let is_only_cleanup = !sent.checkouts.is_empty()
            && plan.expected.is_empty()
            && plan.left.is_empty()
            && plan.kept.iter().all(|path| sides.is_own(path));
        let is_live = sends_ignored && plan.left.is_empty() && is_ignored(&shown);
        if plan.conflicts.is_empty() && (is_live || (is_settled && is_only_cleanup)) {
            if !is_dry_run {
                self.send(plan, &shown).await?;
            }
            return Ok(Prepared { is_current: true, ..Prepared::default() });
        }

        // The deploy may change the files that this checkout has fetched and then changed, and the kept ones that it has again.
        let mut record = Record::default();
        record.sent = plan.record.sent;
        record.sent.retain(|path, _| !plan.expected.contains_key(path) && sent.is_exchanged(path));
        let changed = plan.expected.clone().into_iter();
        record.sent.extend(changed.filter(|(path, _)| sides.is_own(path) || sides.is_kept(path)));
        record.is_ahead = !record.sent.is_empty();
        record.deletable = Some(BTreeSet::new());
        let is_ahead = sent.is_ahead || record.is_ahead;
        if !is_dry_run && (record.is_ahead || !sent.deletable.is_empty()) {
            self.remote.ask::<()>(Request::Record(record)).await?;
        }
        Ok(Prepared {
            is_current: false,
            is_ahead,
            harmless: plan.expected.into_keys().collect(),
            kept: plan.kept.into_iter().collect(),
            settings: KeptSettings::default(),
            foreign: Some(sides.foreign().cloned().collect()),
        })
    }

    /// Leaves these files out of the volume's merges, and tells the user. A dry run changes nothing.
    pub(in crate::commands::uploads) async fn keep(
        &self,
        paths: BTreeSet<String>,
        is_dry_run: bool,
    ) -> Outcome {
        let unlisted = Vec::from_iter(paths.iter().filter(|path| !self.sides.is_own(path)));
        if !is_dry_run && !unlisted.is_empty() {
            let record = self.sides.keeping(unlisted.into_iter());
            self.remote.ask::<()>(Request::Record(record)).await.map_err(|failure| {
                failure.note(
                    "the deploy would delete files that Git ignores; --send-ignored allows that",
                )
            })?;
        }
        warn_of_kept(&Vec::from_iter(paths), &self.root.to_string_lossy());
        Ok(())
    }

    /// Lets the deploy delete those of the paths that are gone, and its rollback those that Git has.
    pub(in crate::commands::uploads) async fn allow_deletions(
        &self,
        mut paths: BTreeSet<String>,
    ) -> Outcome {
        let zones = Zones::read(&self.root, [].into_iter());
        paths.retain(|path| !self.sides.local.contains_key(path) || zones.is_tracked(path));
        if paths.is_empty() {
            return Ok(());
        }
        let record = Record { deletable: Some(paths), ..Default::default() };
        self.remote.ask(Request::Record(record)).await
    }
}
