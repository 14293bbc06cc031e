//! Traefik's middlewares.

use super::*;

const RULE: &str = "routers.r.rule=Host(`a.test`)";
const USES: &str = "routers.r.middlewares=m";
const LAN: &str = "middlewares.lan.ipAllowList.sourceRange=10.0.0.0/8, ::1";

fn service(labels: &[&str]) -> Value {
    let labels = Vec::from_iter(labels.iter().map(|label| format!("traefik.http.{label}")));
    json!({"image": "app", "labels": labels})
}

/// The routes of the service `a`.
fn routes_among(services: &Value) -> (Value, crate::App) {
    let file = json!({"name": "shop", "services": services}).to_string();
    let app = app_of(&["compose.yaml"], &[("compose.yaml", &file)], &on_network()).unwrap();
    (workload(&app, "a")["routes"].clone(), app)
}

fn routes(labels: &[&str]) -> Value {
    routes_among(&json!({"a": service(labels)})).0
}

#[test]
fn middlewares_become_settings() {
    let a = service(&[
        RULE,
        "routers.r.middlewares=all@docker, zip",
        "middlewares.all.chain.middlewares=lan,pw,sso,safe",
        LAN,
        "middlewares.pw.basicauth.users=ann:$$apr1$$lZL6V/ci$$eIMz/iKDkbtys/uU7LEK00",
        "middlewares.zip.compress=true",
        "middlewares.safe.headers.stsSeconds=60",
        "middlewares.safe.headers.frameDeny=true",
        "middlewares.safe.headers.customResponseHeaders.Server=",
        "services.s.loadbalancer.sticky.cookie.name=x",
        "services.s.loadbalancer.server.scheme=https",
    ]);
    let auth = service(&[
        "routers.auth.rule=Host(`auth.test`)",
        "services.auth.loadbalancer.server.port=9091",
        "middlewares.sso.forwardauth.address=http://auth:9091/verify?x=1",
        "middlewares.sso.forwardauth.authResponseHeaders=Remote-User",
    ]);
    let (all, app) = routes_among(&json!({"a": a, "auth": auth}));
    let wanted = "
      - {host: a.test, port: image, sticky: true, backendTls: true, compress: true, allow: [10.0.0.0/8, '::1'],
         basicAuth: {secret: shop--traefik-pw},
         forwardAuth: {route: auth.test, path: '/verify?x=1', copyHeaders: [Remote-User]},
         responseHeaders: {strict-transport-security: max-age=60, x-frame-options: DENY, server: ''}}";
    assert_eq!(all, yaml(wanted));
    assert_eq!(app.secrets[0].value, b"ann:$apr1$lZL6V/ci$eIMz/iKDkbtys/uU7LEK00");
    assert!(!format!("{} {:?}", app.document, app.notes).contains("lZL6V"));
}

#[test]
fn a_protection_that_no_router_uses_is_reported() {
    let warns = |services: Value| lines(&routes_among(&services).1.notes).contains("open to all");
    let mut own = service(&["middlewares.pw.basicauth.users=ann:x"]);
    own["expose"] = json!(["80"]);
    own["x-palisade"] = json!({"routes": [{"host": "a.test"}]});
    let file = json!({"name": "shop", "services": {"a": own}}).to_string();
    let converted = app_of(&["compose.yaml"], &[("compose.yaml", &file)], &on_network());
    assert!(converted.is_err_and(|refusal| refusal.contains("open to all")));

    assert!(warns(json!({"a": service(&[RULE, LAN])})));

    let user = service(&["routers.b.rule=Host(`b.test`)", "routers.b.middlewares=lan@docker"]);
    assert!(!warns(json!({"a": service(&[RULE, LAN]), "b": user})));
}

#[test]
fn a_route_that_opens_what_a_router_protects_is_refused() {
    let is_refused = |more: &[&str], routes: &str| {
        let rule = "routers.admin.rule=Host(`a.test`) && PathPrefix(`/admin`)";
        let mut own = service(&[&[rule, "routers.admin.middlewares=lan", LAN], more].concat());
        own["expose"] = json!(["80"]);
        own["x-palisade"] = json!({"routes": yaml(routes)});
        let file = json!({"name": "shop", "services": {"a": own}}).to_string();
        let refusal = app_of(&["compose.yaml"], &[("compose.yaml", &file)], &on_network()).err();
        refusal.inspect(|text| assert!(text.contains("protects a.test/admin"), "{text}")).is_some()
    };
    assert!(is_refused(&[], "[{host: a.test}]"));
    assert!(is_refused(&[], "[{host: a.test, path: /admin/}, {host: a.test, allow: ['::1']}]"));

    assert!(!is_refused(&[], "[{host: a.test}, {host: a.test, path: /admin, allow: ['::1']}]"));
    assert!(!is_refused(&[], "[{host: a.test, path: /adm}, {host: b.test}]"));
    assert!(!is_refused(&[], "[]"));

    let open = "routers.open.rule=Host(`a.test`) && PathPrefix(`/admin`)";
    assert!(!is_refused(&[open], "[{host: a.test}]"));
}

#[test]
fn redirects_become_routes() {
    let all = routes(&[
        "routers.r.rule=Host(`a.test`) || Host(`www.a.test`)",
        "routers.r.middlewares=www,old",
        r"middlewares.www.redirectregex.regex=^https?://(?:www\.)?(.+)",
        "middlewares.www.redirectregex.replacement=https://$${1}",
        "middlewares.www.redirectregex.permanent=true",
        r"middlewares.old.redirectregex.regex=^https://a\.test/old/(.*)",
        "middlewares.old.redirectregex.replacement=https://a.test/new/$$1",
    ]);
    let wanted = "
        - {host: a.test, port: image}
        - {host: a.test, path: /old, redirect: {to: 'https://a.test/new', status: 307}}
        - {host: www.a.test, redirect: {to: 'https://a.test'}}";
    assert_eq!(all, yaml(wanted));
}

#[test]
fn a_protection_that_cannot_be_converted_leaves_no_route() {
    let (admin, lan) =
        ("routers.x.rule=Host(`a.test`) && PathPrefix(`/x`)", "routers.x.middlewares=lan");
    for labels in [
        &[USES, "middlewares.m.basicauth.usersfile=/users"][..],
        &[USES, "middlewares.m.digestauth.users=a", "middlewares.m.compress=true"],
        &[USES, "middlewares.m.chain.middlewares=m"],
        &[USES, "middlewares.m.ipallowlist.sourcerange="],
        &[USES, "middlewares.m.forwardauth.address=https://sso.test/verify"],
        &[USES, "middlewares.m.forwardauth.address=http://a:81/verify"],
        &["routers.r.middlewares=lan", "middlewares.lan.ipallowlist.ipstrategy.depth=2"],
        &["routers.r.middlewares=lan,m", "middlewares.m.ipwhitelist.sourcerange=10.1.1.1"],
        &["routers.r.middlewares[0]=auth@file"],
        &["routers.x.rule=Host(`a.test`) && Path(`/x`)", lan],
        &["routers.x.rule=PathPrefix(`/x`)", lan],
        &[
            admin,
            "routers.x.middlewares=m@file",
            "routers.x.entrypoints=web",
            "routers.r.entrypoints=web",
        ],
    ] {
        assert_eq!(routes(&[&[RULE, LAN], labels].concat()), Value::Null, "{labels:?}");
    }
    let traefik =
        json!({"image": "traefik", "command": ["--entryPoints.websecure.http.middlewares=m@file"]});
    assert_eq!(routes_among(&json!({"a": service(&[RULE]), "t": traefik})).0, Value::Null);
}

#[test]
fn an_open_router_does_not_displace_a_protected_one() {
    let guarded = [RULE, LAN, "routers.r.middlewares=lan"];
    let with = |more: &[&str]| routes(&[&guarded, more].concat());
    let below = "routers.z.rule=Host(`a.test`) && PathPrefix(`/x`)";
    assert_eq!(with(&["routers.z.rule=Host(`a.test`)"]), with(&[]));
    assert_eq!(with(&[below, "routers.r.priority=999"]), with(&[]));
    assert_eq!(with(&[below])[1], yaml("{host: a.test, path: /x, port: image}"));
}

#[test]
fn a_router_that_cannot_be_converted_neither_opens_nor_removes_a_route() {
    let up = |services: &Value, url: &str, owner: &str| {
        let (file, mut options) = (json!({"services": services}).to_string(), on_network());
        options.served.insert(url.to_owned(), owner.to_owned());
        app_of(&["compose.yaml"], &[("compose.yaml", &file)], &options)
    };
    let behind = |setting: &str| {
        let command = [format!("--entrypoints.websecure.http.{setting}")];
        json!({"a": service(&[RULE]), "t": {"image": "traefik", "command": command}})
    };
    for mut services in [
        behind("middlewares=secure-headers@file"),
        behind("tls.options=mtls@file"),
        json!({"a": service(&[RULE, "routers.r.tls.options=mtls@file"])}),
        json!({"a": service(&[RULE, "routers.x.rule=PathPrefix(`/x`)", "routers.x.middlewares=m"])}),
    ] {
        assert_eq!(routes_among(&services).0, Value::Null, "{services}");
        for (url, owner) in [("https://a.test/", "a"), ("https://a.test:8443/", "renamed")] {
            let refusal = up(&services, url, owner).unwrap_err();
            assert!(refusal.contains(url) && refusal.contains("x-palisade.routes"), "{refusal}");
        }
        up(&services, "https://b.test/", "removed").unwrap();
        for own in [json!([]), json!([{"host": "a.test", "port": 80}])] {
            services["a"]["x-palisade"] = json!({"routes": own});
            up(&services, "https://a.test/", "a").unwrap();
        }
    }
    up(&json!({"a": service(&[])}), "https://a.test/", "a").unwrap();
}

/// The refusal of a deploy to an app that has routes at the `deployed` addresses.
fn refusal_of(services: &Value, deployed: &[&str]) -> Option<String> {
    let mut options = on_network();
    options.open_addresses = Some(deployed.iter().map(|one| (*one).to_owned()).collect());
    let file = json!({"name": "shop", "services": services}).to_string();
    app_of(&["compose.yaml"], &[("compose.yaml", &file)], &options).err()
}

#[test]
fn a_protected_prefix_that_would_cover_less_is_refused() {
    let site = |path: &str, more: &[&str]| {
        let rule = format!("routers.x.rule=Host(`a.test`) && PathPrefix(`{path}`)");
        json!({"a": service(&[&[rule.as_str(), "routers.x.middlewares=lan", LAN], more].concat())})
    };
    let refusal = refusal_of(&site("/admin", &[RULE]), &[]).unwrap();
    assert!(refusal.contains("PathPrefix(`/admin/`)"), "{refusal}");
    assert!(refusal_of(&site("/admin", &[RULE]), &["a.test"]).is_some());
    assert!(refusal_of(&site("/admin", &[RULE]), &["a.test/admin*"]).is_some());

    assert_eq!(refusal_of(&site("/admin/", &[RULE]), &[]), None);
    assert_eq!(refusal_of(&site("/admin", &[]), &[]), None);
    assert_eq!(refusal_of(&site("/admin", &[RULE, "routers.r.middlewares=lan"]), &[]), None);
    assert_eq!(refusal_of(&site("/admin", &[RULE]), &["a.test", "a.test/admin*"]), None);
}

#[test]
fn protections_in_the_files_of_traefik_are_not_dropped() {
    let beside = |key: &str, value: &str| json!({"a": service(&[RULE]), "t": {"image": "traefik", key: [value]}});
    for (services, part) in [
        (json!({"a": service(&[RULE, "routers.r.middlewares=auth@file"])}), "auth@file"),
        (beside("command", "--entrypoints.websecure.http.middlewares=lan@file"), "lan@file"),
        (beside("command", "--providers.file.directory=/rules"), "are not read"),
        (beside("volumes", "/srv/proxy.yml:/etc/traefik/traefik.yml:ro"), "are not read"),
    ] {
        let refusal = refusal_of(&services, &[]).unwrap();
        assert!(refusal.contains(part) && refusal.contains("x-palisade.routes"), "{refusal}");
    }
    assert_eq!(refusal_of(&beside("command", "--providers.docker"), &[]), None);
    assert_eq!(refusal_of(&beside("command", "--configFile=/a.yml"), &["a.test"]), None);
}

#[test]
fn what_traefik_hides_gets_no_route_and_a_prefix_that_stays_gets_a_note() {
    let below = "routers.x.rule=Host(`a.test`) && PathPrefix(`/api/v1`)";
    assert_eq!(routes(&[RULE, below, "routers.x.service=noop@internal"]), Value::Null);
    let labels = [format!("traefik.http.{RULE}"), "traefik.enable=False".to_owned()];
    assert_eq!(routes_among(&json!({"a": {"image": "app", "labels": labels}})).0, Value::Null);
    let a = service(&[below, "routers.x.middlewares=m", "middlewares.m.stripprefix.prefixes=/api"]);
    assert!(lines(&routes_among(&json!({"a": a})).1.notes).contains("keep their prefix /api"));
}

#[test]
fn a_redirect_that_joins_within_a_segment_is_not_converted() {
    for (from, to, is_converted) in [
        ("/", "/p-", false),
        ("/", "", false),
        ("/p-", "/", false),
        ("/p-", "/q-", false),
        ("/old/", "/new", false),
        ("/old", "/new", true),
        ("", "/new", true),
        ("/", "/new/", true),
    ] {
        let regex = format!("middlewares.m.redirectregex.regex=^https://a.test{from}(.*)");
        let replacement = format!("middlewares.m.redirectregex.replacement=https://b.test{to}$$1");
        let (all, app) = routes_among(&json!({"a": service(&[RULE, USES, &regex, &replacement])}));
        assert_eq!(all.to_string().contains("redirect"), is_converted, "{from} {to}");
        assert_eq!(format!("{:?}", app.notes).contains("path segment"), !is_converted);
    }
}

#[test]
fn a_router_for_another_containers_service_does_not_lead_to_its_own() {
    let gate = service(&["services.gate.loadbalancer.server.port=80"]);
    let admin = "routers.x.rule=Host(`a.test`) && PathPrefix(`/x`)";
    for (labels, is_routed) in [
        (&[RULE, "routers.r.service=gate"][..], false),
        (&[RULE, "routers.r.service=b-shop@docker"], false),
        (&[RULE, admin, "routers.x.service=gate"], false),
        (&[RULE, "routers.r.service=a-shop"], true),
        (&[RULE, "routers.r.service=gate", "services.gate.loadbalancer.server.port=80"], true),
    ] {
        let (all, _) = routes_among(&json!({"a": service(labels), "b": gate}));
        assert_eq!(all.is_array(), is_routed, "{labels:?}");
    }
}

#[test]
fn a_redirect_that_only_adds_a_slash_keeps_the_routes_of_its_host() {
    let with = |rule: &str, regex: &str, replacement: &str| {
        let regex = format!("middlewares.m.redirectregex.regex={}", regex.replace('$', "$$"));
        let replacement =
            format!("middlewares.m.redirectregex.replacement={}", replacement.replace('$', "$$"));
        routes(&[rule, USES, &regex, &replacement])
    };
    let below = "routers.r.rule=Host(`a.test`) && PathPrefix(`/queue`)";
    for (regex, replacement) in [
        ("^(.*/queue)$", "${1}/"),
        ("^(.*)/queue$", "$1/queue/"),
        (r"^https?://a\.test/queue$", "https://a.test/queue/"),
        ("^https://(.*)/queue$", "https://$1/queue/"),
        (r"^(https?:\/\/[^\/]+\/[a-z0-9_]+)$", "${1}/"),
        ("^https?://[^/]+/queue$", "/queue/"),
    ] {
        let wanted = yaml("[{host: a.test, path: /queue, port: image, addSlash: true}]");
        assert_eq!(with(below, regex, replacement), wanted, "{regex}");
    }

    let wanted =
        "[{host: a.test, port: image}, {host: a.test, path: /ui, port: image, addSlash: true}]";
    assert_eq!(with(RULE, "^(.*/ui)$", "$1/"), yaml(wanted));
    assert_eq!(
        with(below, "^(.*/other)$", "$1/"),
        yaml("[{host: a.test, path: /queue, port: image}]")
    );

    // These lead away from a path, which may be how it is protected.
    for (regex, replacement) in
        [("^(.*/queue)(/admin)?$", "$1/"), ("^(.*)/queue/admin$", "$1/queue/")]
    {
        assert_eq!(with(below, regex, replacement), Value::Null, "{regex}");
    }
}

#[test]
fn traefik_is_needed_while_a_router_has_no_route() {
    let is_called_needless = |other: &str| {
        let b = service(&[other]);
        let services = json!({"a": service(&[RULE]), "b": b, "t": {"image": "traefik"}});
        lines(&routes_among(&services).1.notes).contains("is not needed")
    };
    assert!(is_called_needless("routers.b.rule=Host(`b.test`)"));
    assert!(!is_called_needless("routers.b.rule=Host(`b.test`) && Path(`/x`)"));
}
