//! The methods that the CLI and the console call, with their requests and responses.

use palisade_contract::{
    Nothing, Verb,
    endpoint::{Endpoint, Page},
};

pub use crate::{
    addresses::status::{IngressAddress, IngressAddressState},
    methods::OfTenant,
    methods::routes::RouteRecord,
    methods::settings::{IngressNode, IngressRecord},
    records::DnsDomain,
};

/// `ingress.get`.
pub static GET_INGRESS: Endpoint<Nothing, IngressRecord> =
    Endpoint::new("ingress.get", Verb::Get, "/ingress");

/// `routes.list`.
pub static LIST_ROUTES: Endpoint<OfTenant, Page<RouteRecord>> =
    Endpoint::new("routes.list", Verb::Get, "/routes");
