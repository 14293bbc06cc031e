//! Workload identity, from a spec to PyJWT, which knows only the issuer's URL and the cluster's CA.

use std::process::Command;

use palisade_test_engine::Image;
use palisade_test_support::{Need, skip};
use serde_json::{Value, json};

use crate::{
    secrets::holding,
    support::{Dev, Out, finish, procs, text, until},
};

/// Debian's packages are installed for this interpreter.
const PYTHON: &str = "/usr/bin/python3";
const VERIFY: &str = r#"
import json, sys, urllib.request, jwt
issuer, audience, token = sys.argv[1:]
discovery = json.load(urllib.request.urlopen(issuer + "/.well-known/openid-configuration"))
key = jwt.PyJWKClient(discovery["jwks_uri"]).get_signing_key_from_jwt(token)
claims = jwt.decode(token, key.key, ["RS256"], audience=audience, issuer=discovery["issuer"])
print(json.dumps({**claims, "kid": key.key_id}))
"#;

fn verify(dev: &Dev, issuer: &str, audience: &str, token: &str) -> Out {
    let mut python = Command::new(PYTHON);
    python.env_clear().env("SSL_CERT_FILE", dev.home.path().join("ca.pem"));
    finish(python.args(["-c", VERIFY, issuer, audience, token]))
}

fn apply(dev: &Dev, name: &str, mut task: Value) -> Out {
    task["command"] = json!(["sh", "-c", "test -s \"$TOKEN\" && exec sleep 1000"]);
    task["identity"] = json!({"cloud": {"audience": "sts.test", "ttl": "12s", "env": "TOKEN"}});
    let spec = json!({"name": name, "task": task, "update": {"minHealthy": "0s"}});
    let file = dev.home.write("spec.json", spec.to_string());
    dev.palisade(&["workload", "apply", "-f", file.to_str().unwrap()])
}

#[test]
fn pyjwt_verifies_tokens_across_renewals_a_rotation_and_an_agent_restart() {
    let probe = Command::new(PYTHON).args(["-c", "import jwt, cryptography"]).output();
    if !probe.is_ok_and(|out| out.status.success()) {
        return skip(Need::Program("python3-jwt"));
    }
    let Some(engine) = palisade_test_engine::docker() else { return };
    engine.import("identity:1", &Image::busybox().change("USER nobody"));
    let dev = Dev::with_engine(&engine.socket());
    let context = std::fs::read_to_string(dev.dir().join("context.toml")).unwrap();
    let context: toml::Value = toml::from_str(&context).unwrap();
    dev.home.write("ca.pem", context["context"][0]["ca_pem"].as_str().unwrap());
    let issuer = format!("https://{}", dev.api().addrs[0]);

    assert_ne!(apply(&dev, "process", json!({})).says(&["palisade identity enable"]).code, 0);
    dev.palisade(&["identity", "enable", "--issuer", &issuer]).ok();
    apply(&dev, "process", json!({"user": "nobody"})).ok();
    apply(&dev, "container", json!({"image": "identity:1", "container": {"readOnly": true}})).ok();
    let read = |name: &str| {
        let out = dev.palisade(&["instance", "exec", name, "--", "sh", "-c", "cat \"$TOKEN\""]);
        (out.code == 0).then_some(out.stdout)
    };
    let claims = |token: &str| verify(&dev, &issuer, "sts.test", token).json();
    let pids = || dev.instances().into_iter().map(|one| one.pid).collect::<Vec<_>>();
    let exported = dev.palisade(&["identity", "jwks"]).json();
    // A token may have only 6 s left, so each check reads its own as late as possible.
    let (running, first) = (pids(), read("process-1").unwrap());
    assert_eq!(text(&claims(&first), "/sub"), "cluster:workload:process");
    let current = read("process-1").unwrap();
    verify(&dev, &issuer, "other.test", &current).ends(1).says(&["InvalidAudienceError"]);

    let before = read("container-1").unwrap();
    dev.palisade(&["identity", "rotate"]).ok();
    let before = claims(&before);
    assert_eq!(before["kid"], exported["keys"][0]["kid"], "WID-2");
    // The new agent must continue the renewals.
    let agent = text(&before, "/node").replace("node", "agent");
    let old = dev.pid(&agent).unwrap();
    procs::kill(old);
    dev.replaced(&agent, old);
    for name in ["container-1", "process-1"] {
        let last = until("exec", || read(name));
        let renewed = until("a renewal", || read(name).filter(|token| *token != last));
        let claims = claims(&renewed);
        assert!(claims["kid"] == exported["keys"][1]["kid"] && claims["instance"] == name);
    }
    assert_eq!(pids(), running, "nothing has restarted");
    assert_eq!(holding(&dev.dir(), &first), [] as [std::path::PathBuf; 0], "WID-3");
}
