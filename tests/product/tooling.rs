//! The test command and the gate's cache, on a crate of a few lines. Neither may pass code that fails.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::unix::fs::symlink,
    path::Path,
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

use palisade_test_support::{Need, has_programs, root};

/// Writes a file that is older than any build, as in a checkout from long ago.
fn write_old(dir: &Path, name: &str, text: &str) {
    let path = dir.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(1)).unwrap();
}

fn small_crate() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    write_old(
        dir.path(),
        "Cargo.toml",
        "[package]\nname = 'small'\nedition = '2024'\n[workspace]\n",
    );
    dir
}

/// Returns the exit code, and standard error followed by standard output.
fn run(command: &mut Command) -> (i32, String) {
    let out = command
        .env_remove("CARGO_TARGET_DIR")
        .env_remove("CARGO_BUILD_BUILD_DIR")
        .output()
        .unwrap();
    (out.status.code().unwrap(), String::from_utf8([out.stderr, out.stdout].concat()).unwrap())
}

#[test]
fn the_cache_is_reused_by_content_and_never_stale() {
    if !has_programs(&["rsync"]) {
        return;
    }
    let (checkout, mirror) = (small_crate(), tempfile::tempdir().unwrap());
    let (checkout, mirror) = (checkout.path(), mirror.path());
    let copy = |from, to| run(Command::new(root().join(".ci/mirror")).args([from, to]));
    let prints = |word: &str, compiles: bool| {
        assert_eq!(copy(checkout, mirror).0, 0);
        let (_, out) =
            run(Command::new(env!("CARGO")).args(["run", "--offline"]).current_dir(mirror));
        assert!(out.ends_with(word) && out.contains("Compiling") == compiles, "{word}: {out}");
    };
    write_old(checkout, "src/main.rs", r#"fn main() { print!(include_str!("link")) }"#);
    write_old(checkout, "src/a", "one");
    write_old(checkout, "src/b", "other");
    symlink("a", checkout.join("src/link")).unwrap();
    prints("one", true);
    fs::write(checkout.join("src/a"), "one").unwrap();
    prints("one", false);
    write_old(checkout, "src/a", "two");
    prints("two", true);

    // The last build ran while the clock was ahead.
    let ahead = ["target", "-exec", "touch", "-d", "tomorrow", "{}", "+"];
    assert_eq!(run(Command::new("find").args(ahead).current_dir(mirror)).0, 0);
    write_old(checkout, "src/a", "six");
    prints("six", true);

    fs::remove_file(checkout.join("src/link")).unwrap();
    symlink("b", checkout.join("src/link")).unwrap();
    prints("other", true);
    assert_eq!(copy(mirror, checkout).0, 2, "it overwrites only a directory of its own");
}

#[test]
fn the_test_command_fails_unless_tests_ran_and_passed() {
    if !has_programs(&["python3"]) {
        return;
    }
    let dir = small_crate();
    write_old(dir.path(), "src/lib.rs", "#[test] fn passes() {} #[test] fn fails() { panic!() }");
    write_old(
        dir.path(),
        "tests/other.rs",
        "#[test] fn dies() { std::process::exit(3) } #[test] fn leaves() { std::process::exit(0) }",
    );
    write_old(dir.path(), "tests/run", include_str!("../run"));
    for (args, code, words) in [
        ("passes", 0, "s  small passes\n"),
        (
            "--lib",
            1,
            "tests/run -p small fails\n        src/lib.rs:1:45:\n        explicit panic\n1 passed, 1 failed\n",
        ),
        ("-- passes dies", 1, "small/other exited with status 3"),
        ("-- passes leaves", 1, "before all tests had run"),
        ("mistyped", 1, "no test ran"),
        ("-p mistyped", 101, "mistyped"),
    ] {
        let out =
            run(Command::new("python3").arg(dir.path().join("tests/run")).args(args.split(' ')));
        assert!(out.0 == code && out.1.contains(words), "{args}: {out:?}");
    }
}

/// A workspace with the test command, this selection, and two crates whose tests pass.
fn two_crates(selection: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    write_old(
        root,
        "Cargo.toml",
        "[workspace]\nresolver = '3'\nmembers = ['one', 'other', 'features']",
    );
    for (folder, name) in [("one", "one"), ("other", "other"), ("features", "palisade-features")] {
        let manifest =
            format!("[package]\nname = '{name}'\nedition = '2024'\n[lib]\ndoctest = false");
        write_old(root, &format!("{folder}/Cargo.toml"), &manifest);
    }
    write_old(
        root,
        "one/src/lib.rs",
        "#[test] fn slow() {} #[test] fn slow_journey() {} #[test] fn quick() {}",
    );
    write_old(root, "other/src/lib.rs", "#[test] fn unlisted() {}");
    write_old(root, "features/src/lib.rs", "");
    write_old(root, "tests/run", include_str!("../run"));
    write_old(root, "tests/selection.txt", selection);
    dir
}

#[test]
fn each_test_runs_in_exactly_one_part_and_whenever_it_is_named() {
    if !has_programs(&["python3"]) {
        return;
    }
    let dir = two_crates("rest one slow*  # a comment\nfirst one slow_journey\n");
    let tests_run =
        |args: &[&str]| run(Command::new("python3").arg(dir.path().join("tests/run")).args(args));
    let passed = |args: &[&str]| {
        let (code, out) = tests_run(args);
        assert_eq!(code, 0, "{out}");
        let names =
            out.lines().filter_map(|line| line.strip_prefix("test ")?.split_once(" ... ok"));
        (BTreeSet::from_iter(names.map(|(name, _)| name.to_owned())), out)
    };

    let (names, out) = passed(&["-p", "one"]);
    assert_eq!(Vec::from_iter(names), ["quick", "slow", "slow_journey"]);
    assert!(!out.contains("Compiling other"), "{out}");

    let (names, out) = passed(&["-j", "1", "--no-fail-fast", "--", "--test-threads", "2"]);
    assert_eq!(Vec::from_iter(names), ["quick", "slow_journey", "unlisted"]);
    assert!(
        out.contains("left out: 1 slow tests, which `tests/run --rest` runs\n      1  one\n"),
        "{out}"
    );
    assert_eq!(Vec::from_iter(passed(&["--rest", "--", "--show-output"]).0), ["slow"]);
    assert_eq!(Vec::from_iter(passed(&["slow"]).0), ["slow", "slow_journey"]);
    assert_eq!(
        Vec::from_iter(passed(&["--lib", "journey", "unlisted"]).0),
        ["slow_journey", "unlisted"]
    );

    write_old(dir.path(), "tests/selection.txt", "first one renamed\n");
    let (code, out) = tests_run(&[]);
    assert!(code == 1 && out.contains("selection.txt:1: one has no test renamed"), "{out}");
}

#[test]
fn the_test_command_counts_skips_by_reason_and_says_how_to_run_them() {
    if !has_programs(&["python3"]) {
        return;
    }
    let needs = [
        ("backs_up", Need::Program("restic")),
        ("restores", Need::Program("restic")),
        ("mounts", Need::Root),
        ("copies", Need::Machine("btrfs")),
    ];
    let mut tests = String::from("use std::io::Write;");
    for (test, need) in needs {
        // A test may report the same reason twice, and still counts once.
        let line = format!("skipped: {test}: {need}\n").repeat(2);
        tests +=
            &format!("#[test] fn {test}() {{ std::io::stderr().write_all(b{line:?}).unwrap() }}");
    }
    let dir = small_crate();
    write_old(dir.path(), "src/lib.rs", &tests);
    write_old(dir.path(), "tests/run", include_str!("../run"));
    let summary = |filter: &str| {
        let (code, out) =
            run(Command::new("python3").arg(dir.path().join("tests/run")).arg(filter));
        assert_eq!(code, 0, "{out}");
        out.split_once("== skipped").unwrap().1.to_owned()
    };

    let all = summary("--lib");
    assert_eq!(all.matches("restic").count(), 1, "{all}");
    assert!(all.contains("   2  restic is not installed\n"), "{all}");
    assert_eq!(all.matches(".ci/install tests/run").count(), 1, "{all}");
    assert!(
        all.ends_with("4 passed, 0 failed; 4 of them skipped some or all of their checks\n"),
        "{all}"
    );
    assert!(!summary("copies").contains(".ci/install"), "no package gives a kernel btrfs");
}
