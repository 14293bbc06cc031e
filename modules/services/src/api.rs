//! The methods that the CLI and the console call, with their requests and responses.

use palisade_contract::{
    Nothing, Verb,
    endpoint::{Endpoint, Page},
};

pub use crate::{
    methods::pins::PinRecord,
    methods::plans::{BundleInstance, FileChange, OnePlan, PlanRecord, PlannedCredential, Take},
    methods::services::{ListServices, ServiceRecord},
    records::{Listed, Stage},
};

/// `pins.list`.
pub static LIST_PINS: Endpoint<Nothing, Page<PinRecord>> =
    Endpoint::new("pins.list", Verb::Get, "/pins");

/// `plans.dependents`.
pub static LIST_DEPENDENTS: Endpoint<OnePlan, Vec<Take>> =
    Endpoint::new("plans.dependents", Verb::Get, "/plans/{node}/dependents");

/// `plans.get`.
pub static GET_PLAN: Endpoint<OnePlan, PlanRecord> =
    Endpoint::new("plans.get", Verb::Get, "/plans/{node}");

/// `services.list`.
pub static LIST_SERVICES: Endpoint<ListServices, Page<ServiceRecord>> =
    Endpoint::new("services.list", Verb::Get, "/services");
