//! Merges on a real file system.

use std::fs;

use tempfile::TempDir;

use super::*;
use crate::listing::list;

pub(crate) fn tree(files: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (path, text) in files.split(' ').map(|one| one.split_once('=').unwrap()) {
        fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
        fs::write(dir.path().join(path), text).unwrap();
    }
    dir
}

pub(crate) fn listed(files: &str) -> Listing {
    list(tree(files).path()).unwrap()
}

#[test]
fn what_the_service_has_written_stays() {
    // What was sent, the copy, the new version, the result, and what is reported.
    for [before, now, new, after, reported] in [
        ["a=1 d/b=1", "a=1 d/b=1", "a=2 e/f/c=1", "a=2 e/f/c=1", ""],
        ["a=1 b=1", "a=1 b=1 __pycache__/a=9", "a=2", "a=2", ""],
        ["a=1 d/b=1", "a=1 d/b=1", "a/x=1 d=1", "a/x=1 d=1", ""],
        ["a=1 db=1", "a=1 db=9 log=9", "a=2 db=1", "a=2 db=9 log=9", ""],
        ["a=1 db=1", "a=1 db=9", "a=2 db=2", "a=2 db=9", "db"],
        ["a=1", "a=1 new=9", "a=1 new=2", "a=1 new=9", "new"],
        ["table=1 wal=1", "table=1 wal=9", "x=1", "table=1 wal=9 x=1", "wal table"],
        ["a=1", "a=1 e=9", "a=2 e/c=2", "a=2 e=9", "e e/c"],
        ["a=1", "a=2", "a=2", "a=2", ""],
    ] {
        let (copy, sent) = (tree(now), Sent { files: listed(before), ..Sent::default() });
        let merge = Merge::plan(copy.path(), &sent, &listed(new)).unwrap();
        merge.apply(tree(new).path(), copy.path()).unwrap();
        assert_eq!(list(copy.path()).unwrap(), listed(after), "{now} with {new}");
        assert_eq!([merge.conflicts, merge.kept].concat().join(" "), reported);
    }
}

#[test]
fn only_new_data_that_was_not_sent_counts_as_a_write() {
    let sent = Sent { files: listed("a=1"), others: listed("b=2"), ..Sent::default() };
    for (copy, part, since, is_written) in [
        ("a=1 b=2 app.log=9 empty= __pycache__/a=9", "", 0, false),
        ("a=9", "", 0, true),
        ("a=1 data/new=9", "data", 0, true),
        ("a=9 data/empty=", "data", 0, false),
        ("a=9 new=9", "", i64::MAX, false),
    ] {
        let found = sent.has_writes(tree(copy).path(), Path::new(part), since).unwrap();
        assert_eq!(found, is_written, "{copy}");
    }
}

#[test]
fn an_interrupted_merge_can_go_either_way() {
    let (old, new) = ("a=1 b=1 d=1", "a=2 b=2 c=2");
    let sent = Sent { files: listed(old), ..Sent::default() };
    let sent = Merge::plan(tree(old).path(), &sent, &listed(new)).unwrap().under_way(&sent);
    for new in [old, new] {
        let copy = tree("a=2 b=1 c=2");
        let merge = Merge::plan(copy.path(), &sent, &listed(new)).unwrap();
        merge.apply(tree(new).path(), copy.path()).unwrap();
        assert_eq!(list(copy.path()).unwrap(), listed(new));
    }
}

#[test]
fn a_link_that_appears_meanwhile_is_not_followed() {
    let (copy, outside) = (tree("a=1"), tree("b=1"));
    let merge = Merge::plan(copy.path(), &Sent::default(), &listed("d/b=2")).unwrap();
    std::os::unix::fs::symlink(outside.path(), copy.path().join("d")).unwrap();
    assert!(merge.apply(tree("d/b=2").path(), copy.path()).is_err());
    assert_eq!(list(outside.path()).unwrap(), listed("b=1"));
}

fn plan(before: &str, now: &str, new: &str) -> Merge {
    let sent = Sent { files: listed(before), ..Sent::default() };
    Merge::plan(tree(now).path(), &sent, &listed(new)).unwrap()
}

#[test]
fn a_database_never_gets_the_log_of_another_copy() {
    for [now, new, conflicts] in
        [["db=9", "db=1 db-shm=2 db-wal=2", "db-shm db-wal"], ["db=1 db-wal=9", "db=2", "db"]]
    {
        let merge = plan("db=1", now, new);
        assert_eq!((merge.puts.len(), merge.conflicts.join(" ").as_str()), (0, conflicts));
    }
}

#[test]
fn a_file_that_the_copy_has_lost_returns_when_it_changes() {
    let merge = plan("a=1 b=1 c=1 d/e=1", "c=1 d=9", "a=2 b=1 c=1 d/e=2");
    assert_eq!((merge.puts, merge.conflicts), (listed("a=2"), vec!["d/e".to_owned()]));
}
