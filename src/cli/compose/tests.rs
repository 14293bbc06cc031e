//! The command lines that users of Compose type.

use super::*;
use crate::Builder;

/// With or without the word `compose`.
const EITHER: &[&str] = &[
    "-f base.yaml -f prod.yaml -p shop --profile jobs --env-file prod.env --project-directory . --dry-run up -d",
    "--context prod --project-name=my_shop up -d --build --remove-orphans",
    "--ansi never --progress plain --parallel -1 up -d --wait --wait-timeout 90",
    "-f - up -d --no-deps --force-recreate api",
    "up -d --scale api=3",
    "-p shop down -v --remove-orphans",
    "-f prod.yaml logs -f --tail=50 api",
    "--env-file prod.env ps -a api",
    "-f prod.yaml exec -T db psql -U shop -c select",
    "-f prod.yaml run --rm -e CI=1 api npm test --watch=false",
    "-f prod.yaml restart api",
    "scale api=3 jobs=1",
    "config --quiet",
    "config --format json -o all.json api",
    "build --pull --no-cache --build-arg REV=1 api",
    "pull --ignore-pull-failures",
    "push api",
    "kill -s SIGUSR1 api",
    "rm -fsv api",
    "ls --format json",
    "images -q",
    "events --json",
    "volumes",
    "port api 8000",
    "stats --no-stream",
    "wait tests",
    "watch",
    "export -o api.tar api",
];

const ONLY_WITH_COMPOSE: &[&str] = &[
    "--timeout 1m -o json down --timeout 5 --dry-run",
    "up --abort-on-container-exit --exit-code-from tests --menu=false",
    "up -d -d --tenant acme",
    "run --rm api ls -l",
    "top api",
    "version --short",
    "--version",
];

fn words(line: &str) -> Vec<OsString> {
    format!("palisade {line}").split(' ').map(OsString::from).collect()
}

#[test]
fn the_usual_command_lines_are_accepted() {
    let root = Builder::new().command();
    let mut own = root.clone();
    let with_word = EITHER.iter().chain(ONLY_WITH_COMPOSE).map(|line| format!("compose {line}"));

    for line in with_word.chain(EITHER.iter().map(|line| (*line).to_owned())) {
        let parsed = match respell(&root, &words(&line)) {
            Line::Own(args) => own.try_get_matches_from_mut(args).map(drop),
            Line::Compose(args) => parse(&root, &args).and_then(|(_, matches)| {
                Global::from_arg_matches(&matches)?;
                ComposeCommand::from_arg_matches(&matches).map(drop)
            }),
        };
        parsed.unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn our_own_commands_keep_their_meaning() {
    let root = Builder::new().command();
    let respelled = |line: &str| respell(&root, &words(line));
    for line in [
        "up",
        "top",
        "run -- ls",
        "-o json volumes ls",
        "volumes -o name ls",
        "events -h",
        "nodes",
        "--context compose ps",
        "--version",
        "-f",
    ] {
        assert_eq!(respelled(line), Line::Own(words(line)));
    }

    assert_eq!(respelled("-f a -pb logs -f"), Line::Own(words("logs --file=a --app=b -f")));
    assert_eq!(respelled("-p b run web"), Line::Compose(words("--app=b run web")));
    assert_eq!(respelled("--context c compose up"), Line::Compose(words("--context=c up")));
}

#[test]
fn the_tree_is_well_formed() {
    let tree = tree(&Builder::new().command());
    for command in tree.get_subcommands() {
        assert!(command.get_about().is_some(), "{} has no help", command.get_name());
    }
    with_switch_values(tree).debug_assert();
}

#[test]
fn a_wrong_command_line_exits_with_1_and_says_where_a_flag_belongs() {
    let (_, outcome) = run(Builder::new().command(), &words("ps --context prod")).unwrap();
    let failure = outcome.unwrap_err();
    assert_eq!(failure.exit, Exit::Error);
    assert!(failure.detail.contains("put '--context' before 'ps'"), "{failure}");
}
