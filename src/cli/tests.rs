use palisade_cli::usage::{asks_for_json, near, plain};

use super::*;

fn command() -> clap::Command {
    help::lay_out(super::command(&Declared::of(&Builder::new().unchecked())))
}

#[test]
fn the_command_is_well_formed() {
    command().debug_assert();
}

#[test]
fn the_help_is_as_it_was() {
    /// Without the pointer to the global options, which is the same for all.
    fn helps(command: &mut clap::Command, path: &str) -> String {
        let help = command.render_help().to_string();
        let own = help.split("\n\n").filter(|part| !part.starts_with("Run `palisade help --all`"));
        let mut text = format!("# {path}\n{}\n\n", own.collect::<Vec<_>>().join("\n\n").trim_end());
        for verb in command.get_subcommands_mut() {
            let path = format!("{path} {}", verb.get_name());
            text.push_str(&helps(verb, &path));
        }
        text
    }
    let mut command = command().term_width(100);
    command.build();
    insta::assert_snapshot!(command.render_long_help());
    for noun in command.get_subcommands_mut().filter(|noun| !noun.is_hide_set()) {
        let name = noun.get_name().to_owned();
        insta::assert_snapshot!(format!("help_of_{name}"), helps(noun, &name));
    }
}

/// What the program answers to a line that asks for help.
fn help_for(line: &str) -> clap::Error {
    let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
    parse_and_run(&args, Builder::new()).unwrap_err()
}

#[test]
fn the_top_level_help_fits_on_a_screen() {
    let short = help_for("palisade --help").to_string();
    assert!(short.lines().count() <= 37, "{short}");
    for line in ["palisade", "palisade -h", "palisade help"] {
        assert_eq!(help_for(line).to_string(), short, "{line}");
    }
    insta::assert_snapshot!(short);
}

#[test]
fn help_lists_every_command_and_describes_one() {
    let all = help_for("palisade help --all");
    let text = all.to_string();
    assert!(!all.use_stderr() && text.contains("--cacert") && text.contains("Exit codes"));
    for one in command().get_subcommands().filter(|one| !one.is_hide_set()) {
        assert!(text.contains(&format!("\n  {} ", one.get_name())), "{}", one.get_name());
    }
    let of_node_ls = help_for("palisade node ls --help").to_string();
    assert_eq!(help_for("palisade help node ls").to_string(), of_node_ls);
    assert!(help_for("palisade help nothing").use_stderr());
}

#[test]
fn the_released_names_of_renamed_commands_work_and_are_hidden() {
    let parsed = |line: String| {
        let words = std::iter::once("palisade").chain(line.split(' '));
        command().try_get_matches_from(words).unwrap()
    };
    for (old, new, rest) in [
        ("token", "join-token", "create --ttl 1h"),
        ("image", "disk-image", "rm debian"),
        ("plan", "bundle-plan", "web-1 --json"),
        ("job run", "job submit", "-f a.yaml --now"),
        ("workload history", "workload versions", "web"),
    ] {
        let (before, now) = (parsed(format!("{old} {rest}")), parsed(format!("{new} {rest}")));
        assert_eq!(before.subcommand(), now.subcommand(), "{old}");
        let root = command();
        let found = old.split(' ').fold(&root, |above, name| above.find_subcommand(name).unwrap());
        assert!(new.ends_with(found.get_name()), "{old}");
        assert!(found.get_visible_aliases().all(|alias| old.rsplit(' ').next() != Some(alias)));
    }
    let declared = Declared::of(&Builder::new().unchecked());
    assert!(declared.find(&parsed("image ls".into())).is_some());
}

#[test]
fn the_examples_in_the_help_parse() {
    let mut command = command();
    for (name, all) in help::EXAMPLES {
        for args in *all {
            let line = format!("palisade {name} {args}");
            // Every other piece is in quotes, and so is one word.
            let words = line.split('\'').enumerate().flat_map(|(index, piece)| {
                if index % 2 == 1 { vec![piece] } else { piece.split_whitespace().collect() }
            });
            command
                .try_get_matches_from_mut(words)
                .unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }
}

#[test]
fn a_command_in_no_group_is_listed() {
    let root = Cli::command().subcommand(clap::Command::new("widget").about("Manage widgets"));
    let help = help::lay_out(root).render_help().to_string();
    assert!(help.split_once("Other commands:").unwrap().1.contains("Manage widgets"), "{help}");
}

#[test]
fn global_options_work_at_every_level_and_are_shown_at_the_top() {
    for line in ["-o json node ls", "node -o json ls", "node ls -o json", "tenant ls -o json"] {
        let matches = command().get_matches_from(["palisade"].into_iter().chain(line.split(' ')));
        assert_eq!(Global::from_arg_matches(&matches).unwrap().output, Format::Json, "{line}");
    }
    let help = |args: &[&str]| command().try_get_matches_from(args).unwrap_err().to_string();
    assert!(help(&["palisade", "--help"]).contains("--cacert"));
    assert!(!help(&["palisade", "node", "ls", "--help"]).contains("--cacert"));
}

#[test]
fn every_verb_has_help() {
    fn walk(command: &clap::Command, path: &str) {
        assert!(command.get_about().is_some(), "{path} says nothing");
        for sub in command.get_subcommands() {
            walk(sub, &format!("{path} {}", sub.get_name()));
        }
    }
    walk(&command(), "palisade");
}

#[test]
fn an_unknown_command_suggests_a_similar_one() {
    let said = |args: &[&str]| near(command().try_get_matches_from(args).unwrap_err()).to_string();
    for (args, near) in [
        (&["palisade", "workload", "aply"][..], "'apply'"),
        (&["palisade", "wrokload"], "'workload'"),
        (&["palisade", "cluster", "repiar"], "'repair'"),
        (&["palisade", "cluster", "recovr"], "'recover'"),
    ] {
        assert!(said(args).contains(near), "{}", said(args));
    }
    // This is similar to a command by string distance, but the suggestion would mislead.
    let misleading = said(&["palisade", "cluster", "prepare"]);
    assert!(!misleading.contains("similar"), "{misleading}");
}

#[test]
fn a_tip_names_the_current_command() {
    let tip = |line: &str| {
        let args: Vec<OsString> = format!("palisade {line}").split(' ').map(Into::into).collect();
        let text = near(parse(command(), &args).unwrap_err()).to_string();
        text.lines().filter_map(|line| Some(line.split_once("tip: ")?.1)).collect::<String>()
    };
    assert_eq!(tip("cluster leave"), "did you mean 'cluster remove'?");
    assert_eq!(tip("tokn ls"), "did you mean 'join-token'?");
    assert_eq!(tip("-o json imag ls"), "did you mean 'disk-image'?");
    assert_eq!(tip("apply -f web.yaml"), "did you mean 'workload apply'?");
    assert_eq!(tip("rollback web"), "did you mean 'app rollback' or 'workload rollback'?");
    assert_eq!(tip("lock"), "did you mean 'app lock'?");
    assert_eq!(tip("workload rm web --wait"), "");
    assert_eq!(tip("workload rm web -x"), "");
    assert_eq!(tip("workload rm web --dryrun"), "a similar argument exists: '--dry-run'");
    assert_eq!(tip("version --short"), "'--short' is a flag of 'palisade compose version'");
    assert!(tip("run --rm web true").contains("'palisade app run SERVICE COMMAND'"));
    assert_eq!(tip("workload aply"), "a similar subcommand exists: 'apply'");
    assert_eq!(tip("node scale"), "");
    assert!(tip("node add root@a").contains("'palisade cluster install'"));
    assert_eq!(tip("volume-store add s3"), "did you mean 'volume-store set'?");
    assert_eq!(tip("port-forward db 5432"), "did you mean 'instance port-forward'?");
    assert!(tip("system prune").contains("unused images"));
    assert_eq!(tip("app show --app shop"), "pass the app's name without '--app'");
    assert!(tip("api-token create ci --app shop").contains("--role app:APP"));
    assert_eq!(tip("app history shop"), "did you mean 'app show'?");
}

#[test]
fn a_word_from_another_tool_names_our_command() {
    for (word, ours) in [
        ("deploy", "palisade up"),
        ("app deploy", "palisade up"),
        ("rollback", "app rollback"),
        ("status", "ps"),
        ("backup", "cluster backups"),
        ("restore", "app restore"),
        ("snapshot", "app snapshot"),
        ("shell", "palisade exec"),
        ("install", "cluster install"),
    ] {
        let text = help_for(&format!("palisade {word}")).to_string();
        assert!(text.contains(&format!("'{ours}")) && text.matches("tip:").count() == 1, "{text}");
    }
}

#[test]
fn json_output_is_detected_even_if_the_arguments_do_not_parse() {
    let asks = |line: &str| {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        asks_for_json(&words)
    };
    for line in
        ["palisade -o json nod ls", "palisade node ls --nope --output=json", "palisade x -ojson y"]
    {
        assert!(asks(line), "{line}");
    }
    for line in ["palisade node ls", "palisade -o yaml nod", "palisade nod json -o"] {
        assert!(!asks(line), "{line}");
    }
}

#[test]
fn an_invalid_number_gets_a_plain_error() {
    for (args, why) in [
        (&["palisade", "cluster", "remove", "two"][..], "must be a whole number"),
        (&["palisade", "cluster", "remove", "99999999999999999999999"], "out of range"),
        (&["palisade", "event", "ls", "--from", "1x"], "must be a whole number"),
        (&["palisade", "cluster", "transfer-leader", "0"], "0 is not in 1.."),
    ] {
        let said = plain(command().try_get_matches_from(args).unwrap_err()).to_string();
        let usage = format!("Usage: {}", args[..3].join(" "));
        assert!(said.starts_with("error: invalid") && said.contains(why), "{said}");
        assert!(said.contains(&usage) || said.contains("For more information"), "{said}");
    }
}

#[test]
fn an_argument_or_variable_that_is_not_utf8_is_refused_by_name() {
    use std::os::unix::ffi::OsStringExt;
    let bad = || OsString::from_vec(b"secret\xff".to_vec());
    let variable = |name: &str| usage::check_utf8(&[], [(name.into(), bad())]);
    let refused = variable("PALISADE_TOKEN").unwrap_err();
    assert_eq!(refused.detail, "environment variable PALISADE_TOKEN is not valid UTF-8");
    assert!(variable("OTEL_SERVICE_NAME").is_ok() && variable("AWS_ACCESS_KEY_ID").is_err());
    assert_eq!(variable("UNRELATED"), Ok(()));
    let refused = usage::check_utf8(&["palisade".into(), "--dir".into(), bad()], []).unwrap_err();
    assert_eq!((refused.exit, &*refused.detail), (Exit::Usage, "argument 2 is not valid UTF-8"));
}

#[test]
fn only_a_valid_start_of_a_server_skips_the_command_tree() {
    let skips = |line: &str| {
        let args: Vec<std::ffi::OsString> = line.split(' ').map(Into::into).collect();
        super::ServerCli::of(&args).is_some()
    };
    assert!(skips("palisade serve --dir d -o json") && skips("palisade agent run --data-dir d"));
    for other in ["serve --help", "serve --dri d", "agent upgrade", "agent run x", "node ls"] {
        assert!(!skips(&format!("palisade {other}")), "{other}");
    }
}
