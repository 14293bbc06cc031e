//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Nothing, Page, Verb};

pub use crate::{
    can_i::{Answer, CanI, OnWhat},
    methods::{CreateToken, TokenRecord, Whoami},
    principals::{GetPrincipal, PrincipalRecord},
    rights::Held,
};

/// Checks whether the caller is allowed to perform an action, and why.
pub static CAN_I: Endpoint<CanI, Answer> = Endpoint::post_query("auth.canI", "/auth/can-i");

/// Creates an API token.
pub static CREATE_TOKEN: Endpoint<CreateToken, TokenRecord> =
    Endpoint::new("apiTokens.create", Verb::Post, "/api-tokens");

/// Lists API tokens, without their secrets.
pub static LIST_TOKENS: Endpoint<Nothing, Page<TokenRecord>> =
    Endpoint::new("apiTokens.list", Verb::Get, "/api-tokens");

/// Gets the caller's identity and roles.
pub static WHOAMI: Endpoint<Nothing, Whoami> =
    Endpoint::new("auth.whoami", Verb::Get, "/auth/whoami");

/// Gets a principal.
pub static GET_PRINCIPAL: Endpoint<GetPrincipal, PrincipalRecord> =
    Endpoint::new("principals.get", Verb::Get, "/principals/{principal}");
