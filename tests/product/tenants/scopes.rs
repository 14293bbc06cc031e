//! `TEN-12`: every method finds its tenant by one rule.

use futures::executor::block_on;
use palisade_api::envelope::CallOptions;
use palisade_contract::{Code, Handler, Method, Principal, fields, scope};
use palisade_state::Table;
use serde_json::{Value, json};

use super::fixtures::fixtures;
use crate::world::{INTRUDER, Place, VICTIM, World, admin, place};

/// What the name in a method's path means when a cluster-admin gives no tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bare {
    /// The only scope that has it. This is the name of one of the victim's.
    Searched(&'static str),
    /// The cluster's, whoever else has the name.
    Cluster,
    /// No two scopes have the same name or id, or the path has none.
    Unique,
}

/// The field that names what a method acts on, and its meaning.
fn subject(method: &Method) -> (&str, Bare) {
    let field = method.binding.as_ref().and_then(|binding| binding.parameters().next());
    let bare = match (method.group.as_str(), method.name.as_str()) {
        ("instances", "start" | "stop" | "restart" | "rebuild") => {
            return ("workload", Bare::Searched("ledger"));
        }
        ("workloads" | "instances" | "volumes", "list") => Bare::Unique,
        ("workloads", "apply" | "deploy") | ("volumes", "send" | "undelete") => Bare::Cluster,
        ("workloads", _) => Bare::Searched("ledger"),
        ("instances" | "tunnels", _) => Bare::Searched("ledger-1"),
        ("volumes", _) => Bare::Searched("ledger-1.data"),
        _ if field.is_none() => Bare::Unique,
        ("apps" | "schedules" | "secrets" | "services" | "subscriptions" | "deadLetters", _)
        | ("images" | "machines" | "profiles" | "signers" | "uploads", _) => Bare::Cluster,
        ("approvals" | "approvalPolicies" | "commands" | "jobs" | "joinTokens" | "metal", _)
        | ("nodes" | "offers" | "pools" | "principals" | "reservations" | "roleBindings", _)
        | ("routes" | "signinRules" | "tenants" | "workflows", _) => Bare::Unique,
        _ => panic!("say in {} what a bare name means to {}", file!(), method.full_name()),
    };
    (field.unwrap_or_default(), bare)
}

fn methods(world: &World) -> Vec<Method> {
    let all = world.registry.methods().into_iter().map(|(method, _)| method);
    all.filter(|method| fields::names(method).contains("tenant")).collect()
}

/// The tenant that a handler gets from a cluster-admin. Unset counts as the cluster.
fn tenant_of(world: &World, method: &Method, mut input: Value) -> Result<String, Code> {
    let roles = vec!["cluster-admin".to_owned()];
    let admin = Principal { name: "internal/admin".to_owned(), roles, tenant: String::new() };
    let (view, default) = (world.view(), scope::take_default(&mut input).unwrap());
    scope::resolve(&world.cx, &view, (&admin, default), method, &mut input)
        .and_then(|()| scope::search(&world.cx, &view, method, &input))
        .map(|found| found.or(input["tenant"].as_str().map(str::to_owned)).unwrap_or_default())
        .map_err(|error| error.code)
}

/// Gives the cluster a workload, instances and volumes with the names of the victim's.
fn add_namesakes(world: &World) {
    let task = json!({"command": ["true"], "mounts": [{"volume": "data", "path": "data"}]});
    let spec = json!({"workload": "ledger", "name": "ledger", "count": 2, "task": task});
    world.done(&admin(), "workloads.apply", &spec);
    world.settle();
}

fn add_backups(world: &World, tenant: &str) {
    let (table, key) = (Table::new("volume_backups", &[]), format!("{tenant}/ledger-1.data"));
    let known = json!({"store": "default"});
    block_on(world.cx.commit(|tx| Ok(tx.put(&table, &key, &known)?))).unwrap();
}

#[test]
fn every_method_finds_its_tenant_by_the_rule() {
    let Place { world, victim, .. } = &place();
    add_backups(world, VICTIM);
    let volume = world.done(&admin(), "volumes.get", &json!({"volume": "ledger-1.data"}));
    let ids = json!({"workload": victim.workload, "instance": victim.instances[0]["id"], "volume": volume["id"]});
    let methods = methods(world);
    for has_namesakes in [false, true] {
        for method in &methods {
            let check = |input: Value, expected: Result<&str, Code>| {
                let found = tenant_of(world, method, input.clone());
                assert_eq!(found, expected.map(str::to_owned), "{} {input}", method.full_name());
            };
            let (field, bare) = subject(method);
            let name = if let Bare::Searched(name) = bare { name } else { "ledger" };
            match bare {
                Bare::Unique => continue,
                Bare::Cluster => check(json!({field: name}), Ok("")),
                Bare::Searched(_) => {
                    let is_unclear = has_namesakes || method.full_name() == "volumes.import";
                    let expected = if is_unclear { Err(Code::Conflict) } else { Ok(VICTIM) };
                    check(json!({field: name}), expected);
                    check(json!({field: ids[field], "defaultTenant": INTRUDER}), Ok(VICTIM));
                }
            }
            let qualified = format!("{VICTIM}/{name}");
            check(json!({field: name, "defaultTenant": INTRUDER}), Ok(INTRUDER));
            check(json!({field: name, "tenant": "_", "defaultTenant": VICTIM}), Ok(""));
            check(json!({field: format!("_/{name}"), "defaultTenant": VICTIM}), Ok(""));
            check(json!({field: qualified, "defaultTenant": INTRUDER}), Ok(VICTIM));
            check(json!({field: qualified, "tenant": "_"}), Err(Code::InvalidInput));
        }
        add_namesakes(world);
    }
}

/// The handlers follow the rule too: none has a lookup of its own that finds the victim's resources.
#[test]
fn no_handler_takes_a_bare_name_or_the_clusters_scope_for_a_tenants() {
    let Place { world, victim, .. } = &place();
    add_namesakes(world);
    let (mut fixtures, mut tried) = (fixtures(victim), 0);
    for method in methods(world) {
        let (name, (field, bare)) = (method.full_name(), subject(&method));
        let is_change = matches!(method.handler, Handler::Mutation(_));
        // The other handlers would wait for nodes.
        if field == "tenant" || !(is_change || matches!(method.handler, Handler::Query(_))) {
            continue;
        }
        let cases = fixtures.remove(name.as_str()).unwrap_or_default();
        for case in cases.iter().filter(|case| case.input["tenant"] == VICTIM) {
            let is_name = case.input[field].as_str().is_some_and(|given| !given.contains('_'));
            let omitted = (bare != Bare::Unique && is_name).then_some(Value::Null);
            for tenant in omitted.into_iter().chain([json!("_")]) {
                let mut input = case.input.clone();
                input["tenant"] = tenant;
                input.as_object_mut().unwrap().retain(|_, value| !value.is_null());
                match world.call(&admin(), &name, &input, is_change) {
                    // A principal of a tenant can be bound only there.
                    Ok(_) if name == "roleBindings.create" => {}
                    Ok(answer) => {
                        let mut records = answer["items"].as_array().into_iter().flatten();
                        let is_victims = |record: &Value| record["tenant"] == VICTIM;
                        assert!(!is_victims(&answer) && !records.any(is_victims), "{name} {input}");
                    }
                    Err(error) => {
                        let is_refused = error.problems.iter().any(|one| one.pointer == "/tenant");
                        assert!(!is_refused, "{name} {input}: {error:?}");
                    }
                }
                tried += 1;
            }
        }
    }
    assert!(tried > 200, "{tried}");
}

#[test]
fn a_restore_asks_for_the_tenant_if_the_cluster_may_have_backups_of_that_name() {
    let world = &place().world;
    let restore = |store: Option<&str>| {
        let input = json!({"volume": "ledger-1.data", "switch": true, "store": store});
        let refused = world.call(&admin(), "volumes.restore", &input, false).unwrap_err();
        refused.code == Code::Conflict && refused.hint.unwrap().contains("`--tenant _`")
    };
    assert!(restore(None), "nothing says whose backups the store has");
    add_backups(world, VICTIM);
    assert!(!restore(None) && restore(Some("other")));
    add_backups(world, "");
    assert!(restore(None));
}

#[test]
fn every_tenants_trash_and_backups_count_for_every_name_in_a_call() {
    let Place { world, intruder, .. } = &place();
    let put = |table, key: String, row: Value| {
        let table = Table::new(table, &[]);
        block_on(world.cx.commit(|tx| Ok(tx.put(&table, &key, &row)?))).unwrap();
    };
    let delete = |name: &str| {
        let label = json!({"name": name, "tenant": INTRUDER, "lineage": "a", "isOrphan": false});
        let disk = json!({"label": label, "app": "", "generations": [], "trashMs": [2, 3]});
        let row = json!({"node": intruder.node, "id": "vol_1", "tenant": INTRUDER, "name": name,
            "bytes": 1, "createdAtMs": 1, "isOrphan": false, "disk": disk});
        let (key, row) = (format!("{}/vol_1", intruder.node), serde_json::from_value(row).unwrap());
        let table = palisade_instances::disks::DISKS;
        block_on(world.cx.commit(|tx| Ok(tx.put(&table, &key, &row)?))).unwrap();
    };
    let (methods, own) = (methods(world), "ledger-1.data");
    let found = |verb: &str, input: Value| {
        let method = methods.iter().find(|one| one.group == "volumes" && one.name == verb);
        tenant_of(world, method.unwrap(), input)
    };
    let asks = |verb, input| found(verb, input) == Err(Code::Conflict);
    add_backups(world, VICTIM);
    put("volume_backups", format!("{INTRUDER}/saved.data"), json!({"store": "default"}));
    delete("deleted.data");
    assert_eq!(found("restore", json!({"volume": own, "into": "new.data"})).unwrap(), VICTIM);
    assert_eq!(found("import", json!({"volume": "new.data"})).unwrap(), "");
    assert!(asks("restore", json!({"volume": "new.data", "into": own})));
    for other in ["saved.data", "deleted.data"] {
        assert!(asks("restore", json!({"volume": other})), "{other}");
        assert!(asks("restore", json!({"volume": own, "into": other})), "{other}");
        assert!(asks("restore", json!({"volume": own, "with": [other]})), "{other}");
    }
    delete(own);
    assert!(asks("restore", json!({"volume": own})) && asks("remove", json!({"volume": own})));
    delete("deleted.data");
    assert!(!asks("restore", json!({"volume": own})));
    add_backups(world, INTRUDER);
    assert!(asks("restore", json!({"volume": own})));
}

#[test]
fn no_change_goes_on_to_a_tenants_workload_once_the_clusters_is_removed() {
    let world = &place().world;
    let removed = json!({});
    let (table, key) = (Table::new("workload_removed_instances", &[]), "/ledger/1/in_1".to_owned());
    block_on(world.cx.commit(|tx| Ok(tx.put(&table, &key, &removed)?))).unwrap();
    let input = json!({"workload": "ledger"});
    let refused = world.call(&admin(), "workloads.remove", &input, false).unwrap_err();
    assert_eq!(refused.code, Code::Conflict);
    for method in methods(world).iter().filter(|method| method.group != "volumes") {
        let (field, Bare::Searched(name)) = subject(method) else { continue };
        let asks = matches!(method.handler, Handler::Mutation(_)) || method.group == "tunnels";
        let expected = if asks { Err(Code::Conflict) } else { Ok(VICTIM.to_owned()) };
        assert_eq!(
            tenant_of(world, method, json!({field: name})),
            expected,
            "{}",
            method.full_name()
        );
    }
}

#[test]
fn a_retry_gets_its_first_response_although_the_name_has_gone() {
    let world = &place().world;
    let task = json!({"command": ["true"]});
    let spec =
        json!({"workload": "idle", "name": "idle", "tenant": VICTIM, "count": 0, "task": task});
    world.done(&admin(), "workloads.apply", &spec);
    let (input, key) = (json!({"workload": "idle"}), Some("once".to_owned()));
    let options = CallOptions { idempotency_key: key, ..CallOptions::default() };
    let remove = || world.answer(&admin(), "workloads.remove", &input, options.clone()).unwrap();
    let first = remove();
    world.settle();
    world.call(&admin(), "workloads.get", &input, false).unwrap_err();
    assert_eq!(remove(), first);
}

#[test]
fn ids_work_in_the_callers_tenants_and_reveal_nothing_of_others() {
    let Place { mut world, victim, intruder } = place();
    world.done(&admin(), "tenants.create", &json!({"name": "third"}));
    world.done(&admin(), "principals.create", &json!({"name": "both"}));
    for tenant in [VICTIM, "third"] {
        let binding = json!({"principal": "both", "role": "operator", "tenant": tenant});
        world.done(&admin(), "roleBindings.create", &binding);
    }
    let (both, _) = world.principals_token("both");
    for (field, own, other) in [
        ("workload", &victim.workload, &intruder.workload),
        ("job", &victim.job, &intruder.job),
        ("approval", &victim.approval, &intruder.approval),
        ("command", &victim.command, &intruder.command),
        ("node", &victim.node, &intruder.node),
    ] {
        let get =
            |id: &str| world.call(&both, &format!("{field}s.get"), &json!({field: id}), false);
        assert_eq!(get(own).unwrap()["tenant"], VICTIM, "{field}");
        let refusal = |id| format!("{:?}", get(id).unwrap_err()).replace(id, "ID");
        assert_eq!(refusal(other.as_str()), refusal("no-such-id"));
    }
    let bound = &intruder.credentials["operator"];
    for (caller, input, code) in [
        (&both, json!({"workload": "ledger"}), Code::AccessDenied),
        (bound, json!({"workload": format!("{VICTIM}/ledger")}), Code::AccessDenied),
        (bound, json!({"workload": "web", "defaultTenant": VICTIM}), Code::AccessDenied),
        (bound, json!({"workload": "web", "tenant": "_"}), Code::AccessDenied),
        (bound, json!({"workload": "web", "defaultTenant": ""}), Code::InvalidInput),
    ] {
        assert_eq!(
            world.call(caller, "workloads.stop", &input, true).unwrap_err().code,
            code,
            "{input}"
        );
    }
}
