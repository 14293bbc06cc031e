//! What stays open for a session of the console ends with that session.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use palisade_api::site::{Api, Body, ConsoleSession, Presented, SESSION_LIFETIME_MS, Site};
use palisade_contract::Principal;
use palisade_state::{Runtime, port::timeout};
use serde_json::json;

use crate::support::{watcher::Watcher, world};

/// Passes each request on to REST, in one session.
struct Relay(ConsoleSession);

impl Site for Relay {
    fn serve(
        self: Arc<Self>,
        api: Api,
        request: Request<Bytes>,
    ) -> BoxFuture<'static, Response<Body>> {
        let credential = api.presented(request.headers()).unwrap();
        let presented = Presented { credential, session: Some(self.0.clone()) };
        let path = request.uri().to_string().replacen("/ui", "/api/compute", 1);
        let call = Request::get(path).body(Bytes::new()).unwrap();
        Box::pin(async move { api.call(presented, call).await })
    }
}

/// `UI-4`
#[tokio::test]
async fn a_sign_out_ends_the_watches_and_streams_of_its_session() {
    let world = world().await;
    let expires_ms = world.rt.wall_ms() + SESSION_LIFETIME_MS;
    let session = ConsoleSession { secret: "secret".to_owned(), expires_ms, epoch: None };
    world.server.mount(Arc::new(Relay(session.clone())));
    let mut watcher = Watcher::at(&world, "pal_viewer", "/ui/widgets?watch=true", None).await;
    watcher.up_to_mark().await;
    let mut silent = Watcher::at(&world, "pal_viewer", "/ui/silent", None).await;
    assert_eq!(silent.status(), 200);

    let viewer = Principal { name: "token/viewer".into(), roles: vec![], tenant: String::new() };
    session.sign_out(world.server.envelope().context(), &viewer).await.unwrap();

    let end = watcher.next().await.unwrap();
    assert_eq!((end.name.as_str(), &end.data["code"]), ("end", &json!("UNAUTHENTICATED")));
    let broke = timeout(&*world.rt, Duration::from_secs(60), Box::pin(silent.breaks_off()));
    assert_eq!(broke.await, Some(true));
    assert_eq!(Watcher::at(&world, "pal_viewer", "/ui/widgets", None).await.status(), 401);
    assert_eq!(Watcher::start(&world, "pal_viewer", "/widgets", None).await.status(), 200);
}
