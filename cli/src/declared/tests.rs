use std::{marker::PhantomData, time::Duration};

use palisade_client::{
    BASE, Call,
    stub::{Stub, client},
};
use palisade_contract::{
    Catalog, Check, CliVerb, Registry, Verb,
    cli::{Cell, CliArg, CliColumn, CliWait, Progress},
};
use schemars::JsonSchema;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::*;
use crate::{output::Exit, samples::complete};

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[expect(dead_code, reason = "a shape")]
struct Pet {
    pet: String,
    age_years: i32,
    tame: bool,
    tags: Vec<String>,
    password: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "a shape")]
struct Clash {
    pet: String,
    timeout: u32,
}

impl Check for Pet {}
impl Check for Clash {}

/// A plugin with these commands, whose methods have the input `I`.
struct Pets<I>(Vec<CliGroup>, PhantomData<fn() -> I>);

impl<I: DeserializeOwned + JsonSchema + Check + 'static> Module for Pets<I> {
    fn name(&self) -> &'static str {
        "pets"
    }

    fn plugin(&self) -> Option<&'static str> {
        Some("pets")
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec!["compute:pets:write"], resource_types: vec![] }
    }

    fn methods(&self) -> Vec<Method> {
        let change =
            |name| Method::mutation("pets", name, "compute:pets:write", |_, _, _: I| Ok(()));
        let get = Method::query("pets", "get", "compute:pets:write", |_, _, _: I| Ok(()));
        vec![
            change("put").rest(Verb::Put, "/pets/{pet}").secret(&["password"]),
            change("remove").rest(Verb::Delete, "/pets/{pet}"),
            get.rest(Verb::Get, "/pets/{pet}"),
        ]
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        self.0.clone()
    }
}

fn short_form(noun: &'static str) -> Vec<CliGroup> {
    CliGroup::of_verbs(vec![CliVerb { noun, verb: "put", method: "pets.put", columns: &[] }])
}

fn group(command: CliCommand) -> Vec<CliGroup> {
    vec![CliGroup::new("pet").command(command).command(CliCommand::new("show", "pets.get"))]
}

fn pets(groups: Vec<CliGroup>) -> Declared {
    Declared::of(&[Arc::new(Pets::<Pet>(groups, PhantomData))])
}

fn parse(declared: &Declared, line: &str) -> Result<ArgMatches, clap::Error> {
    let hand_written = ["join-token", "subscription"].map(Command::new);
    declared
        .extend(Command::new("palisade").subcommands(hand_written))
        .try_get_matches_from(line.split(' '))
}

fn shown(call: Call) -> String {
    format!("{:?}", call.idempotency_key("k"))
}

fn calls(declared: &Declared, line: &str) -> Outcome<Vec<String>> {
    let line = parse(declared, line).unwrap();
    let invocation = declared.find(&line).unwrap();
    invocation.inputs()?.iter().map(|input| invocation.call(input).map(shown)).collect()
}

fn path(pet: &str) -> String {
    format!("{BASE}/plugins/pets/pets/{pet}")
}

#[test]
fn built_in_command_and_flag_names_are_reserved() {
    let root = Command::new("palisade").subcommand(Command::new("workload").alias("wl"));
    let noun = pets(short_form("wl")).check(&root).unwrap_err();
    assert_eq!(noun.detail, "module pets: command wl conflicts with a built-in command");
    let clash = Declared::of(&[Arc::new(Pets::<Clash>(short_form("pet"), PhantomData))]);
    let flag = clash.check(&root).unwrap_err();
    assert!(
        flag.detail.contains(r#"subcommand "pet put": --timeout is already in use"#),
        "{flag:?}"
    );
}

#[test]
fn a_built_in_group_joins_the_hand_written_command_unless_a_subcommand_clashes() {
    let root = |own| {
        Command::new("palisade").subcommand(Command::new("pet").subcommand(Command::new(own)))
    };
    let declared =
        pets(vec![CliGroup::new("pet").built_in().command(CliCommand::new("show", "pets.get"))]);
    declared.check(&root("feed")).unwrap();
    let is_declared = |line: &str| {
        let line = declared.extend(root("feed")).try_get_matches_from(line.split(' ')).unwrap();
        declared.find(&line).is_some()
    };
    assert!(is_declared("palisade pet show rex") && !is_declared("palisade pet feed"));

    let clash = declared.check(&root("show")).unwrap_err();
    assert_eq!(clash.detail, "module pets: command pet show conflicts with a built-in command");
}

#[test]
fn flags_have_their_field_types_and_secret_fields_get_no_flag() {
    let declared = pets(short_form("pet"));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "password: x\nageYears: 9\n").unwrap();
    let body = json!({"ageYears": -3, "password": "x", "tags": ["1", "y"], "tame": true});
    for flag in ["--input", "-f"] {
        let line = "palisade pet put --tame a/b --age-years -3 --tags 1 --tags y";
        let line = format!("{line} {flag} {}", file.path().display());
        let wanted = Call::put(path("a%2Fb")).json(body.clone());
        assert_eq!(calls(&declared, &line).unwrap(), [shown(wanted)]);
    }
    assert!(parse(&declared, "palisade pet put a --password x").is_err());
}

#[test]
fn a_file_can_hold_the_whole_input() {
    let declared = pets(group(CliCommand::new("apply", "pets.put").args([]).file()));
    let file = tempfile::NamedTempFile::new().unwrap();
    let line = format!("palisade pet apply -f {} --dry-run", file.path().display());
    std::fs::write(&file, "\u{feff}pet: rex\r\ntame: true\r\n").unwrap();
    let wanted = Call::put(path("rex")).json(json!({"tame": true})).dry_run(true);
    assert_eq!(calls(&declared, &line).unwrap(), [shown(wanted)]);
    for nameless in ["tame: true\n", "pet:\ntame: true\n"] {
        std::fs::write(&file, nameless).unwrap();
        assert_eq!(calls(&declared, &line).unwrap_err().detail, "the input has no field pet");
    }
}

#[test]
fn a_file_keeps_text_as_written_and_cannot_repeat_a_key() {
    let declared = pets(group(CliCommand::new("apply", "pets.put").args([]).file()));
    let file = tempfile::NamedTempFile::new().unwrap();
    let line = format!("palisade pet apply -f {}", file.path().display());
    std::fs::write(&file, "pet: 1.10\n<<: {ageYears: 3}\ntags: [2.50, true]\n").unwrap();
    let wanted = Call::put(path("1.10")).json(json!({"ageYears": 3, "tags": ["2.50", "true"]}));
    assert_eq!(calls(&declared, &line).unwrap(), [shown(wanted)]);
    for (text, reason) in [
        ("pet: a\npet: b\n", ":2:1: not valid YAML: the key `pet` appears twice"),
        ("pet: a\n---\npet: b\n", " contains 2 documents, but this command reads one"),
        ("# nothing\n", " is empty"),
        ("rex\n", " is not a YAML, JSON or TOML object"),
    ] {
        std::fs::write(&file, text).unwrap();
        let detail = calls(&declared, &line).unwrap_err().detail;
        assert!(detail.ends_with(reason), "{detail}");
    }
}

#[test]
fn rm_takes_several_names_and_apply_several_files() {
    let rm = CliCommand::new("rm", "pets.remove").args([CliArg::positional("pet", "")]);
    let wanted = ["a", "b"].map(|pet| shown(Call::delete(path(pet))));
    assert_eq!(calls(&pets(group(rm)), "palisade pet rm a b").unwrap(), wanted);

    let dir = tempfile::tempdir().unwrap();
    let flags = ["a", "b"].map(|pet| {
        std::fs::write(dir.path().join(pet), format!("pet: {pet}\n")).unwrap();
        format!("-f {}", dir.path().join(pet).display())
    });
    let flags = flags.join(" ");
    let declared = pets(group(CliCommand::new("apply", "pets.put").args([]).file()));
    let wanted = ["a", "b"].map(|pet| shown(Call::put(path(pet)).json(json!({}))));
    assert_eq!(calls(&declared, &format!("palisade pet apply {flags}")).unwrap(), wanted);
    let named = calls(&pets(short_form("pet")), &format!("palisade pet put a {flags}"));
    assert_eq!(named.unwrap_err().exit, Exit::Usage);
}

#[test]
fn each_value_makes_a_call_and_may_have_its_kind_before_it() {
    let args = [CliArg::each("pet", ""), CliArg::flag("ageYears", "").long("after").seconds()];
    let declared = pets(group(CliCommand::new("rm", "pets.remove").alias("remove").args(args)));
    let wanted = ["a", "b"].map(|pet| shown(Call::delete(path(pet)).query("ageYears", 90)));
    assert_eq!(calls(&declared, "palisade pet remove a pet/b --after 1m30s").unwrap(), wanted);
    assert!(parse(&declared, "palisade pet rm a --after 1.5s").is_err());
}

#[test]
fn the_registry_refuses_a_declaration_that_does_not_fit_its_method() {
    let put = || CliCommand::new("put", "pets.put").args([CliArg::positional("pet", "")]);
    for (command, rule) in [
        (put().args([CliArg::flag("colour", "")]), "input has no field colour"),
        (put().args([CliArg::flag("password", "")]), "field password is secret"),
        (put().args([CliArg::flag("pet", "")]), "field pet has two arguments"),
        (put().args([CliArg::flag("tame", "").required_unless("x")]), "names x"),
        (put().alias("show"), "registered twice"),
        (put().wait(CliWait::new("put", |_| Progress::Done)), "must return one record"),
        (CliCommand::new("put", "pets.put").args([]), "path parameter pet needs"),
    ] {
        let module = Arc::new(Pets::<Pet>(group(command), PhantomData));
        let error = Registry::new(vec![module]).err().unwrap();
        assert!(error.detail.contains(rule), "{rule}: {error}");
    }
}

/// Runs the waiting of `pet rm rex` against a server with these responses.
async fn waited(responses: Vec<(u16, Value)>) -> Outcome<Value> {
    let wait = CliWait::new("show", |pet| match pet["state"].as_str() {
        Some("stuck") => Progress::Failed("rex is stuck".to_owned()),
        Some("gone") => Progress::Done,
        _ => Progress::Waiting("rex is leaving".to_owned()),
    });
    let declared = pets(group(CliCommand::new("rm", "pets.remove").wait(wait.clone())));
    let line = parse(&declared, "palisade pet rm rex").unwrap();
    let invocation = declared.find(&line).unwrap();
    let stub = Stub::new(responses);
    let client = client(vec![stub.address()], Duration::from_secs(30));
    let (session, input) = (Session::new(Global::default()), &invocation.inputs()?[0]);
    let outcome = invocation.wait(&session, &client, &wait, input, json!("response")).await;
    assert!(stub.seen()[0].line.starts_with(&format!("GET {}", path("rex"))));
    outcome
}

#[tokio::test]
async fn waiting_ends_when_the_change_is_done_or_failed_or_the_record_is_gone() {
    let state = |state| (200, json!({ "state": state }));
    assert_eq!(waited(vec![state("leaving"), state("gone")]).await.unwrap()["state"], "gone");
    let failure = waited(vec![state("stuck")]).await.unwrap_err();
    assert_eq!((failure.exit, failure.detail.as_str()), (Exit::Error, "rex is stuck"));
    assert!(failure.hint.unwrap().contains("palisade pet show rex"));
    let gone = (404, json!({"code": "NOT_FOUND", "detail": "no rex"}));
    assert_eq!(waited(vec![gone]).await.unwrap(), "response");
}

fn rendered(columns: &[CliColumn], records: &[Value], wide: bool) -> String {
    output::tabulate_at(records, wide, "2026-01-01T00:03:00Z".parse().unwrap(), columns).render()
}

#[test]
fn an_empty_table_of_other_rows_does_not_say_that_the_kind_has_no_records() {
    let empty = |name: &'static str| {
        let command = CliCommand::new(name, "pets.get").columns([CliColumn::text("DAY", "/day")]);
        super::table::layout(&CliGroup::new("pet"), &command).empty
    };
    assert_eq!([empty("ls"), empty("usage")], [None, Some("nothing to show")]);
}

#[test]
fn cells_are_formatted_and_a_missing_value_is_a_dash() {
    let columns = [
        CliColumn::new("SIZE", Cell::Size("/bytes")),
        CliColumn::new("STATUS", Cell::Status("/state", "/reason")),
        CliColumn::new("TAGS", Cell::List("/tags")),
    ];
    let full =
        json!({"bytes": 1536, "state": "failed", "reason": "disk\nfull", "tags": ["a", "b"]});
    insta::assert_snapshot!(rendered(&columns, &[full, json!({"state": "ready"})], false), @r"
    SIZE    STATUS               TAGS
    1.5KiB  failed (disk\nfull)  a,b
    -       ready                -
    ");
}

#[test]
fn tenants_and_their_usage_are_tables() {
    let tenant = &palisade_tenancy::Tenancy::default().cli_groups()[0];
    let acme = json!({
        "name": "acme", "tenant": "acme", "state": "active", "weight": 2,
        "quotas": {"workloads": null, "instances": 4, "cpu": 2.5, "memory": 1_073_741_824_u64},
        "used": {"workloads": 1, "instances": 3, "cpu": 1.5, "memory": 805_306_368},
        "left": {"workloads": null, "instances": 1, "cpu": 1.0, "memory": 268_435_456},
        "suspended": null, "deleted": null, "createdBy": "token/ops",
        "createdAt": "2026-01-01T00:00:00.000Z", "revision": 7, "isolation": {"enabled": true},
    });
    let mut gone = acme.clone();
    gone["name"] = json!("gone");
    gone["state"] = json!("deleting");
    gone["deleted"] = json!({"waiting": ["inventory", "workloads"]});
    insta::assert_snapshot!(rendered(&tenant.columns, &[acme.clone(), gone], true), @r"
    NAME  STATE     WORKLOADS  INSTANCES  CPU      MEMORY       AGE  CREATED-BY  REASON  LEFT                  ISOLATED  WEIGHT
    acme  active    1          3/4        1.5/2.5  768MiB/1GiB  3m   token/ops   -       -                     yes       2
    gone  deleting  1          3/4        1.5/2.5  768MiB/1GiB  3m   token/ops   -       inventory, workloads  yes       2
    ");
    let usage = tenant.commands.iter().find(|command| command.name == "usage").unwrap();
    insta::assert_snapshot!(rendered(&usage.columns, &usage.rows.unwrap()(&acme), false), @r"
    QUOTA      USED    ALLOWED  LEFT
    workloads  1       -        -
    instances  3       4        1
    cpu        1.5     2.5      1
    memory     768MiB  1GiB     256MiB
    ");
}

#[test]
fn quotas_that_are_not_named_are_not_sent() {
    let declared = Declared::of(&[Arc::new(palisade_tenancy::Tenancy::default())]);
    let line = "palisade tenants update tenant/acme";
    let body = json!({"quotas": {"instances": 4, "memory": null}});
    let wanted = shown(Call::patch(format!("{BASE}/tenants/acme")).json(body));
    assert_eq!(calls(&declared, &format!("{line} --instances 4 --memory none")).unwrap(), [wanted]);
    assert_eq!(calls(&declared, line).unwrap_err().exit, Exit::Usage);
}

#[test]
fn roles_show_how_many_actions_they_allow_and_with_wide_which() {
    let columns = &palisade_iam::Iam::new(None).cli_groups()[0].columns;
    let roles = [
        json!({"name": "viewer", "builtIn": true, "description": "reads everything",
            "actions": ["compute:nodes:read", "compute:workloads:read"]}),
        json!({"name": "scaler", "builtIn": false, "description": "",
            "actions": ["compute:workloads:scale"]}),
    ];
    insta::assert_snapshot!(rendered(columns, &roles, false), @r"
    NAME    BUILT IN  ACTIONS  DESCRIPTION
    viewer  yes       2        reads everything
    scaler  no        1        -
    ");
    assert!(rendered(columns, &roles, true).contains("compute:nodes:read,compute:workloads:read"));
}

#[test]
fn tokens_and_principals_are_tables() {
    let groups = palisade_iam::Iam::new(None).cli_groups();
    let token = |name: &str, roles: &[&str], principal: &str, used: Value| {
        complete::<palisade_iam::api::TokenRecord>(json!({
            "id": "abc", "name": name, "roles": roles, "principal": principal, "status": "active",
            "createdAt": "2026-01-01T00:00:00.000Z", "lastUsedAt": used,
        }))
    };
    let tokens = [
        token("bootstrap", &["cluster-admin"], "", json!("2026-01-01T00:02:00.000Z")),
        token("ci", &[], "ci", json!(null)),
    ];
    insta::assert_snapshot!(rendered(&groups[2].columns, &tokens, false), @r"
    NAME       ROLES          TENANT  STATUS  LAST USED  EXPIRES  AGE  ID
    bootstrap  cluster-admin  -       active  60s ago    -        3m   abc
    ci         as ci          -       active  never      -        3m   abc
    ");

    let roles = json!([{"role": "viewer", "tenant": ""}, {"role": "scaler", "tenant": "acme"}]);
    let principals = [
        complete::<palisade_iam::api::PrincipalRecord>(
            json!({"name": "ci", "status": "active", "roles": roles}),
        ),
        json!({"name": "later", "status": "active", "roles": "in another form"}),
    ];
    insta::assert_snapshot!(rendered(&groups[3].columns, &principals, false), @r"
    NAME   TENANT  STATUS  ROLES               KEYS  AGE
    ci     -       active  viewer,scaler@acme  any   -
    later  -       active  ?                   ?     -
    ");
}

#[test]
fn commands_are_a_table() {
    let command = |id: &str, state: &str, result: Value| {
        complete::<palisade_commands::api::CommandRecord>(json!({
            "id": id, "nodeName": "node-1", "kind": "acme.paint", "lane": "paint", "state": state,
            "createdAt": "2026-01-01T00:00:00.000Z", "result": result,
        }))
    };
    let all = [
        command("cm_01", "pending", Value::Null),
        command("cm_02", "succeeded", json!({"data": {"coats": 2}})),
        command("cm_03", "failed", json!({"code": "NO_PAINT", "message": "it is dry"})),
    ];
    let columns = &palisade_commands::CommandsModule::default().cli_groups()[0].columns;
    insta::assert_snapshot!(rendered(columns, &all, false), @r#"
    ID     NODE    KIND        LANE   STATE      AGE  RESULT
    cm_01  node-1  acme.paint  paint  pending    3m   -
    cm_02  node-1  acme.paint  paint  succeeded  3m   {"coats":2}
    cm_03  node-1  acme.paint  paint  failed     3m   NO_PAINT: it is dry
    "#);
}

#[test]
fn approvals_are_a_table() {
    let approval = complete::<palisade_approvals::api::ApprovalResponse>(json!({
        "id": "ap_1", "tenant": "acme", "state": "held", "size": 2, "approved": 1, "required": 2,
        "createdBy": "token/abc", "tokenNames": {"token/abc": "ci"}, "createdAt": "2026-01-01T00:00:00.000Z",
        "scope": [{"subject": "workload/web", "kind": "workloads.remove"}],
    }));
    let columns = &palisade_approvals::QuorumModule::default().cli_groups()[0].columns;
    insta::assert_snapshot!(rendered(columns, &[approval], false), @r"
    ID    TENANT  STATE  APPROVED  WHAT                                      BY              AGE
    ap_1  acme    held   1/2       workloads.remove workload/web and 1 more  ci (token/abc)  3m
    ");
}

#[test]
fn subscriptions_and_their_undelivered_events_are_tables() {
    let group = &palisade_events::EventsModule::default().cli_groups()[0];
    let pager = json!({"name": "pager", "tenant": "acme", "state": "failing", "url": "https://pager.test/x",
        "sink": "", "types": ["instance.failed"], "delivered": 7, "waiting": 2, "deadLetters": 0});
    insta::assert_snapshot!(rendered(&group.columns, &[pager], false), @r"
    NAME   TENANT  STATE    TO                    TYPES            DELIVERED  WAITING  DEAD
    pager  acme    failing  https://pager.test/x  instance.failed  7          2        0
    ");

    let event =
        [json!({"id": "acme/sub_1/007", "event": "cl_1-7", "attempts": 3, "retryInMs": 17_400})];
    let table = |name: &str| {
        let command = group.commands.iter().find(|command| command.name == name).unwrap();
        rendered(&command.columns, &event, false)
    };
    assert!(table("deliveries").contains(" 18 s "));
    assert!(table("dead-letters").contains("\n007 "));
}

#[test]
fn only_the_id_of_a_join_token_is_sent_however_it_is_given() {
    let declared =
        Declared::of(&[Arc::new(palisade_inventory::Inventory::new(Duration::from_secs(30)))]);
    let whole = format!("palj1.abc.{}", "s".repeat(43));
    for given in ["abc", "token/abc", "join-token/abc", &whole] {
        let sent = calls(&declared, &format!("palisade join-token rm {given}")).unwrap();
        assert_eq!(sent, [shown(Call::delete(format!("{BASE}/join-tokens/abc")))], "{given}");
    }
}

#[test]
fn a_subscription_may_be_named_with_its_tenant_but_not_with_two() {
    let declared = Declared::of(&[Arc::new(palisade_events::EventsModule::default())]);
    let line = "palisade subscription show acme/pager";
    let wanted = Call::get(format!("{BASE}/subscriptions/pager")).query("tenant", "acme");
    assert_eq!(calls(&declared, line).unwrap(), [shown(wanted)]);
    assert_eq!(calls(&declared, &format!("{line} --tenant lab")).unwrap_err().exit, Exit::Usage);
}
