//! Rejects certificates that the CA issued but that are no longer valid: the key was revoked, the CA is no longer
//! trusted, or the certificate has expired.

use std::time::Duration;

use palisade_contract::{Code, Context, Error};

use crate::pki::{Live, Peer, PeerRole};

/// How often a connection's certificate is checked, so that a revocation takes effect within a second.
const LOOK: Duration = Duration::from_millis(400);
/// The interval for nodes' connections, of which there are thousands. A revocation ends a node's session immediately
/// anyway (`GATE-1`).
const NODE_LOOK: Duration = Duration::from_secs(5);
/// How long a rejected connection stays open to receive the reason.
const LAST_WORDS: Duration = Duration::from_millis(400);

/// The error for a certificate that is outside its validity period. `PKI-7`
pub(crate) fn out_of_time(peer: &Peer) -> Option<Error> {
    let words = peer.out_of_time.as_ref()?;
    Some(Error::new(Code::Unauthenticated, words.clone()).hint(match &peer.role {
        PeerRole::Node(_) => {
            "the agent renews it automatically; if it does not, upgrade it on its machine, and keep its data directory"
        }
        PeerRole::Replica(_) => {
            "if the clocks are correct, restart the replica so that it renews its certificate"
        }
        _ => {
            "if the clocks are correct, get a new certificate by running `palisade principal \
             certify` on a replica's machine"
        }
    }))
}

/// Whether a certificate is rejected now. If the check itself fails, it is rejected.
pub(crate) fn is(context: &Context, live: &Live, peer: &Peer) -> bool {
    let is_over = peer.out_of_time.is_some() || peer.not_after_ms <= context.rt.wall_ms();
    if is_over || !live.trusts(&peer.issuer) {
        return true;
    }
    let Some(certificates) = context.ports.certificates.filled() else { return false };
    certificates.is_revoked(&context.store.view(), &peer.key).unwrap_or(true)
}

/// Completes once a connection's certificate is rejected. Never completes if there is no certificate.
pub(crate) async fn comes(context: &Context, live: &Live, peer: Option<&Peer>) {
    let Some(peer) = peer else { return std::future::pending().await };
    let every = if matches!(peer.role, PeerRole::Node(_)) { NODE_LOOK } else { LOOK };
    while !is(context, live, peer) {
        context.rt.sleep(every).await;
    }
    tracing::warn!(name = peer.uri, "closing a connection whose certificate is no longer accepted");
    context.rt.sleep(LAST_WORDS).await;
}
