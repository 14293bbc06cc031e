//! Which command lines parse, and which services they mean.

use clap::{FromArgMatches, Subcommand};
use serde_json::json;

use super::{
    Command,
    power::{Services, signal_name},
};
use crate::commands::app::{responses::AppRecord, target::Target};

fn parse(line: &str) -> Result<Command, clap::Error> {
    let root = Command::augment_subcommands(clap::Command::new("compose").no_binary_name(true));
    Command::from_arg_matches(&root.try_get_matches_from(line.split(' '))?)
}

#[test]
fn the_flags_of_compose_parse() {
    for line in [
        "run --rm -it -p 8080:80 -v ./:/x -l a=b --pull policy web",
        "run -dT --interactive=false --service-ports --build --no-deps web true",
        "exec -it -u root --index 2 web sh -c true",
        "exec --no-TTY -d web true",
        "cp -L --index=1 web:/a -",
        "attach --no-stdin --sig-proxy=false web",
        "start --wait --wait-timeout 5",
        "restart --timeout 0 --no-deps web db",
        "kill -s SIGHUP web",
        "pause web",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
    for line in ["run -P -p 80 web", "exec web", "kill -s STOP"] {
        assert!(parse(line).is_err(), "{line}");
    }
    assert_eq!(signal_name("9").unwrap(), "KILL");
}

#[test]
fn flags_after_the_service_belong_to_its_command() {
    let Command::Run(run) = parse("run -T web -u root").unwrap() else { panic!() };
    let request = run.flags.request().unwrap();
    assert_eq!(request["command"], json!(["-u", "root"]));
    assert!(request["user"].is_null());
}

fn shop() -> Services {
    let members = ["db", "api", "web", "cron", "orphan"]
        .map(|name| json!({"kind": "workload", "service": name}));
    let declared = json!({
        "db": {},
        "api": {"depends_on": {"db": {"restart": true}}},
        "web": {"depends_on": {"api": {"restart": true}}},
        "cron": {"depends_on": {"db": {}}},
        "proxy": {"network_mode": "service:web"},
        "new": {},
    });
    let app = AppRecord::sample(json!({ "members": members }));
    Services { target: Target::default(), app, declared }
}

#[test]
fn a_command_means_the_enabled_services_that_are_deployed() {
    assert_eq!(shop().choose(&[]).unwrap(), ["db", "api", "web", "cron"]);
    assert!(shop().choose(&["new".to_owned()]).unwrap().is_empty());
    assert!(shop().choose(&["typo".to_owned()]).is_err());
    assert!(shop().choose(&["proxy".to_owned()]).is_err());
}

#[test]
fn a_restart_reaches_only_the_dependents_that_ask_for_it() {
    assert_eq!(shop().with_dependents(vec!["db".to_owned()]), ["db", "api", "web"]);
}

#[test]
fn the_advice_for_pause_stops_only_the_named_services() {
    let Command::Pause(pause) = parse("pause web db").unwrap() else { panic!() };
    assert!(format!("{:?}", pause.refuse()).contains("`palisade compose stop web db`"));
}
