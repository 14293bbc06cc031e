//! Replaces a certificate that the cluster no longer accepts, by proving possession of its key.

use std::time::Duration;

use palisade_proto::agent::{ReadmitRequest, RenewResponse, readmission_client::ReadmissionClient};
use rcgen::KeyPair;
use tonic::{Status, transport::Channel};

use crate::{
    identity::{Identity, IdentityError, IdentityStore, signing_request},
    port::{Runtime, timeout},
};

const CALL_LIMIT: Duration = Duration::from_secs(10);

/// A request, and the new key that it asks a certificate for. That is the key of a renewal, whose response may have been
/// lost before the node was switched off.
pub(crate) fn request(
    identity: &Identity,
    store: &dyn IdentityStore,
) -> Result<(ReadmitRequest, KeyPair), IdentityError> {
    let key = store.renewal_key(&identity.renewal_purpose())?;
    let chain = identity.chain_der().map_err(IdentityError::Answer)?;
    let mut request = ReadmitRequest {
        certificate_der: chain.first().map(|leaf| leaf.to_vec()).unwrap_or_default(),
        csr_der: signing_request(&key, &identity.node_name)?,
        signature: Vec::new(),
    };
    request.signature = identity.sign(&request.signed_bytes())?;
    Ok((request, key))
}

/// Sends a request over a connection without a client certificate. `None` if the old certificate is still accepted.
pub(crate) async fn send(
    rt: &dyn Runtime,
    channel: Channel,
    request: ReadmitRequest,
) -> Result<Option<RenewResponse>, Status> {
    let mut client = ReadmissionClient::new(channel);
    let response = timeout(rt, CALL_LIMIT, client.readmit(request)).await;
    let response = response.ok_or_else(|| Status::deadline_exceeded("no response in time"))??;
    Ok(Some(response.into_inner()).filter(|response| !response.chain_der.is_empty()))
}
