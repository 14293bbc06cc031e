//! Merges a new seed into a volume in two parts. [`prepare`] does what depends on the size of the directory, and can run
//! while the service does. [`apply`] takes as long as the changes need. The caller has locked the volume, and all blocks.
//!
//! ```text
//! incoming/sent.json       a hard link to the record that the plan relies on
//! incoming/files           the files that the merge puts in place
//! incoming/under-way.json  the record while it runs
//! incoming/outcome.json    the record after it
//! incoming/plan.json       written last
//! ```

use std::{fs, io, os::unix::fs::MetadataExt, path::Path};

use palisade_mirror::{
    exchange::Contents,
    index::Index,
    listing::Listing,
    merge::{Merge, Sent, contents_at},
};
use palisade_node_config::uploads::UploadId;
use serde::{Deserialize, Serialize};

use super::directory::SENT;
use crate::{
    driver::{read_json, write_json},
    system::if_found,
    uploads::{Listed, Store},
};

const INCOMING: &str = "incoming";
const FILES: &str = "files";
const UNDER_WAY: &str = "under-way.json";
const OUTCOME: &str = "outcome.json";
const PLAN: &str = "plan.json";
/// Beside a volume's `data`: the [`Index`] of its files.
pub(crate) const INDEX: &str = "hashes.json";

#[derive(Serialize, Deserialize)]
pub(super) struct Plan {
    /// The digest of the seed.
    seed: String,
    merge: Merge,
    /// What the volume had at the paths that decide the merge.
    decisive: Contents,
    needs_no_writes: bool,
}

/// Runs `work` with the index in this file.
pub(crate) fn with_index<T>(file: &Path, work: impl FnOnce(&mut Index) -> T) -> T {
    let mut index = Index::open(file.to_owned());
    let result = work(&mut index);
    if let Err(error) = index.save() {
        tracing::warn!(file = %file.display(), %error, "cannot keep the hashes of files");
    }
    result
}

/// What a merge of `new` into the volume in `dir` would do now.
pub(super) fn plan_merge(dir: &Path, sent: &Sent, new: &Listing) -> io::Result<Merge> {
    with_index(&dir.join(INDEX), |index| Merge::plan_with(&dir.join("data"), sent, new, index))
}

fn read_sent(file: &Path) -> io::Result<Sent> {
    Ok(read_json(file)?.unwrap_or_default())
}

/// The plan for this seed, if there is one and it still holds. `UPL-6`: the service may have written since.
fn current_plan(dir: &Path, seed: &str) -> io::Result<Option<Plan>> {
    let incoming = dir.join(INCOMING);
    // One that cannot be read is made again.
    let plan = read_json::<Plan>(&incoming.join(PLAN)).ok().flatten();
    let Some(plan) = plan.filter(|plan| plan.seed == seed) else { return Ok(None) };

    // Each change of the record gives it another inode, and the link keeps the old number from being used again.
    let inode = |dir: &Path| if_found(fs::metadata(dir.join(SENT)).map(|found| found.ino()));
    if inode(dir)? != inode(&incoming)? {
        return Ok(None);
    }
    let now = contents_at(&dir.join("data"), plan.decisive.keys().cloned())?;
    if now != plan.decisive {
        return Ok(None);
    }
    if plan.needs_no_writes {
        let new = read_sent(&incoming.join(OUTCOME))?.files;
        if plan_merge(dir, &read_sent(&dir.join(SENT))?, &new)?.written.is_some() {
            return Ok(None);
        }
    }
    Ok(Some(plan))
}

/// Plans the merge of an upload that is on the node, and unpacks the files that it needs, unless that has been done. It
/// leaves the volume's data and its record as they are.
pub(super) fn prepare(store: &Store, upload: &UploadId, dir: &Path) -> io::Result<Plan> {
    let seed = upload.digest();
    if let Some(plan) = current_plan(dir, &seed)? {
        return Ok(plan);
    }

    let incoming = dir.join(INCOMING);
    if_found(fs::remove_file(incoming.join(PLAN)))?;
    if_found(fs::remove_dir_all(&incoming))?;
    fs::create_dir(&incoming)?;
    if_found(fs::hard_link(dir.join(SENT), incoming.join(SENT)))?;
    let sent = read_sent(&incoming.join(SENT))?;
    let new = Listed::read(store, upload)?;

    // In this order, a write during the planning shows as a difference later.
    let decisive = contents_at(&dir.join("data"), sent.decisive_paths(&new.files))?;
    let mut merge = plan_merge(dir, &sent, &new.files)?;
    if palisade_state::planted::named("merge-overwrites") {
        merge.puts.clone_from(&new.files);
    }

    new.unpack(store, upload, merge.puts.keys(), &incoming.join(FILES))?;
    write_json(&incoming.join(UNDER_WAY), &merge.under_way(&sent))?;
    write_json(&incoming.join(OUTCOME), &merge.outcome(&sent, new.files))?;
    let plan = Plan { seed, needs_no_writes: merge.needs_no_writes(&sent), merge, decisive };
    write_json(&incoming.join(PLAN), &plan)?;
    Ok(plan)
}

/// Carries out what [`prepare`] has just returned.
pub(super) fn apply(dir: &Path, Plan { merge, .. }: &Plan) -> io::Result<()> {
    if let Some(file) = merge.conflicts.first() {
        tracing::warn!(dir = %dir.display(), file, "keeping files that a service has changed");
    }
    let incoming = dir.join(INCOMING);
    let record = |name: &str| {
        fs::rename(incoming.join(name), dir.join(SENT))?;
        palisade_files::sync_dir(dir)
    };
    record(UNDER_WAY)?;
    merge.apply(&incoming.join(FILES), &dir.join("data"))?;
    record(OUTCOME)?;
    fs::remove_dir_all(incoming)
}

#[cfg(test)]
mod tests {
    use palisade_mirror::listing::list;

    use super::*;
    use crate::uploads::{
        Uploads,
        tests::{stored_files, write_files},
    };

    #[tokio::test]
    async fn a_prepared_merge_is_applied_only_while_it_holds() {
        // The new version, what the service writes after the preparation, whether the plan holds, and the result.
        for (new, written, holds, after) in [
            ("a=2 d/b=1 db=1", "", true, "a=2 d/b=1 db=1"),
            ("a=2 d/b=1 db=1", "d/b=9 new=9", true, "a=2 d/b=9 db=1 new=9"),
            ("a=2 d/b=2 db=1", "a=9", false, "a=9 d/b=2 db=1"),
            ("a=1 d/b=1 db=2", "db-wal=9", false, "a=1 d/b=1 db=1 db-wal=9"),
            ("a=1 d/b=1 db=1 e/c=2", "e=9", false, "a=1 d/b=1 db=1 e=9"),
            ("a=2 db=1", "", true, "a=2 db=1"),
            ("a=2 db=1", "new=9", false, "a=2 d/b=1 db=1 new=9"),
        ] {
            let node = tempfile::tempdir().unwrap();
            let uploads = Uploads::new(node.path());
            let dir = node.path().join("volume");
            let data = dir.join("data");
            write_files(&data, "a=1 d/b=1 db=1");
            let before = list(&data).unwrap();
            write_json(&dir.join(SENT), &Sent { files: before.clone(), ..Sent::default() })
                .unwrap();
            let upload = stored_files(&uploads, new).await;

            prepare(uploads.store(), &upload, &dir).unwrap();
            assert_eq!(list(&data).unwrap(), before);
            assert!(!dir.join("incoming/files/db").exists() || new.contains("db=2"), "{new}");
            write_files(&data, written);
            let plan = current_plan(&dir, &upload.digest()).unwrap();
            assert_eq!(plan.is_some(), holds, "UPL-6: {new} after {written}");

            apply(&dir, &prepare(uploads.store(), &upload, &dir).unwrap()).unwrap();
            write_files(&node.path().join("expected"), after);
            assert_eq!(list(&data).unwrap(), list(&node.path().join("expected")).unwrap(), "{new}");
            assert!(!dir.join(INCOMING).exists());
        }
    }

    #[tokio::test]
    async fn a_plan_is_only_for_its_seed_and_its_record() {
        let node = tempfile::tempdir().unwrap();
        let uploads = Uploads::new(node.path());
        let dir = node.path().join("volume");
        write_files(&dir.join("data"), "a=1");
        let upload = stored_files(&uploads, "b=1").await;
        let holds = |seed: &str| current_plan(&dir, seed).unwrap().is_some();

        for _with_and_without_a_record in 0..2 {
            prepare(uploads.store(), &upload, &dir).unwrap();
            assert!(holds(&upload.digest()) && !holds("sha256:other"));
            write_json(&dir.join(SENT), &Sent::default()).unwrap();
            assert!(!holds(&upload.digest()));
        }
    }
}
