use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use super::world::{ESCAPED, HOSTILE, World, between, until};
use crate::{
    format,
    graph::{Edge, columns},
};

const PAGES: [&str; 16] = [
    "/",
    "/apps",
    "/workloads",
    "/workloads/web",
    "/workloads/web/versions",
    "/nodes",
    "/services",
    "/routes",
    "/volumes",
    "/jobs",
    "/schedules",
    "/cluster",
    "/approvals",
    "/audit",
    "/events",
    "/lists/pet/ls",
];

#[tokio::test]
async fn text_from_the_cluster_and_the_url_stays_text() {
    let world = World::start().await;
    world.apply("web", "").await;
    let user = world.user("cluster-admin", None).await;
    let encoded = palisade_client::segment(HOSTILE);
    let mut paths = PAGES.map(str::to_owned).to_vec();
    paths.extend(
        ["/workloads/", "/nodes?q=", "/services?without=", "/?tenant="]
            .map(|at| format!("{at}{encoded}")),
    );
    paths.push("/apply?workload=web".to_owned());
    for path in paths {
        let response = user.get(&path).await;
        let policy = response.headers()["content-security-policy"].to_str().unwrap().to_owned();
        assert!(policy.contains("script-src 'self';") && !policy.contains("unsafe"), "{policy}");
        let page = response.text().await.unwrap();
        assert!(
            !page.contains("<img src=x") && !page.contains(['\u{1b}', '\u{202e}']),
            "{path}: {page}"
        );
        // Under a prefix, a URL from the root would lead out of the console.
        assert!(!page.contains("=\"/"), "{path}: {page}");
    }
    assert!(user.page("/workloads/web").await.contains(ESCAPED));
    until(&mut user.live("/workloads/web").await, ESCAPED).await;
    let spec = json!([{ "name": "web", "task": { "command": ["true"] }, HOSTILE: 1 }]);
    let plan = user.post("/plan", json!({ "spec": spec.to_string() })).await.text().await.unwrap();
    assert!(plan.contains("&lt;img") && !plan.contains("<img"), "{plan}");
}

#[tokio::test]
async fn a_route_enters_the_menu_and_is_shown_with_its_url_and_what_it_lacks() {
    let world = World::start().await;
    let spec = json!({
        "workload": "shop", "name": "shop", "task": { "command": ["true"] }, "ports": [{ "name": "http" }],
        "routes": [{ "host": "shop.example.test" }],
    });
    let user = world.user("viewer", None).await;
    let is_in_menu = |page: String| between(&page, "<nav", "</nav>").contains(">Routes<");
    assert!(!is_in_menu(user.page("/apps").await));
    assert!(is_in_menu(user.page("/routes").await));
    assert!(user.page("/lists").await.contains("href=\"routes\""));

    world.call("workloads.apply", spec).await;
    assert!(is_in_menu(user.page("/apps").await));
    for path in ["/routes", "/workloads/shop"] {
        let page = user.page(path).await;
        assert!(page.contains("href=\"https://shop.example.test/\""), "{path}: {page}");
        assert!(page.contains("The ingress is off"), "{path}: {page}");
    }
}

#[tokio::test]
async fn an_app_is_planned_deployed_shown_and_taken_down() {
    let world = World::start().await;
    let (viewer, user) = (world.user("viewer", None).await, world.user("operator", None).await);
    let files = |name: &str| {
        let spec = json!({ "name": name, "task": { "command": ["echo", HOSTILE] } });
        json!({ "app": "shop", "text": json!({ "workloads": [spec] }).to_string() })
    };
    assert_eq!(viewer.post("/diff", files("web")).await.status(), 403);
    let plan = user.post("/diff", files("web")).await.text().await.unwrap();
    assert!(plan.contains("new app") && !plan.contains("<img"), "{plan}");
    assert!(user.page("/apps").await.contains("No apps yet"));
    let input = between(&plan, "data-input=\"", "\"")
        .replace("&quot;", "\"")
        .replace("&lt;", "<")
        .replace("&gt;", ">");
    assert_eq!(
        user.post("/call/apps.up", serde_json::from_str(&input).unwrap()).await.status(),
        200
    );

    let page = user.page("/apps/shop").await;
    assert!(
        page.contains("deploying")
            && page.contains("call/apps.down")
            && page.contains("call/jobs.cancel"),
        "{page}"
    );
    assert!(!viewer.page("/apps/shop").await.contains("data-post=\"call/"));
    assert!(viewer.page("/apps").await.contains("href=\"apps/shop?tenant=_\""));
    let overview = viewer.page("/").await;
    let first_card = between(&overview, "<section", "</section>");
    for text in [">shop<", "Healthy", "deploy 1", "Last backup", "Standby"] {
        assert!(first_card.contains(text), "{text}: {first_card}");
    }
    assert!(overview.contains(" began deploy 1"), "{overview}");
    let editor = user.page("/up?app=shop").await;
    assert!(editor.contains("web") && !editor.contains("<img src=x"), "{editor}");
    assert_eq!(user.post("/call/apps.down", json!({ "app": "shop" })).await.status(), 200);
    assert!(user.page("/apps/shop").await.contains("removing"));
}

#[tokio::test]
async fn a_viewer_sees_no_buttons_and_is_refused() {
    let world = World::start().await;
    world.apply("web", "").await;
    let (viewer, operator) = (world.user("viewer", None).await, world.user("operator", None).await);
    assert!(operator.page("/workloads/web").await.contains("call/workloads.scale"));
    for path in PAGES {
        let page = viewer.page(path).await;
        assert!(
            !page.contains("data-post=\"call/") && !page.contains("href=\"apply"),
            "{path}: {page}"
        );
    }
    assert_eq!(viewer.get("/apply").await.status(), 403);
    // Neither the text nor the input is looked at.
    assert_eq!(viewer.post("/plan", json!({ "spec": "[" })).await.status(), 403);
    let invalid = json!({ "workload": "web", "count": "many" });
    assert_eq!(viewer.post("/call/workloads.scale", invalid).await.status(), 403);
    let refused =
        viewer.post("/call/workloads.scale", json!({ "workload": "web", "count": 7 })).await;
    assert_eq!((refused.status().as_u16(), world.count("web").await), (403, 1));
}

#[tokio::test]
async fn a_tenant_sees_nothing_of_another() {
    let world = World::start().await;
    for (tenant, workload) in [("acme", "web"), ("rival", "hidden")] {
        world.call("tenants.create", json!({ "name": tenant })).await;
        world.apply(workload, tenant).await;
    }
    // This fills the cache of totals with both.
    let admin = world.user("cluster-admin", None).await;
    until(&mut admin.live("/").await, "<p class=\\\"figure\\\">2<").await;
    assert!(admin.page("/events").await.contains("hidden"));
    let user = world.user("tenant-admin", Some("acme")).await;
    until(&mut user.live("/").await, "<p class=\\\"figure\\\">1<").await;
    for path in PAGES.into_iter().chain([
        "/secrets",
        "/tokens",
        "/lists",
        "/lists/tenant/ls",
        "/lists/service/ls",
    ]) {
        let page = user.get(path).await.text().await.unwrap();
        assert!(!page.contains("hidden<") && !page.contains("rival"), "{path}: {page}");
        let page = user.get(&format!("{path}?tenant=rival")).await.text().await.unwrap();
        assert!(!page.contains("hidden<"), "{path}: {page}");
    }
    assert!(!user.page("/workloads").await.contains("href=\"cluster\""));
    assert!(user.page("/apply").await.contains("-f FILE --tenant acme"));
    assert_eq!(user.get("/workloads/hidden").await.status(), 404);
    assert_eq!(user.get("/workloads/hidden?tenant=rival").await.status(), 403);
    assert_eq!(user.get("/read/logs.search?workload=hidden&tenant=rival").await.status(), 403);
    for name in ["usage?workload", "events?name"] {
        for tenant in ["", "rival"] {
            let shown = user.page(&format!("/fragment/{name}=hidden&tenant={tenant}")).await;
            assert!(shown.starts_with("<div class=\"notice bad\">"), "{name}: {shown}");
        }
        let own = user.page(&format!("/fragment/{name}=web")).await;
        assert!(!own.contains("notice bad"), "{name}: {own}");
    }
    let input = json!({ "workload": "hidden", "tenant": "rival", "count": 0 });
    assert_eq!(user.post("/call/workloads.scale", input).await.status(), 403);
}

#[tokio::test]
async fn without_a_quorum_pages_show_local_data_and_say_so() {
    let world = World::start().await;
    world.apply("web", "").await;
    let user = world.user("operator", None).await;
    assert!(!user.page("/workloads").await.contains("No quorum"));
    let mut open_page = user.live("/workloads").await;
    until(&mut open_page, "event: page").await;
    world.machine.has_quorum.store(false, Ordering::SeqCst);
    until(&mut open_page, "No quorum.").await;
    for path in PAGES {
        assert!(user.page(path).await.contains("No quorum."), "{path}");
    }
    assert!(user.page("/workloads").await.contains(">web<"));
    assert_eq!(world.sign_in(&user.token).await.status(), 200);
    let refused =
        user.post("/call/workloads.scale", json!({ "workload": "web", "count": 2 })).await;
    assert_eq!(refused.status(), 503);
}

#[tokio::test]
async fn a_plan_changes_nothing_and_cannot_be_applied_over_a_later_change() {
    let world = World::start().await;
    world.apply("web", "").await;
    let user = world.user("operator", None).await;
    let spec = json!({ "name": "web", "count": 3, "task": { "command": ["true"] } });
    let plan = user
        .post("/plan", json!({ "spec": json!([spec]).to_string() }))
        .await
        .text()
        .await
        .unwrap();
    assert!(plan.contains("<del>- count: 1") && plan.contains("<ins>+ count: 3"), "{plan}");
    assert_eq!(world.count("web").await, 1);
    let mut live = user.live("/workloads").await;
    until(&mut live, "0 / 1").await;
    world.call("workloads.scale", json!({ "workload": "web", "count": 2 })).await;
    until(&mut live, "0 / 2").await;
    let apply = user
        .request(http::Method::POST, "/call/workloads.apply")
        .header("palisade-csrf", &user.csrf);
    let apply =
        apply.header("if-match", format!("\"{}\"", between(&plan, "data-if-match=\"", "\"")));
    let apply = apply.body(between(&plan, "data-input=\"", "\"").replace("&quot;", "\""));
    assert_eq!(apply.send().await.unwrap().status(), 412);
}

#[tokio::test]
async fn editing_and_applying_keep_characters_that_pages_do_not_show() {
    let world = World::start().await;
    world.apply("web", "").await;
    let user = world.user("operator", None).await;
    let read = |html: &str| {
        let text = html.replace("&quot;", "\"").replace("&lt;", "<").replace("&gt;", ">");
        serde_yaml_ng::from_str::<Value>(&text).unwrap()
    };
    let editor = user.page("/apply?workload=web").await;
    let (_, text) = between(&editor, "<textarea", "</textarea>").split_once('>').unwrap();
    assert_eq!(read(text)["task"]["command"], json!(["echo", HOSTILE]));

    let task = json!({ "command": ["echo", HOSTILE, "\u{7f}\u{85}\u{2067}"] });
    let specs = json!([{ "name": "other", "task": task }]).to_string();
    let plan = user.post("/plan", json!({ "spec": specs })).await.text().await.unwrap();
    assert_eq!(read(between(&plan, "data-input=\"", "\""))["task"], task);
}

#[tokio::test]
async fn a_plugin_has_a_paginated_list_with_its_columns() {
    let world = World::start().await;
    let user = world.user("viewer", None).await;
    assert!(user.page("/lists").await.contains("<a href=\"lists/pet/ls\">Pets</a>"));
    let first = user.page("/lists/pet/ls").await;
    assert!(first.contains(">Sound</th>") && first.contains(ESCAPED), "{first}");
    assert!(first.contains("pet-49") && !first.contains("pet-50"));
    let second = user.page(&format!("/{}", between(&first, "rel=\"next\" href=\"", "\""))).await;
    assert!(second.contains("pet-50") && !second.contains("pet-49"));
    assert_eq!(user.page("/lists/pet/ls?q=t-07").await.matches(">pet-").count(), 1);
    assert!(user.page("/lists/pet/ls?q=id+%3D+(").await.contains("The input is invalid"));
}

#[test]
fn a_node_of_a_graph_comes_after_its_sources_even_with_cycles() {
    let layout = |count, pairs: &[(usize, usize)]| {
        let edges: Vec<_> = pairs.iter().map(|&(from, to)| Edge { from, to }).collect();
        columns(count, &edges.iter().collect::<Vec<_>>())
    };
    assert_eq!(layout(4, &[(3, 1), (3, 2), (1, 0), (3, 0)]), [2, 1, 1, 0]);
    assert_eq!(layout(3, &[(0, 1), (1, 0), (2, 2)]), [0, 1, 0]);
}

#[test]
fn values_are_formatted_for_people_and_commands_for_shells() {
    assert_eq!(
        [0.0, 0.25, 10.0, 12.34, 1_002_003.0].map(format::decimal),
        ["0", "0.25", "10", "12.3", "1,002,003"]
    );
    assert_eq!(format::bytes(1536.0), "1.5 KiB");
    assert_eq!(format::words("awaitingPromotion"), "awaiting promotion");
    assert_eq!(format::command(&["ls"], &[("--a", ""), ("--b", "x; y")]), "palisade ls --b 'x; y'");
}
