//! What a rebuild says about volumes that have no backup.

use std::time::Duration;

use palisade_client::stub::{self, Stub};
use palisade_contract::verdict::{Reason, Verdict};
use serde_json::{Value, json};

use super::{Recovery, recover};

/// A rebuilt cluster whose app `shop`, with these fields, has lost two volumes that are in no backup.
async fn recover_app(mut app: Value) -> Recovery {
    let volumes = ["shop-web-1.cache", "shop_media"];
    app["name"] = "shop".into();
    app["members"] = json!([{"name": "shop-web"}]);
    app["volumes"] = json!(volumes.map(|name| json!({"name": name})));

    let server = Stub::by_line(move |line| {
        let path = line.split([' ', '?']).nth(1).unwrap();
        let body = match path.strip_prefix(palisade_client::BASE).unwrap() {
            "/rebuild" => {
                json!({"asOf": "", "lostUploads": [], "emptyVolumes": [], "lostVolumes": [{"tenant": "", "names": volumes}]})
            }
            "/apps" => json!({"items": [app]}),
            "/apps/shop" => app.clone(),
            "/workloads" => json!({"items": [{"id": "wl_1", "name": "shop-web", "tenant": ""}]}),
            "/workloads/wl_1/verdict" => json!(Verdict::new(Reason::NoNode, "waiting".to_owned())),
            path if path.ends_with("/backups") => {
                return (404, json!({"status": 404, "code": "NOT_FOUND", "detail": "no backup"}));
            }
            _ => json!({"id": "job_1", "state": "done", "items": []}),
        };
        (200, body)
    });
    let client = stub::client(vec![server.address()], Duration::from_secs(30));
    Box::pin(recover(
        &client,
        &palisade_cli::commands::backups::RecoveryFile::default(),
        Duration::ZERO,
    ))
    .await
    .unwrap()
}

#[tokio::test]
async fn a_clone_or_a_preview_is_left_out_and_fails_nothing() {
    for kind in ["clone", "preview"] {
        let Recovery { problems, not_started } =
            recover_app(json!({kind: {}, "copyOf": "live"})).await;

        assert_eq!(problems, [""; 0]);
        assert_eq!(not_started.len(), 1);
        assert!(not_started[0].contains(&format!("a {kind} has no backups")));
        assert!(not_started[0].contains("`palisade down --app shop --volumes --tenant _`"));
        let refresh = "`palisade app clone live shop --refresh --tenant _`";
        assert_eq!(not_started[0].contains(refresh), kind == "clone");
    }
}

#[tokio::test]
async fn any_other_app_is_a_problem_whose_hint_names_each_volume() {
    let Recovery { problems, not_started } = recover_app(json!({})).await;

    assert_eq!(not_started, [""; 0]);
    assert!(problems[0].contains("volume rm shop-web-1.cache shop_media --force"), "{problems:?}");
    assert!(problems[1].starts_with("shop-web: "), "{problems:?}");
}
