use std::sync::atomic::Ordering;

use http::Method;
use palisade_client::{Address, Client, Options, edge};
use serde_json::json;

use super::world::{World, between, until};
use crate::{format::Fields as _, proxy::Proxy, session::LIFETIME_MS};

const SCALE: &str = "/call/workloads.scale";

#[tokio::test]
async fn a_token_is_exchanged_for_a_cookie_that_does_not_reveal_it() {
    let world = World::start().await;
    let user = world.user("viewer", None).await;
    let response = world.sign_in(&format!(" {}\n", user.token)).await;
    let cookie = response.headers()["set-cookie"].to_str().unwrap();
    assert!(
        cookie.ends_with("HttpOnly; SameSite=Lax; Secure") && !cookie.contains("Path="),
        "{cookie}"
    );
    assert!(!cookie.contains(&user.token));
    for wrong in ["", "pal_x_y", &user.token[..user.token.len() - 2]] {
        let refused = world.sign_in(wrong).await;
        assert_eq!((refused.status().as_u16(), refused.headers().get("set-cookie")), (401, None));
    }
    let rest = user.request(Method::GET, "/../api/compute/nodes").send().await.unwrap();
    assert_eq!(rest.status(), 401, "the cookie is no credential for REST");
}

#[tokio::test]
async fn a_missing_forged_expired_or_revoked_session_goes_to_sign_in() {
    let world = World::start().await;
    let user = world.user("viewer", None).await;
    let goes_to_sign_in = async |cookie: &str| {
        let request =
            world.request(Method::GET, "/workloads/web?tenant=a").header("cookie", cookie);
        let location = request.send().await.unwrap().headers().get("location").cloned();
        location.is_some_and(|to| to == "./../sign-in?next=workloads%2Fweb%3Ftenant%3Da")
    };
    assert!(!goes_to_sign_in(&user.cookie).await);
    let name = user.cookie.split('=').next().unwrap();
    for cookie in [String::new(), format!("{name}=AAAA"), user.cookie.replace('=', "=AAAA")] {
        assert!(goes_to_sign_in(&cookie).await, "{cookie}");
    }
    world.machine.ahead_ms.store(LIFETIME_MS, Ordering::SeqCst);
    assert!(goes_to_sign_in(&user.cookie).await);
    world.machine.ahead_ms.store(10 * LIFETIME_MS, Ordering::SeqCst);
    let early = world.user("operator", None).await;
    world.machine.ahead_ms.store(0, Ordering::SeqCst);
    assert!(goes_to_sign_in(&early.cookie).await, "it was started while the clock was ahead");

    let mut live = user.live("/workloads").await;
    until(&mut live, "event: page").await;
    world.call("apiTokens.revoke", json!({ "token": "viewer" })).await;
    until(&mut live, "event: signed-out").await;
    until(&mut user.live("/workloads").await, "event: signed-out").await;
    assert!(goes_to_sign_in(&user.cookie).await);
    assert_eq!(user.post(SCALE, json!({})).await.status(), 401);
}

#[tokio::test]
async fn a_sign_out_ends_each_copy_of_its_session_and_nothing_else() {
    let world = World::start().await;
    let user = world.user("operator", None).await;
    let sign_in = async || {
        let response = world.sign_in(&user.token).await;
        response.headers()["set-cookie"].to_str().unwrap().split(';').next().unwrap().to_owned()
    };
    let status_with = async |cookie: &str| {
        let request = world.request(Method::GET, "/workloads").header("cookie", cookie);
        request.send().await.unwrap().status()
    };
    let other = sign_in().await;
    let mut live = user.live("/workloads").await;
    until(&mut live, "event: page").await;

    assert_eq!(user.post("/sign-out", json!({})).await.status(), 200);
    until(&mut live, "event: signed-out").await;
    assert_eq!(status_with(&user.cookie).await, 303, "UI-4");
    assert_eq!(user.post(SCALE, json!({})).await.status(), 401, "UI-4");

    assert_eq!(status_with(&other).await, 200);
    assert_eq!(status_with(&sign_in().await).await, 200, "the token stays valid");
}

#[tokio::test]
async fn a_sign_out_without_a_quorum_fails_and_can_be_repeated() {
    let world = World::start().await;
    let user = world.user("viewer", None).await;

    world.machine.has_quorum.store(false, Ordering::SeqCst);
    let failed = user.post("/sign-out", json!({})).await;
    assert_eq!((failed.status().as_u16(), failed.headers().get("set-cookie")), (503, None));

    world.machine.has_quorum.store(true, Ordering::SeqCst);
    assert_eq!(user.post("/sign-out", json!({})).await.status(), 200);
    assert_eq!(user.get("/workloads").await.status(), 303);
}

#[tokio::test]
async fn sign_in_never_leads_out_of_the_console() {
    let world = World::start().await;
    for (next, then) in [
        ("nodes/a%3Fq%3Db", "nodes/a?q=b"),
        (".%2F", "./"),
        ("//example.org/x", "example.org/x"),
        ("https://example.org", "https%3A/example.org"),
        ("javascript:alert(1)", "javascript%3Aalert%281%29"),
        ("../../x", "%252E%252E/%252E%252E/x"),
        ("%5C%5Cexample.org", "%5C%5Cexample.org"),
    ] {
        let page =
            world.request(Method::GET, &format!("/sign-in?next={next}")).send().await.unwrap();
        assert_eq!(between(&page.text().await.unwrap(), "data-then=\"", "\""), then);
    }
}

#[tokio::test]
async fn a_cross_site_request_changes_nothing() {
    let world = World::start().await;
    world.apply("web", "").await;
    let (user, other) = (world.user("cluster-admin", None).await, world.user("viewer", None).await);
    let input = json!({ "workload": "web", "count": 7 });
    let post = |path| user.request(Method::POST, path).json(&input);
    let terminal = || user.request(Method::GET, "/read/tunnels.exec?instance=web-1");
    for (request, status) in [
        (post(SCALE), 403),
        (post(SCALE).header("palisade-csrf", &other.csrf), 403),
        (
            post(SCALE).header("palisade-csrf", &user.csrf).header("sec-fetch-site", "same-site"),
            403,
        ),
        (post("/sign-out"), 403),
        (post("/sign-in"), 403),
        (post("/handoff").bearer_auth(&user.token).header("origin", "https://example.org"), 403),
        (terminal().header("sec-websocket-protocol", "palisade.tunnel.v1, csrf.0"), 403),
        (user.request(Method::GET, "/call/workloads.scale?workload=web&count=7"), 404),
        (user.request(Method::GET, "/read/workloads.scale?workload=web&count=7"), 404),
        (post("/call/apiTokens.create").header("palisade-csrf", &user.csrf), 404),
    ] {
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), status, "{}", response.url());
    }
    let preflight = user.request(Method::OPTIONS, SCALE).send().await.unwrap();
    assert!(!preflight.headers().contains_key("access-control-allow-origin"));
    assert_eq!(world.count("web").await, 1);

    assert_eq!(user.post(SCALE, input.clone()).await.status(), 200);
    assert_eq!(world.count("web").await, 7);
    let audit = world.call("audit.list", json!({})).await;
    let last = audit.items("/items").last().unwrap();
    assert_eq!(last.text("/method"), "workloads.scale");
    assert!(user.token.contains(last.text("/actor").strip_prefix("token/").unwrap()));
}

#[tokio::test]
async fn the_link_of_the_proxy_signs_in_once_and_a_dead_replica_is_skipped() {
    let world = World::start().await;
    let token = Some(world.user("operator", None).await.token);
    let live = Address::parse(&world.server.local_addr().to_string()).unwrap();
    // Bound but not listening, so it refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let dead = Address::parse(&closed.local_addr().unwrap().to_string()).unwrap();
    let (ca_pem, budget) = (world.ca_pem.clone(), std::time::Duration::from_secs(30));
    let options =
        Options { addresses: vec![live.clone()], ca_pem, token, identity_pem: None, budget };
    let cookie = Proxy::sign_in(&Client::new(options).unwrap()).await.unwrap();
    let proxy = Proxy::bind(0, vec![dead, live], &world.ca_pem, cookie).await.unwrap();
    let proxy = proxy.with_default_tenant(Some("acme".to_owned()));
    let link = proxy.link();
    edge::spawn(proxy.serve());

    let http = crate::proxy::https_client(&world.ca_pem).unwrap();
    let open = async |link: &str| {
        http.get(link).send().await.unwrap().headers().get("set-cookie").cloned()
    };
    assert_eq!(open(&format!("{link}0")).await, None);
    let cookie = open(&link).await.unwrap();
    assert_eq!(open(&link).await, None);
    let page = || http.get(format!("{}up", link.split("link?").next().unwrap()));
    let editor = page().header("cookie", &cookie).send().await.unwrap();
    assert!(editor.text().await.unwrap().contains("diff?tenant=acme"));
    assert_eq!(page().send().await.unwrap().status(), 303);
    let rebound = page().header("cookie", &cookie).header("host", "example.org");
    assert_eq!(rebound.send().await.unwrap().status(), 421);
}
