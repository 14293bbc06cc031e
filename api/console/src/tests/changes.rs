//! Buttons and editors that can destroy something.

use serde_json::{Value, json};

use super::world::{User, World, between};
use crate::format::Fields as _;

fn unescaped(html: &str) -> String {
    html.replace("&quot;", "\"").replace("&lt;", "<").replace("&gt;", ">").replace("&amp;", "&")
}

/// The text that the editor at `path` begins with.
async fn base(user: &User<'_>, path: &str) -> String {
    unescaped(between(&user.page(path).await, "name=\"base\" value=\"", "\""))
}

async fn posted(user: &User<'_>, path: &str, input: Value) -> String {
    user.post(path, input).await.text().await.unwrap()
}

async fn refused_harms(response: reqwest::Response) -> Vec<String> {
    let problem: Value = response.json().await.unwrap();
    problem.items("/harms").iter().map(|harm| harm.cell("/kind")).collect()
}

/// Presses the first button of a page that calls `method`.
async fn press(user: &User<'_>, path: &str, method: &str) {
    let page = user.page(path).await;
    let input = between(&page, &format!("call/{method}\" data-input=\""), "\"");
    let input = serde_json::from_str(&unescaped(input)).unwrap();
    let response = user.post(&format!("/call/{method}"), input).await;
    assert_eq!(response.status(), 200, "{method}: {:?}", response.text().await);
}

#[tokio::test]
async fn an_edit_of_a_workload_that_has_changed_since_is_a_conflict() {
    let world = World::start().await;
    world.apply("web", "").await;
    let user = world.user("operator", None).await;
    let specs = json!([{ "name": "web", "count": 0, "task": { "command": ["true"] } }]);
    let form =
        json!({ "spec": specs.to_string(), "base": base(&user, "/apply?workload=web").await });
    // A restart changes the record, but not the spec.
    world.call("workloads.restart", json!({ "workload": "web" })).await;
    let plan = posted(&user, "/plan?workload=web", form.clone()).await;
    assert!(plan.contains("data-confirm=\"Scale web to 0?"), "{plan}");
    world.call("workloads.scale", json!({ "workload": "web", "count": 5 })).await;
    let plan = posted(&user, "/plan?workload=web", form).await;
    assert!(plan.contains("web has changed since") && !plan.contains("call/"), "{plan}");
    assert!(between(&plan, "<ins>", "</ins>").contains('5'), "{plan}");
}

#[tokio::test]
async fn an_autoscaled_workload_shows_its_state_in_place_of_the_scale_button() {
    let world = World::start().await;
    let spec = json!({
        "workload": "web", "name": "web", "task": { "command": ["true"] },
        "resources": { "cpumem": { "cpu-request": 0.1 } }, "autoscale": { "min": 2, "max": 5, "cpu": 70 },
    });
    world.call("workloads.apply", spec).await;
    let user = world.user("operator", None).await;
    let page = user.page("/workloads/web").await;
    let card = between(&page, "id=\"autoscaling\"", "</section>");
    assert!(card.contains("between 2 and 5") && card.contains("<dt>State"), "{card}");
    assert!(!page.contains("call/workloads.scale"));
    assert!(!base(&user, "/apply?workload=web").await.contains("\ncount"));
}

#[tokio::test]
async fn an_edit_of_an_app_that_began_with_another_version_is_a_conflict() {
    let world = World::start().await;
    let workloads = json!([{ "name": "web", "task": { "command": ["new"] } }]);
    world.call("apps.up", json!({ "app": "shop", "workloads": workloads })).await;
    let user = world.user("operator", None).await;
    let text = json!({ "workloads": workloads }).to_string();
    let form = |base: &str| json!({ "app": "shop", "text": text, "base": base });
    let current = base(&user, "/up?app=shop").await;
    assert!(!posted(&user, "/diff", form(&current)).await.contains("has changed since"));
    let plan = posted(&user, "/diff", form(&current.replace("new", "old"))).await;
    assert!(plan.contains("shop has changed since") && !plan.contains("call/"), "{plan}");
}

#[tokio::test]
async fn buttons_delete_a_workload_revoke_a_token_and_pause_a_schedule() {
    let world = World::start().await;
    world.apply("web", "").await;
    let steps = json!([{ "name": "dump", "task": { "command": ["true"] } }]);
    let schedule =
        json!({ "name": "nightly", "schedule": { "cron": "0 0 * * *" }, "steps": steps });
    world.call("schedules.apply", schedule).await;
    let (admin, viewer) =
        (world.user("cluster-admin", None).await, world.user("viewer", None).await);

    press(&admin, "/workloads/web", "workloads.remove").await;
    let workload = world.call("workloads.get", json!({ "workload": "web" })).await;
    assert_eq!(workload.text("/status/phase"), "removing");

    press(&admin, "/jobs", "schedules.pause").await;
    assert!(viewer.page("/schedules").await.contains(">paused<"));
    press(&admin, "/schedules/nightly", "schedules.resume").await;
    assert!(!viewer.page("/schedules").await.contains(">paused<"));

    press(&admin, "/tokens?q=viewer", "apiTokens.revoke").await;
    assert_eq!(viewer.get("/").await.status(), 303);
}

#[tokio::test]
async fn a_rollback_names_the_maintenance_that_it_ends() {
    let world = World::start().await;
    for route in [
        json!({ "host": "a.test" }),
        json!({ "host": "A.test", "allow": ["10.0.0.0/8"] }),
        json!({ "host": "a.test", "allow": ["10.0.0.0/8"], "maintenance": true }),
    ] {
        let spec = json!({
            "workload": "web", "name": "web", "task": { "command": ["true"] }, "ports": [{ "name": "http" }],
            "routes": [route],
        });
        world.call("workloads.apply", spec).await;
    }
    let page = world.user("operator", None).await.page("/workloads/web/versions").await;
    let lost = |version: u64| between(&page, &format!("back to version {version}?"), "\"");
    assert_eq!(lost(1), " This ends the maintenance of a.test.");
    assert_eq!(lost(2), " This ends the maintenance of a.test.");
}

#[tokio::test]
async fn a_change_that_opens_a_route_is_refused_and_offered_with_consent() {
    let world = World::start().await;
    let spec = |route: Value| {
        json!({
            "workload": "web", "name": "web", "task": { "command": ["true"] }, "ports": [{ "name": "http" }],
            "routes": [route],
        })
    };
    world.call("workloads.apply", spec(json!({ "host": "a.test", "allow": ["::1"] }))).await;
    let user = world.user("operator", None).await;

    let open = spec(json!({ "host": "a.test" }));
    let plan = posted(&user, "/plan", json!({ "spec": json!([open]).to_string() })).await;
    assert!(plan.contains("does not protect") && plan.contains("call/workloads.apply"), "{plan}");
    let refused = user.post("/call/workloads.apply", open).await;
    assert_eq!(refused.status(), 409);
    assert_eq!(refused_harms(refused).await, ["open-route"]);

    let invalid = user.post("/call/workloads.apply", spec(json!({ "host": "a b" }))).await;
    assert!(refused_harms(invalid).await.is_empty());
}

#[tokio::test]
async fn a_deploy_over_an_app_asks_first() {
    let world = World::start().await;
    let app = |name: &str| json!({ "app": "shop", "workloads": [{ "name": name, "task": { "command": ["true"] } }] });
    world.call("apps.up", app("db")).await;
    let user = world.user("operator", None).await;
    let form = |name: &str| json!({ "app": "shop", "text": app(name).to_string() });
    let plan = posted(&user, "/diff", form("db")).await;
    assert!(plan.contains("shop exists already"), "{plan}");
}

#[tokio::test]
async fn a_deploy_without_its_data_is_planned_and_another_refusal_asks_for_no_consent() {
    let world = World::start().await;
    let user = world.user("operator", None).await;
    let with =
        |task: Value| json!({ "app": "shop", "workloads": [{ "name": "web", "task": task }] });
    let mounts = json!([{ "volume": "site", "path": "/site" }]);
    world.call("apps.up", with(json!({ "image": "web", "mounts": mounts }))).await;
    let app = with(json!({ "image": "web", "container": { "tmpfs": { "/site": "ro" } } }));

    let plan = posted(&user, "/diff", json!({ "app": "shop", "text": app.to_string() })).await;
    assert!(plan.contains("would lose its files") && plan.contains("call/apps.up"), "{plan}");
    assert!(!plan.contains("--allow"), "{plan}");

    // The first deploy never ends here, and no consent helps against that.
    let busy = user.post("/call/apps.up", app).await;
    assert_eq!(busy.status(), 409);
    assert!(refused_harms(busy).await.is_empty());
}
