//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Nothing, Page, Verb};

pub use crate::{
    methods::{CaRecord, CertificateRecord, RotationRecord, StatusRecord},
    rotation::Blocker,
};

/// Gets the cluster's certificate authorities and the status of CA rotation.
pub static GET_STATUS: Endpoint<Nothing, StatusRecord> =
    Endpoint::new("pki.status", Verb::Get, "/pki");

/// Lists the certificates that replicas and nodes last presented.
pub static LIST_CERTIFICATES: Endpoint<Nothing, Page<CertificateRecord>> =
    Endpoint::new("pki.certificates", Verb::Get, "/pki/certificates");
