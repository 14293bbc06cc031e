//! Signs tokens for the tasks of a node.

use jsonwebtoken::{Algorithm, EncodingKey, Header};
use palisade_contract::{
    Code, Context, Error, InstanceId, NodeId, Result, SecretBytes, id,
    identity::{TokenIssuer, TokenWanted},
    node::{Node, Wanted},
    node_spec::{self, NodeSpecPart},
};
use palisade_node_config::identity::TTL_SECONDS_MAX;
use palisade_state::View;
use serde_json::{Value, json};

use crate::records::{Issuer, disabled, no_keys_yet};

/// All claims that a token can have.
pub(crate) const CLAIMS: &str =
    "iss sub aud exp nbf iat jti tenant workload task companion instance instance_id node node_id";

/// The implementation of [`TokenIssuer`].
pub(crate) struct Service;

impl TokenIssuer for Service {
    fn admit(&self, view: &View) -> Result<()> {
        Issuer::of(view)?.map(drop).ok_or_else(|| disabled(Code::InvalidState))
    }

    fn document(&self, view: &View, path: &str) -> Result<String> {
        Issuer::of(view)?.ok_or_else(|| disabled(Code::NotFound))?.document(path)
    }

    fn issue(
        &self,
        cx: &Context,
        view: &View,
        node: &NodeId,
        wanted: &[TokenWanted],
    ) -> Result<Vec<Result<SecretBytes>>> {
        let issuer = Issuer::of(view)?.ok_or_else(|| disabled(Code::InvalidState))?;
        let key = issuer.signing.as_ref().ok_or_else(no_keys_yet)?;
        let private = cx.ports.secrets.get()?.open(view, "", &key.secret());
        let private = private.map_err(|error| match error.code {
            Code::InvalidState => {
                error.hint("get new keys with `palisade identity disable`, then `enable`")
            }
            _ => error,
        })?;
        let private = EncodingKey::from_rsa_der(private.reveal());
        let mut header = Header::new(Algorithm::RS256);
        header.kid = Some(key.id.clone());
        let found = cx.ports.nodes.get()?.find(view, node.as_str())?;
        let node = found.ok_or_else(|| Error::not_found("node", node.as_str()))?;
        let spec = node_spec::read(view, node.id.as_str())?.unwrap_or_default().spec;
        let sign = |one: &TokenWanted| {
            let mut claims =
                claims(&node, &spec, one, cx.rt.wall_ms() / 1000).ok_or_else(|| {
                    Error::new(Code::AccessDenied, "the node's current spec does not ask for it")
                })?;
            (claims["iss"], claims["jti"]) = (json!(issuer.url), json!(id::mint(&*cx.rt, "jwt")));
            let jwt = jsonwebtoken::encode(&header, &claims, &private).map_err(Error::internal)?;
            Ok(SecretBytes::new(jwt.into_bytes()))
        };
        Ok(wanted.iter().map(sign).collect())
    }
}

/// `WID-1`: the claims of a token, if the node's spec asks for it.
fn claims(node: &Node, spec: &NodeSpecPart, wanted: &TokenWanted, now_s: u64) -> Option<Value> {
    let (id, companion) = match wanted.task.split_once('.') {
        Some((id, companion)) => (id, Some(companion)),
        None => (wanted.task.as_str(), None),
    };
    let id = InstanceId::parse(id)?;
    let instance = spec.instances.get(&id)?;
    if instance.wanted != Wanted::Up || instance.spec_version != wanted.spec_version {
        return None;
    }
    let mut options = spec.instance_options.get(&id)?;
    if let Some(name) = companion {
        options = &options.companions.iter().find(|one| one.name == name)?.options;
    }
    let identity = &options.settings.identity;
    let token = identity.tokens.get(&wanted.name)?;
    // Names contain no colon, so no two identities have the same subject.
    let kind = if identity.is_batch { "task" } else { "workload" };
    let subject = match identity.tenant.as_str() {
        "" => format!("cluster:{kind}:{}", identity.name),
        tenant => format!("tenant:{tenant}:{kind}:{}", identity.name),
    };
    let mut claims = json!({
        "sub": subject,
        "aud": token.audience,
        "iat": now_s,
        "nbf": now_s,
        "exp": now_s + token.ttl_seconds.min(TTL_SECONDS_MAX),
        "tenant": identity.tenant,
        kind: identity.name,
        "instance": instance.name,
        "instance_id": id,
        "node": node.name,
        "node_id": node.id,
    });
    if let Some(name) = companion {
        claims["companion"] = json!(name);
    }
    Some(claims)
}
