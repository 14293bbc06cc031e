//! Hetzner Robot, and what has gone wrong for other clients of it.

use std::sync::Arc;

use futures::executor::block_on;
use palisade_provider::{Call, Class, Power, http::Response, ssh};
use palisade_provider_emulator::{
    Fault, private_key,
    robot::{Robot, USER},
};
use palisade_provider_hetzner::HetznerRobot;
use serde_json::{Value, json};

use crate::{Rig, install};

pub fn rig(free: usize, offer: &str, secret: &str) -> Rig<Robot> {
    let config = json!({
        "user": USER, "password": {"secret": secret}, "endpoint": "https://robot.test",
        "allowOrders": offer == "EX44",
    });
    Rig::new(Robot::new(free), HetznerRobot, config, offer, "")
}

#[test]
fn conforms_when_claiming_and_when_ordering() {
    rig(2, "AX41", "token").conforms();
    rig(0, "EX44", "token").conforms();
}

#[test]
fn a_wrong_password_is_sent_once() {
    let rig = rig(1, "AX41", "wrong");
    (0..5).for_each(|_| assert_eq!(rig.create().unwrap_err().class, Class::Unauthenticated));
    assert_eq!(rig.api.api().failed_logins, 1);
}

#[test]
fn a_bare_403_is_the_rate_limit() {
    let rig = rig(1, "AX41", "token");
    rig.api.inject("", 0, Fault::Respond(Response::new(403, Value::Null)));
    assert_eq!(rig.create().unwrap_err().class, Class::RateLimited);
}

#[test]
fn only_a_free_server_is_claimed_and_only_once() {
    let mut rig = rig(1, "AX41", "token");
    rig.api.api().add("");
    // The first claim has reserved the server, and its rename has not arrived.
    rig.api.inject("POST", 0, Fault::Respond(Response::new(502, Value::Null)));
    rig.create().unwrap_err();
    let other = Call::new("k2", 0, Arc::new(rig.journal.sibling("k2")));
    assert_eq!(
        block_on(rig.client.create(&rig.request, &other)).unwrap_err().class,
        Class::SoldOut
    );
    assert_eq!(rig.create().unwrap().id, "1");
    rig.delete("1").unwrap();
    rig.request.offer = "server:2".into();
    assert_eq!(rig.create().unwrap_err().class, Class::Conflict);
}

#[test]
fn a_server_that_was_given_back_is_claimed_again_only_for_the_same_owner() {
    for (owner, other) in [("acme", "acme-2"), ("acme", ""), ("", "acme")] {
        let rig = rig(1, "AX41", "token");
        let call = |owner: &str| {
            let mut call = rig.call();
            call.owner = Some(owner.to_owned());
            call
        };
        let create = |owner: &str| block_on(rig.client.create(&rig.request, &call(owner)));
        let id = create(owner).unwrap().id;
        block_on(rig.client.delete(&id, &call(owner))).unwrap();
        assert!(block_on(rig.client.list(&call(owner))).unwrap().is_empty(), "it is no orphan");

        let refused = create(other).unwrap_err();
        assert_eq!(refused.class, Class::SoldOut);
        assert!(refused.to_string().contains("blkdiscard"), "{refused}");
        assert_eq!(create(owner).unwrap().id, id);
    }
}

#[test]
fn an_order_whose_response_is_lost_is_not_repeated() {
    let rig = rig(0, "EX44", "token");
    rig.api.inject("POST /order", 0, Fault::LoseResponse);
    rig.create().unwrap_err();
    let id = rig.create().unwrap().id;
    assert_eq!((rig.rented(), rig.api.count("POST /order")), (1, 1));
    rig.delete(&id).unwrap();
    assert_eq!(rig.api.api().servers[&1]["cancelled"], true);
}

#[test]
fn ssh_keys_go_into_the_order_and_are_refused_for_a_free_server() {
    let (mut ordering, mut claiming) = (rig(0, "EX44", "token"), rig(1, "AX41", "token"));
    ordering.request.ssh_keys = vec!["ssh-ed25519 AAAA user@host".into()];
    claiming.request.ssh_keys.clone_from(&ordering.request.ssh_keys);
    ordering.create().unwrap();
    assert!(ordering.api.api().ordered_keys().contains(&"ssh-ed25519 AAAA".to_owned()));
    assert_eq!((claiming.create().unwrap_err().class, claiming.rented()), (Class::Unsupported, 0));
    // A machine that becomes a node has the account's key, which the bootstrap delivers.
    claiming.request.ssh_keys = vec![ssh::public_key(&private_key()).unwrap()];
    claiming.create().unwrap();
}

#[test]
fn an_ordered_server_that_someone_renamed_is_not_taken_back() {
    let rig = rig(0, "EX44", "token");
    rig.create().unwrap();
    rig.api.api().servers.get_mut(&1).unwrap()["server_name"] = json!("mail");
    assert_eq!(block_on(rig.client.find(&rig.call())), Ok(None));
    assert_eq!(rig.api.api().servers[&1]["server_name"], "mail");
}

#[test]
fn resets_are_spaced_and_end_unless_the_verified_rescue_system_responds() {
    for (reported, key, name) in [("a", "a", "debian"), ("a", "b", "rescue"), ("", "a", "rescue")] {
        let rig = rig(1, "AX41", "token");
        let machine = rig.create().unwrap();
        rig.api.api().rescue_fingerprint = reported.into();
        rig.host.state().key = key.into();
        rig.host.state().name = name.into();
        let error = rig.finish(async |call| rig.client.identify(&machine, call).await).unwrap_err();
        assert_eq!(error.class, Class::InvalidState);
        assert_eq!(rig.api.api().resets, ["sw", "hw", "hw"]);
        assert!(rig.clock.ms() >= 30 * 60_000);
        assert!(block_on(rig.client.bootstrap(&machine, &install(), &rig.call())).is_err());
    }
}

#[test]
fn the_power_button_is_not_pressed_twice() {
    let rig = rig(1, "AX41", "token");
    let id = rig.create().unwrap().id;
    rig.api.inject("POST /reset", 0, Fault::LoseResponse);
    let stop = || rig.finish(async |call| rig.client.power(&id, Power::GracefulOff, call).await);
    assert!(stop().is_err() && stop().is_ok());
    assert_eq!(rig.api.api().resets, ["power"]);
}
