//! The device flow against a provider on loopback.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use palisade_contract::Result;
use palisade_test_support::{Request, serve_http};
use palisade_testing::{Bench, FakeSecrets, OpenAccess, admin};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::SigninModule;

/// The example key of RFC 8037, as PKCS #8 and as a JWK's `x`.
const KEY: &str = "302e020100300506032b657004220420\
                   9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60";
const PUBLIC_KEY: &str = "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo";

#[derive(Default)]
struct Provider {
    url: String,
    /// The only credentials that it accepts, if the client is registered for HTTP Basic.
    basic: Option<&'static str>,
    needs_pkce: bool,
    challenge: Option<String>,
    /// How many more requests for a path get a 503.
    outages: BTreeMap<&'static str, u32>,
    codes: u32,
}

impl Provider {
    fn respond(&mut self, request: &Request) -> (u16, Value) {
        let (url, path) = (&self.url, request.target.as_str());
        let form: BTreeMap<String, String> =
            oauth2::url::form_urlencoded::parse(&request.body).into_owned().collect();
        if let Some(left) = self.outages.get_mut(path).filter(|left| **left > 0) {
            *left -= 1;
            return (503, json!({}));
        }
        let is_client = match self.basic {
            Some(pair) => {
                request.header("authorization") == Some(&format!("Basic {}", STANDARD.encode(pair)))
                    && !form.contains_key("client_id")
            }
            None => form.get("client_secret").is_some_and(|secret| secret == "a+b"),
        };
        let proof = form.get("code_verifier").map(|it| URL_SAFE_NO_PAD.encode(Sha256::digest(it)));
        let body = match path {
            "/device" | "/token" if !is_client => return (401, json!({"error": "invalid_client"})),
            "/device" if self.needs_pkce != form.contains_key("code_challenge_method") => {
                return (400, json!({"error": "invalid_request"}));
            }
            "/device" => {
                self.challenge = form.get("code_challenge").cloned();
                self.codes += 1;
                let code = self.codes.to_string();
                json!({"device_code": code, "user_code": "A", "verification_uri": url, "expires_in": 60})
            }
            "/token" if proof != self.challenge => return (400, json!({"error": "invalid_grant"})),
            "/token" => {
                let claims =
                    json!({"iss": url, "aud": "id", "sub": "1", "exp": u32::MAX, "name": "ada"});
                let key = EncodingKey::from_ed_der(&hex::decode(KEY).unwrap());
                let token = jsonwebtoken::encode(&Header::new(Algorithm::EdDSA), &claims, &key);
                json!({"access_token": "a", "token_type": "Bearer", "id_token": token.unwrap()})
            }
            "/keys" => json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": PUBLIC_KEY}]}),
            "/userinfo" => json!({"sub": "1", "groups": ["ops"]}),
            _ => json!({
                "issuer": url, "jwks_uri": format!("{url}/keys"),
                "token_endpoint": format!("{url}/token"),
                "userinfo_endpoint": format!("{url}/userinfo"),
                "device_authorization_endpoint": format!("{url}/device"),
                "token_endpoint_auth_methods_supported": ["client_secret_basic", "client_secret_post"],
            }),
        };
        (200, body)
    }
}

struct World {
    bench: Bench,
    provider: Arc<Mutex<Provider>>,
    runtime: tokio::runtime::Runtime,
}

impl World {
    /// With one rule that the ID token matches, and one that needs UserInfo.
    fn new(provider: Provider) -> Self {
        let provider = Arc::new(Mutex::new(provider));
        let shared = provider.clone();
        let url = serve_http(move |request| {
            let (status, body) = shared.lock().unwrap().respond(&request);
            (status, body.to_string())
        });
        provider.lock().unwrap().url.clone_from(&url);
        let bench = Bench::new(&[&SigninModule::default()]);
        bench.context.ports.access.fill(Arc::new(OpenAccess)).unwrap();
        bench.context.ports.secrets.fill(Arc::new(FakeSecrets::default())).unwrap();
        let world = Self { bench, provider, runtime: tokio::runtime::Runtime::new().unwrap() };
        let settings = json!({"issuer": url, "clientId": "id", "clientSecret": "a+b"});
        world.call("identityProviders.set", settings).unwrap();
        for (role, claim) in [("viewer", "name=ada"), ("operator", "groups=ops")] {
            let rule = json!({"name": role, "role": role, "claims": [claim]});
            world.call("signinRules.create", rule).unwrap();
        }
        world
    }

    fn call(&self, method: &str, mut input: Value) -> Result<Value> {
        let _entered = self.runtime.enter();
        input["provider"] = "corp".into();
        self.bench.request(method, input).by(&admin("root")).send()
    }

    /// Begins a sign-in, and polls once.
    fn sign_in(&self) -> Result<Value> {
        let code = self.call("signin.device", json!({}))?["deviceCode"].take();
        self.call("signin.poll", json!({"deviceCode": code, "secretSha256": "0".repeat(64)}))
    }

    fn roles(&self) -> usize {
        self.sign_in().unwrap()["session"]["holds"].as_array().unwrap().len()
    }

    fn fail(&self, path: &'static str, times: u32) {
        self.provider.lock().unwrap().outages.insert(path, times);
    }
}

#[test]
fn the_secret_and_pkce_are_sent_as_the_client_is_registered() {
    for (basic, needs_pkce) in [(None, true), (Some("id:a%2Bb"), false), (Some("id:a+b"), true)] {
        assert_eq!(World::new(Provider { basic, needs_pkce, ..Provider::default() }).roles(), 2);
    }
    let world = World::new(Provider { basic: Some("id:other"), ..Provider::default() });
    assert!(world.sign_in().unwrap_err().detail.contains("invalid_client"));
}

#[test]
fn a_short_outage_is_not_noticed_and_a_long_one_does_not_end_the_polling() {
    let world = World::new(Provider::default());
    for path in ["/.well-known/openid-configuration", "/keys", "/device", "/token", "/userinfo"] {
        world.fail(path, 2);
    }
    assert_eq!(world.roles(), 2);
    world.fail("/token", u32::MAX);
    assert!(world.sign_in().unwrap()["warning"].as_str().unwrap().contains("503"));
}

#[test]
fn without_userinfo_the_token_is_enough_unless_a_role_would_be_lost() {
    let world = World::new(Provider::default());
    world.fail("/userinfo", u32::MAX);
    assert!(world.sign_in().unwrap()["session"]["warnings"][0].to_string().contains("503"));
    world.fail("/userinfo", 0);
    assert_eq!(world.roles(), 2);
    world.fail("/userinfo", u32::MAX);
    assert!(world.sign_in().unwrap_err().detail.contains("503"));
}

#[test]
fn an_empty_tenant_grants_no_role_in_all_tenants() {
    let rule = json!({"name": "x", "role": "operator", "claims": ["groups=x"], "tenant": ""});
    let refused = World::new(Provider::default()).call("signinRules.create", rule).unwrap_err();
    assert_eq!(refused.problems[0].pointer, "/tenant");
}
