use palisade_contract::{Code, MethodContext, Principal, Result};
use serde_json::json;

use super::world::{World, admin, hash, text};
use crate::{
    Held,
    sessions::{self, Identity},
};

pub(super) fn grant(world: &World, who: Principal, role: &str) -> Result<String> {
    let context = world.cx.clone();
    let cx = MethodContext {
        context,
        principal: who,
        request_id: String::new(),
        dry_run: false,
        if_match: None,
    };
    let held = Held { role: role.to_owned(), tenant: String::new() };
    world.commit(|tx| sessions::add_grant(&cx, tx, "rule", &held))
}

/// Returns the principal's name and the session's token.
pub(super) fn sign_in(world: &World, grant: &str, once: &str) -> Result<(String, String)> {
    let identity = Identity {
        label: "Ада 7".into(),
        grants: [grant.to_owned()].into(),
        ..Identity::default()
    };
    world.commit(|tx| {
        let name = sessions::record(tx, &identity)?.unwrap();
        sessions::start(tx, &name, once, &hash(9), 8 * 3_600_000)
    })?;
    let session = sessions::started(&world.view(), once, &hash(9))?.unwrap();
    Ok((session.principal, text(&session.id, 9)))
}

#[test]
fn a_rule_cannot_grant_more_than_its_writer_has() {
    let world = World::new();
    let operator = world.present(&world.principal(2, "op", "", &[("operator", "")])).unwrap();
    assert!(grant(&world, operator.clone(), "viewer").is_ok());
    assert_eq!(grant(&world, operator, "cluster-admin").unwrap_err().code, Code::AccessDenied);
}

#[test]
fn a_session_is_not_the_admin_access_that_must_remain() {
    let world = World::new();
    let (name, _) = sign_in(&world, &grant(&world, admin(), "viewer").unwrap(), "1").unwrap();
    world.call("roleBindings.create", json!({"principal": name, "role": "cluster-admin"})).unwrap();
    let refused = world.call("apiTokens.revoke", json!({"token": "boot"})).unwrap_err();
    assert!(refused.detail.contains("last cluster-admin access"), "{refused}");
}

#[test]
fn a_disabled_principal_cannot_sign_in_and_a_removed_one_starts_afresh() {
    let world = World::new();
    let viewer = grant(&world, admin(), "viewer").unwrap();
    let (name, token) = sign_in(&world, &viewer, "1").unwrap();
    assert!(palisade_contract::id::is_name(&name), "{name}");
    let keys = world.call("principals.update", json!({"principal": name, "keys": [hash(3)]}));
    assert_eq!(keys.unwrap_err().code, Code::InvalidState);
    world.call("principals.update", json!({"principal": name, "disabled": true})).unwrap();
    assert_eq!(sign_in(&world, &viewer, "2").unwrap_err().code, Code::AccessDenied);
    let remove = || world.call("principals.remove", json!({"principal": name}));
    assert!(remove().unwrap_err().detail.contains("sign in again"));
    world.call("principals.update", json!({"principal": name, "disabled": false})).unwrap();
    remove().unwrap();
    let (_, new) = sign_in(&world, &viewer, "3").unwrap();
    assert!(world.present(&token).is_err() && world.present(&new).is_ok());
}

#[test]
fn a_principal_has_a_limited_number_of_sessions() {
    let world = World::new();
    let viewer = grant(&world, admin(), "viewer").unwrap();
    let all: Vec<_> =
        (0..130).map(|n| sign_in(&world, &viewer, &n.to_string()).unwrap().1).collect();
    assert_eq!(all.iter().filter(|token| world.present(token).is_ok()).count(), 128);
    assert!(world.present(&all[129]).is_ok());
}
