use palisade_contract::{
    Code, Module, Principal,
    restored::{Change, Trust},
};
use palisade_state::Tx;
use serde_json::{Value, json};

use super::{
    sessions::{grant, sign_in},
    world::{World, admin, hash, text},
};
use crate::records::API_TOKENS;

/// Creates a standalone cluster-admin token with the credential `by`, and returns it.
fn create(world: &World, by: &str, name: &str) -> String {
    let input = json!({"secretSha256": hash(7), "name": name, "roles": ["cluster-admin"]});
    let made = world.call_as(&world.present(by).unwrap(), "apiTokens.create", input).unwrap();
    text(made["id"].as_str().unwrap(), 7)
}

/// The admin `leaver` has created `script`, which has created `cron`. Returns those two.
fn with_leaver() -> (World, String, String) {
    let world = World::new();
    let laptop = world.principal(2, "leaver", "", &[("cluster-admin", "")]);
    let script = create(&world, &laptop, "script");
    let cron = create(&world, &script, "cron");
    (world, script, cron)
}

fn disable(world: &World, name: &str) -> Value {
    world.call("principals.update", json!({"principal": name, "disabled": true})).unwrap()
}

fn keep(world: &World, input: Value) -> Value {
    world.call("auth.keep", input).unwrap()["kept"].clone()
}

fn apply(world: &World, changes: &[Change]) {
    let mut tx = Tx::new(world.view());
    for change in changes {
        change.apply(&mut tx).unwrap();
    }
    assert!(world.store.apply(tx.build().unwrap().into()).unwrap().is_applied());
}

fn restore(world: &World) {
    apply(world, &crate::suspensions(&world.view(), &world.view(), Trust::Backup).unwrap());
}

fn has_standing(world: &World, caller: &Principal) -> bool {
    let access = world.cx.ports.access.get().unwrap();
    access.standing(&mut Tx::new(world.view()), &caller.name).is_ok()
}

#[test]
fn the_owner_of_a_chain_of_tokens_is_the_principal_at_its_start() {
    let (world, script, cron) = with_leaver();
    let access = world.cx.ports.access.get().unwrap();
    for token in [script, cron] {
        let owner = access.owner(&world.view(), &world.present(&token).unwrap());
        assert_eq!(owner.unwrap(), "user/leaver");
    }
    assert_eq!(access.owner(&world.view(), &admin()).unwrap(), admin().name);
}

/// `IAM-14`
#[test]
fn the_tokens_of_a_principal_that_leaves_are_suspended_until_they_are_adopted() {
    for (method, input) in [
        ("principals.update", json!({"principal": "leaver", "disabled": true})),
        ("principals.remove", json!({"principal": "leaver"})),
    ] {
        let (world, script, cron) = with_leaver();
        let caller = world.present(&cron).unwrap();
        let left = world.call(method, input).unwrap();
        assert_eq!(left["suspendedTokens"], json!(["api-token/cron", "api-token/script"]));
        assert!(!has_standing(&world, &caller));

        let refused = world.present(&script).unwrap_err();
        assert_eq!(refused.code, Code::Unauthenticated);
        assert!(refused.hint.unwrap().contains("`palisade auth keep api-token/script`"));
        let findings = world.module.self_check(&world.cx, &world.view()).unwrap();
        assert!(findings[0].message.contains("api-token/cron"), "{findings:?}");

        assert_eq!(keep(&world, json!({"credentials": ["script"]})), json!(["api-token/script"]));
        assert!(world.present(&script).is_ok() && world.present(&cron).is_err());
    }
}

#[test]
fn a_token_that_was_adopted_or_that_another_principal_created_stays_valid() {
    let (world, script, _) = with_leaver();
    let leaver = world.present(&script).unwrap();
    world.call_as(&leaver, "principals.create", json!({"name": "heir"})).unwrap();
    world
        .call("roleBindings.create", json!({"principal": "heir", "role": "cluster-admin"}))
        .unwrap();
    let input = json!({"secretSha256": hash(3), "name": "heir", "principal": "heir"});
    let heir = world.call_as(&leaver, "apiTokens.create", input).unwrap();
    let of_heir = create(&world, &text(heir["id"].as_str().unwrap(), 3), "of-heir");
    keep(&world, json!({"credentials": ["api-token/script"]}));

    assert_eq!(disable(&world, "leaver")["suspendedTokens"], json!(["api-token/cron"]));
    assert!(world.present(&script).is_ok() && world.present(&of_heir).is_ok());
}

#[test]
fn a_rotation_suspends_nothing_and_does_not_hide_the_creator() {
    for is_of_earlier_release in [false, true] {
        let (world, script, cron) = with_leaver();
        let first = world.present(&script).unwrap().name.replace("token/", "");
        world.call("apiTokens.revoke", json!({"token": "script"})).unwrap();
        world.call("apiTokens.revoke", json!({"token": "leaver"})).unwrap();
        let forget = world.commit(|tx| {
            tx.delete(&API_TOKENS, &first)?;
            for (id, mut row) in tx.scan(&API_TOKENS, &[])? {
                row.owner.take_if(|_| is_of_earlier_release);
                tx.put(&API_TOKENS, &id, &row)?;
            }
            Ok(())
        });
        forget.unwrap();
        assert!(world.present(&cron).is_ok());

        assert_eq!(disable(&world, "leaver")["suspendedTokens"], json!(["api-token/cron"]));
    }
}

#[test]
fn the_last_admin_token_is_not_suspended() {
    let (world, script, cron) = with_leaver();
    world.call("apiTokens.revoke", json!({"token": "boot"})).unwrap();

    let left = world.call("principals.remove", json!({"principal": "leaver"})).unwrap();
    let spared = if left["lastAdminToken"] == "script" { [true, false] } else { [false, true] };
    assert_eq!([&script, &cron].map(|token| world.present(token).is_ok()), spared, "{left}");
}

#[test]
fn disabling_admin_suspends_nothing() {
    let world = World::new();
    let root = Principal { name: "user/admin".to_owned(), ..admin() };
    let input = json!({"secretSha256": hash(2), "name": "rescue", "roles": ["cluster-admin"]});
    world.call_as(&root, "apiTokens.create", input).unwrap();
    assert!(disable(&world, "admin")["suspendedTokens"].is_null());
}

/// `IAM-15`
#[test]
fn a_token_that_a_leaver_created_for_another_principal_is_listed_and_stays_valid() {
    let (world, script, _) = with_leaver();
    world.principal(3, "bot", "", &[("operator", "")]);
    let input = json!({"secretSha256": hash(8), "name": "deploy", "principal": "bot"});
    let made = world.call_as(&world.present(&script).unwrap(), "apiTokens.create", input).unwrap();

    assert_eq!(disable(&world, "leaver")["tokensOfOthers"], json!(["deploy"]));
    assert!(world.present(&text(made["id"].as_str().unwrap(), 8)).is_ok());
}

#[test]
fn keeping_what_a_restore_suspended_revives_no_token_of_a_principal_that_has_left() {
    for leaves_before_backup in [true, false] {
        let (world, script, _) = with_leaver();
        if leaves_before_backup {
            disable(&world, "leaver");
        }
        restore(&world);
        // This stands for the new admin token of a real restore.
        keep(&world, json!({"credentials": ["api-token/boot"]}));
        disable(&world, "leaver");

        keep(&world, json!({"restored": true}));
        assert!(world.present(&text("boot", 1)).is_ok() && world.present(&script).is_err());
    }
}

#[test]
fn a_token_that_is_kept_after_a_restore_keeps_its_owner() {
    let (world, script, _) = with_leaver();
    let caller = world.present(&script).unwrap();
    restore(&world);
    assert!(has_standing(&world, &caller), "a deploy that it has begun continues");
    keep(&world, json!({"restored": true}));
    assert!(world.present(&script).is_ok());

    disable(&world, "leaver");
    assert!(world.present(&script).is_err());
}

#[test]
fn a_restore_suspends_certificates_and_sign_in_rules() {
    let world = World::new();
    world.call("principals.create", json!({"name": "ci", "keys": [hash(4)]})).unwrap();
    let rule = grant(&world, admin(), "viewer").unwrap();
    restore(&world);

    let refused = sign_in(&world, &rule, "first").unwrap_err();
    assert!(refused.detail.starts_with("signin-rule/rule is suspended"), "{refused}");
    let kept = keep(&world, json!({"restored": true}));
    assert_eq!(kept, json!(["api-token/bootstrap", "principal/ci", "signin-rule/rule"]));
    sign_in(&world, &rule, "second").unwrap();
}

/// `IAM-1`, `IAM-15`
#[test]
fn only_its_holder_learns_of_a_suspension_and_only_a_cluster_admin_ends_it() {
    let world = World::new();
    let actions = json!({"name": "clerk", "actions": ["compute:api-tokens:write"]});
    world.call("roles.create", actions).unwrap();
    let clerk = world.present(&world.principal(2, "clerk", "", &[("clerk", "")])).unwrap();
    restore(&world);

    let refusal = |token: &str| world.present(token).unwrap_err().detail;
    assert_eq!(refusal(&text("boot", 9)), refusal(&text("unknown", 9)));
    let refused = world.call_as(&clerk, "auth.keep", json!({"restored": true})).unwrap_err();
    assert_eq!(refused.code, Code::AccessDenied);

    world.call("apiTokens.revoke", json!({"token": "clerk"})).unwrap();
    let refused = world.call("auth.keep", json!({"credentials": ["clerk"]})).unwrap_err();
    assert_eq!(refused.code, Code::NotFound);
}
