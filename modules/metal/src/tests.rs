//! The module against the Redfish emulator, in virtual time. The provision module's tests replace the leader.

use std::{sync::Arc, time::Duration};

use palisade_contract::{Code, Module, Result};
use palisade_provider::http::Response;
use palisade_provider_emulator::{
    Emulator, Fault, TOKEN, VirtualClock,
    redfish::{Redfish, USER},
};
use palisade_testing::{Bench, FakeSecrets};
use serde_json::{Value, json};

use crate::{Machine, MetalModule};

const UUID: &str = "00112233-4455-6677-8899-aabbccddeeff";
const SWAPPED: &str = "33221100-5544-7766-8899-AABBCCDDEEFF";

struct World {
    bench: Bench,
    module: MetalModule,
    bmc: Arc<Emulator<Redfish>>,
    clock: VirtualClock,
    secrets: Arc<FakeSecrets>,
}

fn spec(name: &str) -> Value {
    let bmc = json!({"url": "https://bmc.test", "username": USER, "password": {"secret": "bmc"}});
    json!({"name": name, "bmc": bmc})
}

impl World {
    fn empty() -> Self {
        let (clock, secrets) = (VirtualClock::default(), Arc::new(FakeSecrets::default()));
        let time = clock.clone();
        let bmc = Emulator::new(Redfish::new(UUID, 3000), move || time.ms());
        let module = MetalModule::new(bmc.clone());
        let bench = Bench::new(&[&module]);
        bench.context.ports.secrets.fill(secrets.clone()).unwrap();
        secrets.set("", "bmc", format!("{TOKEN}\r\n").as_bytes());
        Self { bench, module, bmc, clock, secrets }
    }

    /// With the available machine `m`, which is on.
    fn new() -> Self {
        let world = Self::empty();
        assert_eq!(world.run("apply", spec("m")), "available on");
        world
    }

    fn call(&self, method: &str, input: Value) -> Result<Value> {
        self.bench.call(&format!("metal.{method}"), input)
    }

    fn get(&self, name: &Value) -> Value {
        self.call("get", json!({ "name": name })).unwrap()
    }

    /// Waits for the machine's operation, and returns its state, power and reason.
    fn wait(&self, name: &Value) -> String {
        for _ in 0..1000 {
            self.bench.step();
            let machine = self.get(name);
            if machine["operation"] == "" {
                let words = ["state", "power", "reason"].map(|at| machine[at].as_str().unwrap());
                return words.join(" ").split_whitespace().collect::<Vec<_>>().join(" ");
            }
            self.bench.advance(1000);
            self.clock.advance(Duration::from_secs(1));
        }
        panic!("the operation never ends");
    }

    fn run(&self, method: &str, input: Value) -> String {
        self.wait(&self.call(method, input).unwrap()["name"])
    }

    fn on_m(&self, method: &str) -> String {
        self.run(method, json!({"name": "m"}))
    }

    fn message(&self) -> String {
        self.get(&json!("m"))["message"].as_str().unwrap().to_owned()
    }

    fn accepted(&self) -> Vec<String> {
        std::mem::take(&mut self.bmc.api().accepted)
    }
}

#[test]
fn each_action_is_sent_once_and_only_if_it_is_needed() {
    let world = World::new();
    assert_eq!(world.on_m("powerOn"), "available on");
    assert_eq!(world.on_m("powerOff"), "available off");
    assert_eq!(world.on_m("networkBoot"), "available off");
    assert_eq!(world.on_m("powerCycle"), "available on");
    assert_eq!(world.on_m("powerCycle"), "available on");
    assert_eq!(world.accepted(), ["GracefulShutdown", "Pxe", "On", "ForceOff", "On"]);
    world.bmc.api().is_on = false;
    assert_eq!(world.on_m("refresh"), "available off");
}

#[test]
fn a_request_without_a_response_is_repeated_only_if_it_had_no_effect() {
    for (fault, posts) in [(Fault::LoseResponse, 2), (Fault::HangAfter, 2), (Fault::HangBefore, 3)]
    {
        let world = World::new();
        world.bmc.inject("POST", 0, fault);
        assert_eq!(world.on_m("powerCycle"), "available on");
        assert_eq!(world.accepted(), ["ForceOff", "On"], "METAL-1");
        assert_eq!(world.bmc.count("POST"), posts);
    }
}

#[test]
fn a_bmc_that_hangs_or_stays_busy_fails_the_operation() {
    let world = World::new();
    (0..5).for_each(|_| world.bmc.inject("GET", 0, Fault::HangBefore));
    assert_eq!(world.on_m("powerCycle"), "available on UNREACHABLE");
    assert_eq!(world.message(), "the BMC did not respond within 20 s");
    let findings = world.module.self_check(&world.bench.context, &world.bench.view()).unwrap();
    assert_eq!(findings[0].check, "metal.bmc-failed");

    let busy = Response::new(503, json!({"error": {"message": format!("no\u{1b} {TOKEN}")}}));
    (0..100).for_each(|_| world.bmc.inject("POST", 0, Fault::Respond(busy.clone())));
    assert_eq!(world.on_m("powerCycle"), "available on POWER_TIMEOUT");
    assert_eq!(world.message(), "gave up powering off: the BMC responded with status 503: no ***");
    assert_eq!(world.on_m("refresh"), "available on");
}

#[test]
fn a_shutdown_that_is_ignored_is_not_repeated_and_can_be_forced() {
    let world = World::new();
    world.bmc.api().ignores_shutdown = true;
    assert_eq!(world.on_m("powerOff"), "available on POWER_TIMEOUT");
    world.call("powerOff", json!({"name": "m"})).unwrap();
    world.bench.step();
    assert_eq!(world.call("powerOn", json!({"name": "m"})).unwrap_err().code, Code::Conflict);
    assert_eq!(world.run("powerOff", json!({"name": "m", "force": true})), "available off");
    assert_eq!(world.accepted(), ["GracefulShutdown", "GracefulShutdown", "ForceOff"]);
}

#[test]
fn a_machine_that_is_retired_while_it_powers_on_ends_up_off() {
    let world = World::new();
    world.bmc.api().is_on = false;
    world.call("powerOn", json!({"name": "m"})).unwrap();
    world.bench.step();
    assert_eq!(world.on_m("retire"), "retired off");
    assert_eq!(world.accepted(), ["On", "ForceOff"]);
}

#[test]
fn a_rejected_password_is_not_sent_again_until_it_changes() {
    let world = World::empty();
    world.secrets.set("", "bmc", b"wrong");
    assert_eq!(world.run("apply", spec("m")), "registered CREDENTIALS_REJECTED");
    assert_eq!(world.on_m("refresh"), "registered CREDENTIALS_REJECTED");
    assert_eq!(world.on_m("powerOn"), "registered CREDENTIALS_REJECTED");
    assert_eq!(world.bmc.count(""), 1, "METAL-2");
    world.secrets.set("", "bmc", TOKEN.as_bytes());
    assert_eq!(world.on_m("refresh"), "available on");
}

#[test]
fn a_machine_is_its_uuid_in_either_byte_order() {
    let world = World::empty();
    let mut expecting = spec("m");
    expecting["uuid"] = json!(UUID.replace("ff", "00"));
    assert_eq!(world.run("apply", expecting.clone()), "registered WRONG_MACHINE");
    expecting["uuid"] = json!(SWAPPED);
    assert_eq!(world.run("apply", expecting), "available on");
    world.bmc.api().uuid = SWAPPED.to_owned();
    assert_eq!(world.run("apply", spec("twin")), "registered WRONG_MACHINE");
    assert_eq!(world.run("powerCycle", json!({"name": "twin"})), "registered WRONG_MACHINE");
    assert_eq!(world.run("retire", json!({"name": "twin"})), "retired WRONG_MACHINE");
    for other in [UUID.replace("ff", "00"), "0".repeat(32)] {
        world.bmc.api().uuid = other;
        assert_eq!(world.on_m("powerCycle"), "available on WRONG_MACHINE");
    }
    assert_eq!(world.bmc.count("POST"), 0, "METAL-4");
}

#[test]
fn controllers_differ() {
    let world = World::new();
    world.bmc.api().has_settings_resource = true;
    world.bmc.inject("PATCH", 3, Fault::Respond(Response::new(428, Value::Null)));
    assert_eq!(world.on_m("networkBoot"), "available on");
    assert_eq!(world.accepted(), ["Pxe"]);

    let listing = |paths: &[&str]| {
        let members: Vec<Value> = paths.iter().map(|path| json!({"@odata.id": path})).collect();
        world.bmc.inject("GET", 0, Fault::Respond(Response::new(200, json!({"Members": members}))));
        assert_eq!(world.on_m("refresh"), "available on REFUSED");
        world.message()
    };
    assert!(listing(&["/a", "/b"]).ends_with("add the path of one to bmc.url: /a, /b"));
    assert!(listing(&[".other.test/a"]).contains("not a path"));
}

#[test]
fn a_bmc_that_is_still_busy_with_the_last_request_is_asked_again() {
    let world = World::new();
    world.bmc.api().busy_ms = 45_000;
    assert_eq!(world.on_m("powerCycle"), "available on");
    assert_eq!(world.accepted(), ["ForceOff", "On"]);

    world.bmc.api().busy_ms = 3_600_000;
    world.clock.advance(Duration::from_secs(60));
    assert_eq!(world.on_m("powerCycle"), "available off POWER_TIMEOUT");
    assert!(world.message().ends_with("400: iLO.2.15.InvalidOperationForSystemState"));
}

#[test]
fn only_reset_types_that_the_bmc_lists_are_sent() {
    for has_action_info in [false, true] {
        let world = World::new();
        world.bmc.api().has_action_info = has_action_info;
        world.bmc.api().reset_types = vec!["ForceOn", "PushPowerButton"];
        assert_eq!(world.on_m("powerOff"), "available off");
        assert_eq!(world.on_m("powerOn"), "available on");
        assert_eq!(world.on_m("powerCycle"), "available on REFUSED");
        assert!(world.message().ends_with("it lists ForceOn, PushPowerButton"));
        assert_eq!(world.accepted(), ["PushPowerButton", "ForceOn"]);
        assert_eq!(world.bmc.count("POST"), 2);
    }
}

#[test]
fn a_redirect_is_followed_only_within_the_bmc() {
    let world = World::new();
    let redirect = |pattern: &str, location: &str| {
        let mut response = Response::new(308, Value::Null);
        response.headers.insert("location".into(), location.into());
        world.bmc.inject(pattern, 0, Fault::Respond(response));
    };
    redirect("GET", "https://BMC.test:443/redfish/v1/Systems/");
    redirect("POST", "/redfish/v1/Systems/1/Actions/ComputerSystem.Reset/");
    assert_eq!(world.on_m("powerOff"), "available off");

    for other in ["http://bmc.test/", "https://bmc.test:8/", "https://bmc.test.test/", "//a.test/"]
    {
        redirect("GET", other);
        let before = world.bmc.count("");
        assert_eq!(world.on_m("refresh"), "available off REFUSED");
        assert!(world.message().contains(other) && world.bmc.count("") == before + 1, "{other}");
    }
    (0..10).for_each(|_| redirect("GET", "/redfish/v1/Systems"));
    assert_eq!(world.on_m("refresh"), "available off REFUSED");
}

#[test]
fn bad_settings_are_refused() {
    let world = World::empty();
    for (field, value) in [
        ("url", "http://bmc.test"),
        ("url", "bmc.test"),
        ("url", "https://admin:password@bmc.test"),
        ("url", "https://bmc.test/login"),
        ("username", "a:b"),
        ("fingerprint", "AB:CD"),
        ("caPem", "text"),
    ] {
        let mut spec = spec("m");
        spec["bmc"][field] = json!(value);
        let error = world.call("apply", spec).unwrap_err();
        assert_eq!(error.problems[0].pointer, format!("/bmc/{field}"), "{value}");
    }
    let mut spec = spec("m");
    spec["bmc"]["password"]["secret"] = json!("none");
    assert_eq!(world.call("apply", spec).unwrap_err().code, Code::NotFound);
}

#[test]
fn only_the_owner_reaches_a_machine_and_its_deletion_retires_it() {
    let (world, mut owned) = (World::empty(), spec("m"));
    owned["owner"] = json!("acme");
    assert_eq!(world.run("apply", owned.clone()), "available on");
    for method in ["get", "refresh", "powerOn", "powerOff", "powerCycle", "networkBoot", "retire"] {
        let error = world.call(method, json!({"name": "m", "tenant": "other"})).unwrap_err();
        assert_eq!(error.code, Code::NotFound, "{method}");
    }
    assert_eq!(world.call("list", json!({"tenant": "other"})).unwrap(), json!([]));

    let mut tx = palisade_state::Tx::new(world.bench.view());
    let losses = world.module.tenant_losses(&world.bench.context, &mut tx, "acme").unwrap();
    assert_eq!(losses[0].to_string(), "1 physical machine to power off (m)", "SAFE-3");
    world
        .bench
        .commit(|tx| world.module.tenant_deleted(&world.bench.context, tx, "acme").map(drop));
    assert_eq!(world.wait(&json!("m")), "retired off");
    assert_eq!(world.call("list", json!({"tenant": "acme"})).unwrap(), json!([]));
    assert_eq!(world.call("powerOn", json!({"name": "m"})).unwrap_err().code, Code::InvalidState);
    world.call("remove", json!({"name": "m"})).unwrap();
    assert_eq!(world.run("apply", owned), "available off");
}

/// `METAL-5`
#[test]
fn a_machine_is_not_powered_on_for_another_owner_however_it_changes_hands() {
    let owned_by = |name: &str, owner: &str| {
        let mut spec = spec(name);
        spec["owner"] = json!(owner);
        spec
    };
    for way in ["apply", "remove", "retire", "tenant"] {
        let world = World::empty();
        world.run("apply", owned_by("m", "acme"));
        match way {
            "remove" => drop(world.call("remove", json!({"name": "m"})).unwrap()),
            "retire" => drop(world.run("retire", json!({"name": "m", "tenant": "acme"}))),
            "tenant" => {
                let context = &world.bench.context;
                world.bench.commit(|tx| world.module.tenant_deleted(context, tx, "acme").map(drop));
                world.wait(&json!("m"));
            }
            _ => {}
        }

        let name = if way == "apply" { "m" } else { "renamed" };
        world.run("apply", owned_by(name, "other"));
        for method in ["powerOn", "powerCycle"] {
            let error = world.call(method, json!({"name": name, "tenant": "other"})).unwrap_err();
            assert!(error.hint.unwrap().contains("--erase-all-disks"), "{way}: {method}");
        }

        world.run("apply", owned_by(name, "acme"));
        assert_eq!(world.run("powerOn", json!({"name": name, "tenant": "acme"})), "available on");
    }
}

#[test]
fn a_power_request_before_the_identification_waits_for_erased_disks_too() {
    for (is_erased, outcome) in [(false, "available REFUSED"), (true, "available on")] {
        let world = World::new();
        world.bmc.api().is_on = false;
        world.call("remove", json!({"name": "m", "disksErased": is_erased})).unwrap();

        let mut owned = spec("m");
        owned["owner"] = json!("acme");
        world.call("apply", owned).unwrap();
        assert_eq!(world.run("powerOn", json!({"name": "m", "tenant": "acme"})), outcome);
        assert_eq!(world.bmc.api().is_on, is_erased, "METAL-5");
    }
}

#[test]
fn a_machine_that_is_a_node_is_not_retired_or_given_away() {
    let (world, mut owned) = (World::new(), spec("m"));
    world.bench.node("n", 1000, 1 << 30);
    world.bench.nodes.change("n", |node| node.facts.product_uuid = SWAPPED.to_owned());
    owned["owner"] = json!("acme");
    for (method, input) in [("retire", json!({"name": "m"})), ("apply", owned)] {
        assert_eq!(world.call(method, input).unwrap_err().detail, "machine m is node n");
    }
}

#[test]
fn an_installed_machine_is_not_retired_while_its_node_reports_no_uuid() {
    let world = World::new();
    let node = world.bench.node("n", 1000, 1 << 30);
    world.bench.nodes.change("n", |node| node.facts.product_uuid.clear());
    world.bench.commit(|tx| Machine::owned(tx, "", "m")?.release(tx, Some(node.clone())));
    let error = world.call("retire", json!({"name": "m"})).unwrap_err();
    assert_eq!(error.detail, "machine m is node n");
}
