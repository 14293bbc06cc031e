//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Page, Verb};

pub use crate::{
    cordon::{EndedDrain, NodeDrain},
    join_token_methods::{CreateToken, ListTokens, RevokeToken, TokenRecord},
    node_methods::{ListNodes, NodeCondition, NodeRecord, NodeResponse, OneNode},
    records::Expect,
};

/// Creates a token that lets machines join as nodes.
pub static CREATE_JOIN_TOKEN: Endpoint<CreateToken, TokenRecord> =
    Endpoint::new("joinTokens.create", Verb::Post, "/join-tokens");

/// Lists join tokens, without their secrets.
pub static LIST_JOIN_TOKENS: Endpoint<ListTokens, Page<TokenRecord>> =
    Endpoint::new("joinTokens.list", Verb::Get, "/join-tokens");

/// Revokes a join token.
pub static REVOKE_JOIN_TOKEN: Endpoint<RevokeToken, TokenRecord> =
    Endpoint::new("joinTokens.revoke", Verb::Delete, "/join-tokens/{token}");

/// Lists nodes.
pub static LIST_NODES: Endpoint<ListNodes, Page<NodeResponse>> =
    Endpoint::new("nodes.list", Verb::Get, "/nodes");

/// Gets a node.
pub static GET_NODE: Endpoint<OneNode, NodeResponse> =
    Endpoint::new("nodes.get", Verb::Get, "/nodes/{node}");
