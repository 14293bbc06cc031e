//! The contract's own rules.

use palisade_provider::{Budget, Config, Definition, Install, Key, Kind, Provider, scrub};
use palisade_provider_emulator::hcloud::Hcloud;
use serde_json::json;

use crate::{Rig, acme::Acme, install};

fn acme() -> Rig<Hcloud> {
    let config = json!({"token": {"secret": "token"}, "endpoint": "https://acme.test/v1"});
    Rig::new(Hcloud::new(3000), Acme, config, "small", "debian-12")
}

#[test]
fn the_example_adapter_conforms() {
    acme().conforms();
}

#[test]
fn the_suite_reports_every_failure() {
    let mut rig = acme();
    rig.request.offer = "none".into();
    let failures = rig.conformance();
    let cases: Vec<_> = failures.iter().map(|line| line.split(':').next().unwrap()).collect();
    assert_eq!(cases, ["offers", "idempotent-create", "lifecycle"], "{failures:?}");
}

#[test]
fn a_definition_that_breaks_a_rule_is_refused_by_field() {
    let good = || Acme.definition();
    for (bad, field) in [
        (Definition { id: "Acme", ..good() }, "id"),
        (Definition { version: "one", ..good() }, "version"),
        (Definition { provides: &[Kind::Vps, Kind::Vps], ..good() }, "provides"),
        (Definition { capabilities: &[""], ..good() }, "capabilities"),
        (Definition { config: [good().config, good().config].concat(), ..good() }, "config"),
    ] {
        assert!(bad.check().unwrap_err().detail.contains(&format!(": {field} must")), "{field}");
    }
}

#[test]
fn settings_are_checked_without_quoting_them() {
    let given = json!({"token": "canary", "endpoint": "http://192.0.2.1", "other": 1});
    let error = Config::read(&Acme.definition().config, given.as_object().unwrap()).unwrap_err();
    let pointers: Vec<_> = error.problems.iter().map(|problem| &problem.pointer).collect();
    assert_eq!(pointers, ["/config/other", "/config/token", "/config/endpoint"]);
    assert!(!format!("{error:?}").contains("canary"));
}

#[test]
fn any_text_becomes_a_key_that_is_safe_in_a_label() {
    assert_eq!(Key::new("a-1").as_str(), "a-1");
    for text in ["with space, comma", &"a".repeat(64), ""] {
        assert_eq!(Key::new(text).as_str().len(), 40);
    }
}

#[test]
fn messages_lose_secrets_and_their_prefixes() {
    let message = format!("token 'AbCdEfGh12' and p@ss\nand {}", install().token);
    let shown = scrub(&message, &["AbCdEfGh123456".into(), "p@ss".into()]);
    assert_eq!(shown, "token '(hidden)' and (hidden) and palj1.(hidden)");
    assert_eq!(scrub(&"é".repeat(900), &[]).chars().count(), 500);
}

#[test]
fn the_budget_allows_a_burst_and_then_its_rate() {
    let budget = Budget::new(1800);
    (0..900).for_each(|_| budget.spend(0));
    assert_eq!(budget.wait(0), None);
    budget.spend(0);
    assert_eq!(budget.wait(0).unwrap().as_secs(), 2);
}

#[test]
fn values_that_could_break_out_of_a_unit_are_refused() {
    assert!(!install().script().unwrap().contains(&install().token));
    for bad in [
        Install { servers: vec!["a:1 --x".into()], ..install() },
        Install { labels: vec!["a=%h".into()], ..install() },
        Install { name: "$x".into(), ..install() },
        Install { pins: vec![], ..install() },
        Install { binary_url: "http://a/b".into(), ..install() },
    ] {
        assert!(bad.script().is_err());
    }
}
