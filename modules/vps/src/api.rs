//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Nothing, Page, Verb};

pub use crate::{
    methods::accounts::ProviderAccountRecord,
    methods::machines::{ListMachines, MachineRecord},
    methods::pools::ProviderPoolRecord,
    records::{Orphan, Stage, Standing},
    spec::{AccountSpec, Bootstrap, Flavor, PoolSpec},
};

/// Lists provider accounts.
pub static LIST_ACCOUNTS: Endpoint<Nothing, Page<ProviderAccountRecord>> =
    Endpoint::new("providerAccounts.list", Verb::Get, "/provider-accounts");

/// Lists provider pools.
pub static LIST_POOLS: Endpoint<Nothing, Page<ProviderPoolRecord>> =
    Endpoint::new("providerPools.list", Verb::Get, "/provider-pools");

/// Lists rented machines.
pub static LIST_MACHINES: Endpoint<ListMachines, Page<MachineRecord>> =
    Endpoint::new("machines.list", Verb::Get, "/machines");
