//! Issues identity tokens to agents. They cost no log entry.

use palisade_contract::{
    Code, Error, Result, SecretBytes,
    identity::{TokenIssuer, TokenWanted},
};
use palisade_node_config::identity::REQUEST_TOKENS_MAX;
use palisade_proto::agent::{
    IdentityToken, IdentityTokens, IdentityTokensWanted, workload_identity_server::WorkloadIdentity,
};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::{Service, node_peer, refused};

/// Limits the threads that sign, so that many renewals at once leave CPU time for consensus.
static SIGNING: Semaphore = Semaphore::const_new(2);

fn to_wire(token: Result<SecretBytes>) -> IdentityToken {
    match token {
        Ok(token) => IdentityToken { jwt: token.reveal().to_vec(), error: String::new() },
        Err(error) => IdentityToken { jwt: Vec::new(), error: error.detail },
    }
}

#[tonic::async_trait]
impl WorkloadIdentity for Service {
    async fn issue(
        &self,
        request: Request<IdentityTokensWanted>,
    ) -> Result<Response<IdentityTokens>, Status> {
        let (node, leaf) = node_peer(&request)?;
        self.0.check_keeps()?;
        self.admit(&node, &leaf.key).await?;
        let cx = self.0.context.clone();
        let Some(issuer) = cx.optional_service::<dyn TokenIssuer>() else {
            return Err(Status::unimplemented("this binary has no identity module"));
        };
        let wanted = request.into_inner().tokens.into_iter();
        let wanted: Vec<_> =
            wanted.map(|one| TokenWanted::new(one.task, one.spec_version, one.name)).collect();
        let sign = async {
            if wanted.len() > REQUEST_TOKENS_MAX {
                let detail = format!("a request can ask for at most {REQUEST_TOKENS_MAX} tokens");
                return Err(Error::new(Code::InvalidInput, detail));
            }
            // A view that lags could have a retired key, or an instance that has left the node.
            let view = cx.store.linearizable().await?;
            self.0.authenticate(&view, &node, &leaf.key)?;
            let permit = SIGNING.acquire().await.map_err(Error::internal)?;
            #[expect(clippy::disallowed_methods, reason = "the simulator serves no gRPC")]
            let signed = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                issuer.issue(&cx, &view, &node, &wanted)
            });
            signed.await.map_err(Error::internal)?
        };
        let tokens = sign.await.map_err(|error| refused(&error))?;
        Ok(Response::new(IdentityTokens { tokens: tokens.into_iter().map(to_wire).collect() }))
    }
}
