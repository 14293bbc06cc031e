//! Tests of the figures of routes, and of the requests that they keep.

use palisade_node_config::ingress::{RouteSample, TrafficQuery};

use super::{retries::refusing, *};

impl Proxy {
    fn sample(&self, with_kept: bool) -> RouteSample {
        let backends = Some(["acme/shop".to_owned()].into());
        let mut samples = self.ingress.traffic(&TrafficQuery { backends, with_kept });
        assert_eq!(samples.len(), 1, "{samples:?}");
        samples.remove(0)
    }

    /// Five steps, each with five requests that get this status.
    async fn five_steps(&self, status: u16) {
        for _ in 0..5 {
            for _ in 0..5 {
                assert_eq!(self.get("plain.test", "/").await.status, status);
            }
            self.ingress.end_step();
        }
    }
}

#[tokio::test]
async fn failed_and_slow_requests_are_kept_without_their_query_or_headers() {
    let proxy = Proxy::with(|limits| limits.slow_response = Duration::ZERO);
    proxy.serve(&[&Instance::start("one").await]);
    proxy.request("GET /a?token=secret", "plain.test", "cookie: secret\r\n\r\n").await.seen();
    proxy.serve(&[]);
    proxy.get("plain.test", &format!("/{}", "b".repeat(1000))).await.is(503, "no healthy");

    let sample = proxy.sample(true);
    assert_eq!((sample.latencies.iter().sum::<u64>(), sample.errors), (2, 1));
    let [failed, slow] = &sample.kept[..] else { panic!("{sample:?}") };
    assert_eq!((&*slow.path, slow.status, slow.instance.as_deref()), ("/a", 200, Some("one")));
    assert!(failed.path.len() < 300 && failed.error.as_ref().unwrap().contains("no healthy"));
    assert!(!json!(sample).to_string().contains("secret"));
    assert!(proxy.sample(false).kept.is_empty());
}

#[tokio::test]
async fn a_route_is_reported_while_its_instances_fail_but_not_while_it_has_none() {
    let proxy = Proxy::with(|limits| limits.slow_response = Duration::MAX);
    let (broken, _socket) = refusing();
    proxy.serve(&[&broken]);
    proxy.five_steps(502).await;
    assert_eq!(json!(proxy.report().failing), json!({"acme/shop": ["plain.test"]}));

    proxy.serve(&[]);
    proxy.five_steps(503).await;
    assert!(proxy.report().failing.is_empty());

    proxy.serve(&[&Instance::start("one").await]);
    proxy.five_steps(200).await;
    let sample = proxy.sample(true);
    assert_eq!((sample.latencies.iter().sum::<u64>(), sample.errors), (25, 0));
    assert_eq!(sample.kept.len(), 50, "only the failed ones");
}
