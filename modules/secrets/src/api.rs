//! The methods that the CLI and the console call, with their requests and responses.

use palisade_contract::{
    Nothing, Verb,
    endpoint::{Endpoint, Page},
};

pub use crate::{
    methods::{ListSecrets, OneSecret, Response as SecretResponse, SecretRecord},
    records::KeyState,
    rotation::{RotationRecord, SecretKeyRecord},
};

/// `secretKeys.list`.
pub static LIST_KEYS: Endpoint<Nothing, Page<SecretKeyRecord>> =
    Endpoint::new("secretKeys.list", Verb::Get, "/secret-keys");

/// `secretKeys.rotate`.
pub static ROTATE_KEY: Endpoint<Nothing, RotationRecord> =
    Endpoint::new("secretKeys.rotate", Verb::Post, "/secret-keys/rotate");

/// `secrets.get`.
pub static GET_SECRET: Endpoint<OneSecret, SecretResponse> =
    Endpoint::new("secrets.get", Verb::Get, "/secrets/{secret}");

/// `secrets.list`.
pub static LIST_SECRETS: Endpoint<ListSecrets, Page<SecretResponse>> =
    Endpoint::new("secrets.list", Verb::Get, "/secrets");
