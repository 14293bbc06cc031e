//! Sticky sessions. The cookie holds a *pin*, the digest of an instance's id, so ingress nodes share no state.

use http::{HeaderMap, HeaderValue, header};
use sha2::{Digest, Sha256};

use super::Route;

/// The same on every node and in every release.
pub(in crate::ingress) fn digest(text: &str) -> u64 {
    Sha256::digest(text).iter().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// Workloads can share a host, so each has a cookie of its own.
fn name(route: &Route) -> String {
    format!("palisade-{:08x}=", digest(&route.workload.name) >> 32)
}

/// The pin in a request to a sticky route.
pub(in crate::ingress) fn pin(route: &Route, headers: &HeaderMap) -> Option<u64> {
    let name = route.spec.rules.sticky.then(|| name(route))?;
    let values = headers.get_all(header::COOKIE).iter();
    let mut cookies = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
    let value = cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(name.as_bytes()))?;
    u64::from_str_radix(str::from_utf8(value).ok()?, 16).ok()
}

/// The pin grants nothing, so pages of other sites may send it too. Browsers allow that only over HTTPS.
pub(super) fn cookie(route: &Route, pin: u64, is_https: bool) -> Option<HeaderValue> {
    let scope = if is_https { "Secure; SameSite=None" } else { "SameSite=Lax" };
    format!("{}{pin:016x}; Path=/; HttpOnly; {scope}", name(route)).try_into().ok()
}

/// A client prefers the instance with the lowest rank: its own, and once that is gone, the same other one on every node.
pub(in crate::ingress) fn rank(client: u64, instance: u64) -> u64 {
    (client ^ instance).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// How much a request's cookie prefers this version of a route.
pub(in crate::ingress) fn preference(route: &Route, headers: &HeaderMap) -> u64 {
    let best = |pin| Some(rank(pin, route.balancer.preferred(pin, &[])?.pin));
    pin(route, headers).and_then(best).map_or(0, |rank| u64::MAX - rank)
}
