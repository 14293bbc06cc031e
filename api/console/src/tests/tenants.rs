//! The console as a tenant's user sees it.

use serde_json::json;

use super::world::{World, between, until};
use crate::format::Fields as _;

#[tokio::test]
async fn older_leads_through_all_records_of_a_tenant_and_never_to_an_empty_page() {
    let world = World::start().await;
    world.call("tenants.create", json!({ "name": "acme" })).await;
    for number in 0..60 {
        for tenant in ["acme", ""] {
            world.apply(&format!("web{number}"), tenant).await;
        }
    }
    let user = world.user("cluster-admin", None).await;

    let newest = user.page("/audit?tenant=acme").await;
    let before = between(&newest, "before=", "\"");
    let oldest = user.page(&format!("/audit?tenant=acme&before={before}")).await;
    assert_eq!([&newest, &oldest].map(|page| page.matches(">workloads.apply<").count()), [50, 10]);
    assert!(!oldest.contains(">Older<"), "{oldest}");
}

#[tokio::test]
async fn a_tenant_sees_its_quota_and_no_link_to_what_is_gone() {
    let world = World::start().await;
    world.call("tenants.create", json!({ "name": "acme", "quotas": { "instances": 7 } })).await;
    world.apply("web", "acme").await;
    let gone = world.server.envelope().context().commit(|tx| {
        for kind in ["workload", "instance", "node"] {
            tx.publish("test.removed", "acme", format!("{kind}/1"), &json!({ "name": "old" }));
        }
        Ok(())
    });
    gone.await.unwrap();
    let user = world.user("operator", Some("acme")).await;
    until(&mut user.live("/").await, "<p class=\\\"figure\\\">1<").await;
    let page = user.page("/").await;
    assert!(between(&page, "id=\"quota\"", "</section>").contains("1 of 7"), "{page}");
    assert!(!page.contains("Nodes") && !page.contains("Resources"), "{page}");
    assert!(page.contains(">old<") && page.contains("href=\"workloads/web"), "{page}");
    for link in page.split("<a href=\"").skip(1) {
        user.page(&format!("/{}", between(link, "", "\"").replace("&amp;", "&"))).await;
    }
}

#[tokio::test]
async fn a_role_for_one_app_opens_on_that_app() {
    let world = World::start().await;
    let workloads = json!([{ "name": "web", "task": { "command": ["true"] } }]);
    for app in ["shop", "payroll"] {
        world.call("apps.up", json!({ "app": app, "workloads": workloads })).await;
    }

    let user = world.user("app:shop", None).await;
    let overview = user.page("/").await;
    assert!(overview.contains("href=\"apps/shop") && !overview.contains("payroll"), "{overview}");
    assert!(user.page("/apps/shop?tenant=_").await.contains("Take down"));
}

#[tokio::test]
async fn an_app_without_services_is_not_reported_as_restarted() {
    let world = World::start().await;
    let workloads = json!([{ "name": "web", "task": { "command": ["true"] } }]);
    world.call("apps.up", json!({ "app": "shop", "workloads": workloads })).await;
    let user = world.user("operator", None).await;
    let refused = user.post("/restart-app", json!({ "app": "shop" })).await;
    let problem: serde_json::Value = refused.json().await.unwrap();
    assert_eq!(problem.text("/detail"), "the app has no deployed services");
}

#[tokio::test]
async fn the_clusters_workload_has_a_page_although_a_tenant_has_its_name() {
    let world = World::start().await;
    world.call("tenants.create", json!({ "name": "acme" })).await;
    for tenant in ["", "acme"] {
        world.apply("web", tenant).await;
    }
    let page = world.user("cluster-admin", None).await.page("/workloads/web").await;
    assert!(page.contains("&quot;tenant&quot;:&quot;_&quot;") && !page.contains("acme"), "{page}");
}

#[tokio::test]
async fn a_link_to_the_clusters_workload_never_leads_to_a_tenants() {
    let world = World::start().await;
    world.call("tenants.create", json!({ "name": "acme" })).await;
    world.apply("web", "").await;
    world.apply("db", "acme").await;
    let admin = world.user("cluster-admin", None).await;
    let query = between(&admin.page("/workloads").await, "href=\"workloads/web", "\"").to_owned();
    assert_eq!(admin.get(&format!("/workloads/db{query}")).await.status(), 404);
    let page = admin.page(&format!("/workloads/web{query}")).await;
    assert!(page.contains("apply?workload=web&amp;tenant=_") && page.contains("web --tenant _"));
}

#[tokio::test]
async fn a_pasted_file_is_not_deployed_over_another_tenant_or_app() {
    let world = World::start().await;
    world.call("tenants.create", json!({ "name": "acme" })).await;
    let workloads = json!([{ "name": "web", "task": { "command": ["true"] } }]);
    world.call("apps.up", json!({ "app": "blog", "tenant": "acme", "workloads": workloads })).await;
    let admin = world.user("cluster-admin", None).await;
    let text = json!({ "app": "site", "tenant": "acme", "workloads": workloads }).to_string();
    for (tenant, app, is_planned) in
        [("", "site", false), ("acme", "blog", false), ("acme", "site", true)]
    {
        let plan = admin
            .post(&format!("/diff?tenant={tenant}"), json!({ "app": app, "text": text }))
            .await;
        let plan = plan.text().await.unwrap();
        assert_eq!(plan.contains("call/apps.up"), is_planned, "{plan}");
        assert_eq!(plan.contains("href=\"up?tenant=acme\""), !is_planned, "{plan}");
    }
}

#[tokio::test]
async fn new_records_go_to_the_default_tenant_of_the_context() {
    let world = World::start().await;
    let admin = world.user("cluster-admin", None).await;
    for (path, wanted) in [
        ("/up", "diff?tenant=acme"),
        ("/up?tenant=_", "diff?tenant=_"),
        ("/apply", "plan?tenant=acme"),
        ("/secrets", "value=\"acme\""),
    ] {
        let request =
            admin.request(http::Method::GET, path).header("palisade-default-tenant", "acme");
        let page = request.send().await.unwrap().text().await.unwrap();
        assert!(page.contains(wanted), "{path}");
    }
}

#[tokio::test]
async fn a_tenant_that_is_being_deleted_needs_attention() {
    let world = World::start().await;
    world.call("tenants.create", json!({ "name": "acme" })).await;
    world.call("tenants.remove", json!({ "tenant": "acme" })).await;
    let page = world.user("cluster-admin", None).await.page("/?tenant=acme").await;
    assert!(between(&page, "id=\"needs-attention\"", "</section>").contains("Tenant acme"));
}
