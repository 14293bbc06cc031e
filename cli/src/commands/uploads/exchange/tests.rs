//! The rules for sending and fetching. A tree is written as `path=content`, with `!` after a file that is open.

use std::process::Command;

use palisade_mirror::exchange::Entry;

use super::{plan::Entries, *};

fn entries(files: &str) -> Entries {
    let entry = |(path, text): (&str, &str)| {
        let mut entry =
            Entry { stamp: text.trim_end_matches('!').to_owned(), ..Default::default() };
        (entry.content, entry.bytes) = (Some(entry.stamp.clone()), 1);
        entry.is_open = text.ends_with('!');
        (path.to_owned(), entry)
    };
    files.split(' ').filter_map(|file| file.split_once('=')).map(entry).collect()
}

fn copy(sent: &str, now: &str) -> Survey {
    let mut survey = Survey::default();
    survey.sent.files =
        entries(sent).into_iter().map(|(path, entry)| (path, entry.stamp)).collect();
    (survey.entries, survey.is_in_use) = (entries(now), true);
    survey
}

fn sides(remote: Survey, local: &str, line: &str) -> Sides {
    let mention = Mention { line: line.to_owned(), places: vec![(String::new(), "/m".to_owned())] };
    Sides { local: entries(local), remote, mention, ..Sides::default() }
}

fn zones() -> Zones {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(".gitignore"), "data/\ndist/\n.env\n*.out").unwrap();
    Command::new("git").arg("init").arg(dir.path()).output().unwrap();
    Zones::read(dir.path(), entries("data/a=1 dist/a=1 .env=1 x.out=1").keys())
}

fn summary(lists: [Vec<String>; 3]) -> String {
    lists.map(|list| list.join(" ")).join("|")
}

#[test]
fn code_is_sent_and_local_data_is_not() {
    let zones = zones();
    // What was sent, the copy, the directory, the command, and what is sent|refused|left.
    for [sent, now, local, line, expected] in [
        ["old=1", "old=1 x.out=9 data/a=9", "new=1", "", "new old||"],
        ["a=1 table=1", "a=1 table=1 wal=9", "a=1", "", "|table|"],
        ["a=1", "a=9", "a=2", "", "|a|"],
        ["db=1", "db=1 db-wal=9", "db=2", "", "|db|"],
        ["a=1", "a=1 data/a=9", "a=1 data/a=2 data/b.sql=2", "", "||data/a data/b.sql"],
        ["a=1", "a=1 data/a=9", "a=1 data/b.sql=2", "psql -f b.sql", "data/b.sql||"],
        ["a=1 dist/1=1", "a=1 dist/1=1", "a=1 dist/2=1", "", "dist/2||"],
        ["a=1 dist/1=1 .env=1", "a=1 dist/1=1 .env=1", "a=1 .env=2", "", "||.env"],
        [".env=1", ".env=1", ".env=2", "cat .env", "|.env|"],
        ["a=1", "a=1", "", "", "||"],
        ["", "control=9", "control=1 wal=1", "", "||control wal"],
    ] {
        let plan = sides(copy(sent, now), local, line).outgoing(&zones);
        let found = summary([plan.expected.into_keys().collect(), plan.conflicts, plan.left]);
        assert_eq!(found, expected, "{local} to {now}");
    }
}

#[test]
fn a_restored_directory_differs_from_a_new_build() {
    let zones = zones();
    // What was sent, the copy, and the directory that has taken the place of the sent one.
    for (sent, now, local, keeps_other_data) in [
        ("a=1 b=1", "b=1", "a=1 b=1", true),
        ("a=1", "a=9", "a=1", true),
        ("a=1", "a=1 upload=9", "a=1", true),
        ("", "control=9", "control=1", true),
        ("a=1", "a=1 app.log=9", "a=1", false),
        ("a=1", "a=1 cache=9", "a=2", false),
        ("", "a=1", "a=1", false),
    ] {
        let sides = sides(copy(sent, now), local, "");
        let found = sides.keeps_other_data("", &sides.outgoing(&zones));
        assert_eq!(found, keeps_other_data, "{local} to {now}");
    }
}

#[test]
fn a_directory_that_was_moved_away_and_created_again_deletes_nothing() {
    let zones = zones();
    for now in ["a=1 b=2", "a=1 b=2 written=9"] {
        let plan = sides(copy("a=1 b=2", now), "new=3", "").outgoing(&zones);
        assert!(plan.is_replaced);
        assert_eq!(
            summary([plan.expected.into_keys().collect(), plan.conflicts, plan.kept]),
            "new||a b",
            "UPL-8"
        );
    }
    let plan = sides(copy("a=1 b=2", "a=1 b=2"), "a=1", "").outgoing(&zones);
    assert_eq!(Vec::from_iter(plan.expected.into_keys()), ["b"]);
}

#[test]
fn a_command_s_files_are_fetched_and_a_service_s_are_not() {
    let zones = zones();
    // The copy before and after, the directory, the command, and what is fetched|refused|unclear. `a=1` was sent.
    for [before, after, local, line, expected] in [
        ["a=1", "a=2 b=2", "a=1", "", "a b||"],
        ["a=1", "b=1", "a=1", "", "a b||"],
        ["a=1", "a=2", "a=3", "", "|a|"],
        ["a=1 x.out=8! data/a=9", "a=1 b=2 x.out=9! data/a=9 data/b=9", "a=1", "", "b||data/b"],
        ["a=1 wal=8!", "a=2 wal=9!", "a=1", "", "||a"],
        ["a=1", "a=1 table=9 wal=9!", "a=1", "", "||table wal"],
        ["a=1 old=9", "a=1 new=2 old=8", "a=1", "dump >/m/$(date)", "new||old"],
    ] {
        let after = copy("a=1", after);
        let plan = sides(copy("a=1", before), local, line).incoming(&zones, &after, &after);
        let found = summary([plan.expected.into_keys().collect(), plan.conflicts, plan.unclear]);
        assert_eq!(found, expected, "from {before}");
    }
    let deployed_meanwhile = copy("b=2", "b=2");
    assert!(sides(copy("a=1", "a=1"), "a=1", "").changes(&deployed_meanwhile).is_empty());
}

#[test]
fn a_local_deletion_leaves_what_a_command_has_written() {
    // Git ignores only the first. The project still has the other files of its directory.
    for path in ["data/db", "dump"] {
        for (checkout, kept) in [("server", &[path][..]), ("laptop", &[])] {
            let files = format!("a=1 data/b=1 {path}=1");
            let (mut remote, mut record) = (copy(&files, &files), Record::default());
            record.own.id = "server".to_owned();
            record.own.files.insert(path.to_owned(), Some("1".to_owned()));
            record.apply(&mut remote.sent);

            let sides = sides(remote, "a=1 data/b=1", "");
            let sides = Sides { checkout: checkout.to_owned(), deletes_ignored: true, ..sides };
            let plan = sides.outgoing(&zones());
            assert!(plan.expected.is_empty(), "UPL-8: {path}");
            assert_eq!(plan.kept, kept);
        }
    }
}

#[test]
fn an_ignored_file_is_deleted_only_on_request_or_in_a_read_only_copy() {
    let built = "a=1 dist/1=1 dist/2=1";
    for (deletes_ignored, is_read_only) in [(false, false), (true, false), (false, true)] {
        let sides = sides(copy(built, built), "a=1 dist/2=1", "");
        let plan = Sides { is_read_only, deletes_ignored, ..sides }.outgoing(&zones());

        let deletes = deletes_ignored || is_read_only;
        assert_eq!(plan.expected.contains_key("dist/1"), deletes, "UPL-8");
        assert_eq!(plan.kept.is_empty(), deletes);
    }
}

#[test]
fn a_file_that_a_deploy_has_kept_is_not_the_service_s() {
    let mut sides = sides(copy("a=1", "a=1 dist/1=1"), "a=1 dist/1=2 dist/2=1", "");
    assert_eq!(sides.outgoing(&zones()).left, ["dist/1", "dist/2"]);

    sides.keeping([&"dist/1".to_owned()].into_iter()).apply(&mut sides.remote.sent);
    assert_eq!(sides.foreign().count(), 0);
    assert_eq!(Vec::from_iter(sides.outgoing(&zones()).expected.keys()), ["dist/1", "dist/2"]);

    sides.remote.entries.remove("dist/1");
    sides.keeping([].into_iter()).apply(&mut sides.remote.sent);
    assert!(sides.remote.sent.checkouts.is_empty());
}

#[test]
fn what_was_fetched_before_a_restore_follows_the_copy() {
    // The restored copy has `same` as it was fetched. It has not sent `table`, which is its service's.
    let remote = copy("page=1 gone=1 same=2", "page=1 gone=1 same=2 table=9");
    let mut fetched = Contents::from([("gone".to_owned(), None)]);
    fetched.extend(
        ["page", "same", "dump", "table"].map(|path| (path.to_owned(), Some("2".to_owned()))),
    );

    let (outdated, surplus) = sides(remote, "page=2 same=2 dump=2 table=2", "").forgotten(&fetched);
    assert_eq!(Vec::from_iter(outdated.keys()), ["gone", "page"]);
    assert_eq!(Vec::from_iter(surplus.keys()), ["dump", "table"]);
}
