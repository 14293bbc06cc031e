use palisade_contract::Result;
use serde_json::json;

use super::world::{World, hash, text};
use crate::{
    records::ROLE_BINDINGS,
    sessions::{self, GRANTS, GrantRow, Identity},
    signin_scope::default_tenant,
};

/// A cluster with a rule for each `ROLE@TENANT`, which is also the ID of its grant.
fn with_rules() -> World {
    let world = World::new();
    for id in ["viewer@", "viewer@lab", "operator@lab", "viewer@shop", "operator@shop"] {
        let (role, tenant) = id.split_once('@').unwrap();
        let row = GrantRow { rule: id.into(), role: role.into(), tenant: tenant.into() };
        world.commit(|tx| Ok(tx.put(&GRANTS, &id.to_owned(), &row)?)).unwrap();
    }
    world
}

/// Returns the principal's name and the session's token.
fn sign_in(world: &World, is_job: bool, grants: &str) -> Result<(String, String)> {
    let grants = grants.split(' ').map(str::to_owned).collect();
    let identity = Identity { is_job, grants, ..Identity::default() };
    let once = world.view().revision().to_string();
    world.commit(|tx| {
        let name = sessions::record(tx, &identity)?.unwrap();
        sessions::start(tx, &name, &once, &hash(9), 3_600_000)
    })?;
    let session = sessions::started(&world.view(), &once, &hash(9))?.unwrap();
    Ok((session.principal, text(&session.id, 9)))
}

fn may_deploy(world: &World, is_job: bool, grants: &str, tenant: &str) -> bool {
    let who = world.present(&sign_in(world, is_job, grants).unwrap().1).unwrap();
    world.may(&who, "compute:workloads:write", tenant)
}

#[test]
fn a_rule_of_a_tenant_activates_no_binding_outside_it() {
    for first in ["viewer@", "viewer@ viewer@lab", "viewer@shop", "viewer@shop viewer@lab"] {
        for is_old in [false, true] {
            let world = with_rules();
            let (name, _) = sign_in(&world, false, first).unwrap();
            let binding = json!({"principal": name, "role": "cluster-admin"});
            world.call("roleBindings.create", binding.clone()).unwrap();
            let (id, mut row) = ROLE_BINDINGS.all(&world.view()).unwrap().remove(0);
            row.value.grants.take_if(|_| is_old);
            world.commit(|tx| Ok(tx.put(&ROLE_BINDINGS, &id, &row.value)?)).unwrap();
            assert!(may_deploy(&world, false, first, ""), "{first}");
            assert!(!may_deploy(&world, false, "viewer@lab", "lab"), "{first}");
            world.call("roleBindings.create", binding).unwrap();
            assert!(may_deploy(&world, false, "viewer@lab", ""), "{first}");
        }
    }
}

#[test]
fn a_job_keeps_its_bindings_and_stays_disabled_when_another_tenant_admits_it() {
    let world = with_rules();
    let (name, _) = sign_in(&world, true, "viewer@shop").unwrap();
    let binding = json!({"principal": name, "role": "operator", "tenant": "shop"});
    world.call("roleBindings.create", binding).unwrap();
    assert!(may_deploy(&world, true, "viewer@shop viewer@lab", "shop"));
    assert!(!may_deploy(&world, true, "viewer@lab", "shop"));
    world.call("principals.update", json!({"principal": name, "disabled": true})).unwrap();
    let refused = sign_in(&world, true, "viewer@shop operator@lab").unwrap_err();
    assert_eq!(refused.detail, format!("principal {name} is disabled"));
}

#[test]
fn another_tenants_rule_does_not_move_the_default_tenant() {
    let cases: [(&[&str], &str); 5] = [
        (&["operator@shop viewer@lab"], "shop"),
        (&["viewer@lab", "operator@shop viewer@lab"], "shop"),
        (&["operator@shop", "operator@shop operator@lab", "operator@shop operator@lab"], "shop"),
        (&["operator@shop operator@lab"], ""),
        (&["operator@shop viewer@"], ""),
    ];
    for (history, expected) in cases {
        for is_job in [false, true] {
            let (world, mut token) = (with_rules(), String::new());
            for grants in history {
                token = sign_in(&world, is_job, grants).unwrap().1;
            }
            let who = world.present(&token).unwrap();
            assert_eq!(default_tenant(&world.view(), &who).unwrap(), expected, "{history:?}");
        }
    }
}

#[test]
fn an_ended_session_stays_ended() {
    let ends: [fn(&World, &str); 3] = [
        |world, _| drop(world.commit(|tx| sessions::record(tx, &Identity::default())).unwrap()),
        |world, _| world.commit(|tx| Ok(tx.delete(&GRANTS, &"viewer@shop".to_owned())?)).unwrap(),
        |world, name| {
            for disabled in [true, false] {
                let input = json!({"principal": name, "disabled": disabled});
                world.call("principals.update", input).unwrap();
            }
        },
    ];
    for end in ends {
        let world = with_rules();
        let (name, old) = sign_in(&world, false, "viewer@shop").unwrap();
        end(&world, &name);
        let (_, new) = sign_in(&world, false, "viewer@lab").unwrap();
        assert!(world.present(&old).is_err() && world.present(&new).is_ok());
    }
}

#[test]
fn a_tenant_sees_who_signs_in_to_it_and_only_their_roles_there() {
    let world = with_rules();
    let lab = world.present(&world.principal(2, "boss", "lab", &[("tenant-admin", "")])).unwrap();
    let (name, _) = sign_in(&world, false, "viewer@ operator@shop").unwrap();
    let get = || world.call_as(&lab, "principals.get", json!({"principal": name}));
    assert!(get().is_err());
    sign_in(&world, false, "operator@shop viewer@lab").unwrap();
    assert_eq!(get().unwrap()["roles"], json!([{"role": "viewer", "tenant": "lab"}]));
    let listed = world.call_as(&lab, "principals.list", json!({})).unwrap().to_string();
    assert!(listed.contains(&name) && !listed.contains("shop"), "{listed}");
}
