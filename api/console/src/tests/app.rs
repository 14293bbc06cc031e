//! The tabs of an app, and the names on them.

use serde_json::json;

use super::world::{ESCAPED, HOSTILE, User, World, between};

const TABS: [&str; 5] = ["", "/history", "/logs", "/variables", "/data"];

async fn deploy(user: &User<'_>, tenant: &str) {
    let workloads = json!([{ "name": "web", "task": { "command": ["echo", HOSTILE] } }]);
    let commit = json!({ "id": "ab".repeat(20), "subject": "<img src=x>" });
    let input =
        json!({ "app": "shop", "tenant": tenant, "workloads": workloads, "commit": commit });
    let response = user.post("/call/apps.up", input).await;
    assert_eq!(response.status(), 200, "{:?}", response.text().await);
}

#[tokio::test]
async fn each_tab_has_its_own_address_and_only_its_own_sections() {
    let world = World::start().await;
    deploy(&world.user("operator", None).await, "").await;
    let sections = ["summary", "timeline", "logs", "variables", "volumes"];

    for role in ["cluster-admin", "app:shop"] {
        let user = world.user(role, None).await;
        for (tab, own) in TABS.into_iter().zip(sections) {
            let page = user.page(&format!("/apps/shop{tab}?tenant=_")).await;
            let link = format!("href=\"apps/shop{tab}?tenant=_\" aria-current=\"page\"");
            assert!(page.contains(&link) && !page.contains("notice bad"), "{role} {tab}: {page}");
            assert!(!page.contains("<img src=x") && !page.contains("=\"/"), "{tab}: {page}");
            for section in sections {
                assert_eq!(
                    page.contains(&format!("id=\"{section}\"")),
                    section == own,
                    "{tab}: {section}"
                );
            }
        }
        assert_eq!(user.get("/apps/shop/other").await.status(), 404);
    }
}

#[tokio::test]
async fn a_viewer_has_no_button_on_any_tab() {
    let world = World::start().await;
    deploy(&world.user("operator", None).await, "").await;
    let viewer = world.user("viewer", None).await;

    for tab in TABS {
        let page = viewer.page(&format!("/apps/shop{tab}")).await;
        assert!(!between(&page, "<main", "</main>").contains("data-post"), "{tab}: {page}");
    }
}

#[tokio::test]
async fn the_history_has_the_authors_name_and_the_changes_without_values() {
    let world = World::start().await;
    let user = world.user("operator", None).await;
    deploy(&user, "").await;

    let page = user.page("/apps/shop/history").await;
    let row = between(&page, "id=\"deploy-1\"", "</li>");
    assert!(row.contains("\">operator</span>") && row.contains("web: added"), "{row}");
    assert!(!row.contains(ESCAPED) && !page.contains(">token/"), "{page}");
}

#[tokio::test]
async fn a_tenant_does_not_learn_the_name_of_a_token_of_the_cluster() {
    let world = World::start().await;
    world.call("tenants.create", json!({ "name": "acme" })).await;
    let admin = world.user("cluster-admin", None).await;
    deploy(&admin, "acme").await;

    let path = "/apps/shop/history?tenant=acme";
    assert!(admin.page(path).await.contains("\">cluster-admin</span>"));
    let page = world.user("operator", Some("acme")).await.page(path).await;
    assert!(page.contains("an API token") && !page.contains("cluster-admin"), "{page}");
}
