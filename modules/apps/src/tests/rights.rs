//! Access control that allows everything, except what a test denies.

use std::{collections::BTreeSet, sync::Mutex};

use palisade_contract::{
    Code, Error, Principal, Resource, Result,
    ports::{Access, Credential},
};
use palisade_state::{Tx, View};
use palisade_testing::OpenAccess;

#[derive(Default)]
pub(crate) struct Rights {
    /// An action, and a part of the names of the resources on which it is denied.
    denied: Mutex<Option<(&'static str, &'static str)>>,
}

impl Rights {
    pub(crate) fn deny(&self, denied: Option<(&'static str, &'static str)>) {
        *self.denied.lock().unwrap() = denied;
    }
}

impl Access for Rights {
    fn authorize(&self, _: &View, _: &Principal, action: &str, on: &Resource) -> Result<()> {
        let covers = |denied: &str| {
            denied.strip_suffix('*').map_or(denied == action, |prefix| action.starts_with(prefix))
        };
        match *self.denied.lock().unwrap() {
            Some((denied, name)) if covers(denied) && on.to_string().contains(name) => {
                Err(Error::new(Code::AccessDenied, format!("may not {action} on {on}")))
            }
            _ => Ok(()),
        }
    }

    fn authenticate(&self, view: &View, credential: &Credential) -> Result<Principal> {
        OpenAccess.authenticate(view, credential)
    }

    fn roles(&self, view: &View, principal: &Principal, tenant: &str) -> Result<Vec<String>> {
        OpenAccess.roles(view, principal, tenant)
    }

    fn standing(&self, tx: &mut Tx, name: &str) -> Result<Principal> {
        OpenAccess.standing(tx, name)
    }

    fn able(&self, view: &View, action: &str, on: &Resource) -> Result<Vec<String>> {
        OpenAccess.able(view, action, on)
    }

    fn makers(&self, tx: &mut Tx, name: &str) -> Result<BTreeSet<String>> {
        OpenAccess.makers(tx, name)
    }
}
