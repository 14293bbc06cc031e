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
        let row =
            GrantRow { rule: id.into(), role: role.into(), tenant: tenant.into(), suspended: None };
        world.commit(|tx| Ok(tx.put(&GRANTS, &id.to_owned(), &row)?)).unwrap();
    }
    world
}

/// Returns the principal's name and the session's token.
fn sign_in(world: &World, is_job: bool, grants: &str) -> Result<(String, String)> {
    sign_in_as(world, Identity { is_job, ..Identity::default() }, grants)
}

fn sign_in_as(world: &World, mut identity: Identity, grants: &str) -> Result<(String, String)> {
    identity.grants = grants.split(' ').map(str::to_owned).collect();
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
    let cases: [(&[&str], &str); 6] = [
        (&["operator@shop viewer@lab"], ""),
        (&["operator@shop", "operator@lab", "operator@shop operator@lab"], ""),
        (&["viewer@lab", "operator@shop viewer@lab"], "lab"),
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
fn a_removed_rule_does_not_move_an_open_session_to_another_tenant() {
    let world = with_rules();
    sign_in(&world, false, "operator@shop").unwrap();
    let (_, token) = sign_in(&world, false, "operator@shop operator@lab").unwrap();
    world.commit(|tx| Ok(tx.delete(&GRANTS, &"operator@shop".to_owned())?)).unwrap();
    let who = world.present(&token).unwrap();
    assert_eq!(default_tenant(&world.view(), &who).unwrap(), "shop");
    assert!(!world.may(&who, "compute:workloads:write", "shop"));
}

#[test]
fn a_person_with_a_binding_stays_in_its_tenant() {
    for is_old in [false, true] {
        let world = with_rules();
        let (name, _) = sign_in(&world, false, "viewer@shop").unwrap();
        let binding = json!({"principal": name, "role": "operator", "tenant": "shop"});
        world.call("roleBindings.create", binding).unwrap();
        if is_old {
            let mut row = sessions::SIGNINS.get(&world.view(), &name).unwrap().unwrap().value;
            let key = format!("{}/{}", row.identity, std::mem::take(&mut row.tenant));
            world.commit(|tx| Ok(tx.put(&sessions::SIGNINS, &name, &row)?)).unwrap();
            world.commit(|tx| Ok(tx.delete(&crate::signin_scope::HOMES, &key)?)).unwrap();
        }
        let (_, token) = sign_in(&world, false, "viewer@shop operator@lab").unwrap();
        assert_eq!(default_tenant(&world.view(), &world.present(&token).unwrap()).unwrap(), "shop");
    }
}

#[test]
fn a_job_with_a_new_subject_stays_in_its_projects_tenant_or_has_none() {
    let (world, both) = (with_rules(), "operator@shop operator@lab");
    for (project, subject, grants, expected) in [
        ("theirs", "a", "operator@lab", "lab"),
        ("ours", "b", both, ""),
        ("ours", "c", "operator@shop", "shop"),
        ("ours", "d", both, "shop"),
        // The tenant has replaced its rule.
        ("ours", "e", "viewer@shop operator@lab", "shop"),
        ("ours", "f", "operator@lab", "lab"),
        ("ours", "g", both, ""),
        ("ours", "d", both, "shop"),
        ("", "h", "operator@lab", "lab"),
        ("", "i", both, ""),
    ] {
        let job = Identity {
            is_job: true,
            project: project.into(),
            subject: subject.into(),
            ..Identity::default()
        };
        let who = world.present(&sign_in_as(&world, job, grants).unwrap().1).unwrap();
        assert_eq!(default_tenant(&world.view(), &who).unwrap(), expected, "{subject}");
    }
}

#[test]
fn a_job_keeps_a_binding_when_another_tenant_removes_its_rule() {
    for (removed, is_kept) in [("viewer@lab", true), ("operator@shop", false), ("viewer@", false)] {
        let world = with_rules();
        let (name, _) = sign_in(&world, true, &format!("viewer@shop {removed}")).unwrap();
        let binding = json!({"principal": name, "role": "operator", "tenant": "shop"});
        world.call("roleBindings.create", binding).unwrap();
        assert!(!may_deploy(&world, true, "viewer@shop", "shop"));
        world.commit(|tx| Ok(tx.delete(&GRANTS, &removed.to_owned())?)).unwrap();
        assert_eq!(may_deploy(&world, true, "viewer@shop", "shop"), is_kept, "{removed}");
        assert_eq!(may_deploy(&world, true, "viewer@shop operator@lab", "shop"), is_kept);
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

#[test]
fn a_tenant_binds_only_those_who_sign_in_to_it() {
    let world = with_rules();
    let lab = world.present(&world.principal(2, "boss", "lab", &[("tenant-admin", "")])).unwrap();
    let (name, _) = sign_in(&world, false, "viewer@ viewer@shop").unwrap();
    let input = json!({"principal": name, "role": "operator"});
    let bind = || world.call_as(&lab, "roleBindings.create", input.clone());
    assert_eq!(bind().unwrap_err().code, palisade_contract::Code::NotFound);
    sign_in(&world, false, "viewer@shop viewer@lab").unwrap();
    bind().unwrap();
    assert!(may_deploy(&world, false, "viewer@shop viewer@lab", "lab"));
    assert!(!may_deploy(&world, false, "viewer@shop viewer@lab", "shop"));
    assert!(!may_deploy(&world, false, "viewer@shop", "lab"));
}
