//! Access control that allows everything, for tests of approvals.

use std::collections::BTreeSet;

use palisade_contract::{
    Principal, Resource, Result,
    ports::{Access, Credential},
};
use palisade_state::{Tx, View};

/// Allows every call. The caller is `user/ada`, and `user/bob` and `user/eve` can approve.
#[derive(Debug)]
pub struct OpenAccess;

/// A cluster admin with this name, such as `user/bob`.
#[must_use]
pub fn admin(name: &str) -> Principal {
    let roles = vec!["cluster-admin".to_owned()];
    Principal { name: name.to_owned(), roles, tenant: String::new() }
}

impl Access for OpenAccess {
    fn authenticate(&self, _: &View, _: &Credential) -> Result<Principal> {
        Ok(admin("user/ada"))
    }

    fn authorize(&self, _: &View, _: &Principal, _: &str, _: &Resource) -> Result<()> {
        Ok(())
    }

    fn roles(&self, _: &View, principal: &Principal, _: &str) -> Result<Vec<String>> {
        Ok(principal.roles.clone())
    }

    fn standing(&self, _: &mut Tx, name: &str) -> Result<Principal> {
        Ok(admin(name))
    }

    fn able(&self, _: &View, _: &str, _: &Resource) -> Result<Vec<String>> {
        Ok(["user/ada", "user/bob", "user/eve"].map(str::to_owned).into())
    }

    fn makers(&self, _: &mut Tx, _: &str) -> Result<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }
}
