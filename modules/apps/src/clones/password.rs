//! The password of a clone's routes.

use palisade_contract::{Code, Context, Error, MethodContext, Result};
use palisade_state::View;

use super::{Cloned, Permit, inputs::claim};
use crate::{project::vault::Vault, records::AppRow};

pub(crate) const USER: &str = "clone";
/// The lowest. Nobody guesses 96 random bits, however fast the hash is.
const COST: u32 = 4;

/// Adds a new password and its hash to a vault.
pub(crate) fn generate(
    cx: &Context,
    vault: &mut Vault,
    app: &str,
    cloned: &mut Cloned,
) -> Result<()> {
    let random = || (u128::from(cx.rt.random()) << 64) | u128::from(cx.rt.random());
    let password = format!("{:024x}", random() >> 32);
    let hash = bcrypt::hash_with_salt(&password, COST, random().to_be_bytes())
        .map_err(|error| Error::internal(error.to_string()))?;

    cloned.password_secret = claim(vault, app, "clone-password", password.as_bytes())?;
    cloned.users_secret = claim(vault, app, "clone-users", format!("{USER}:{hash}\n").as_bytes())?;
    Ok(())
}

pub(crate) fn read(
    cx: &MethodContext,
    view: &View,
    row: &AppRow,
    cloned: &Cloned,
) -> Result<String> {
    if !cloned.forbids(Permit::Routes) || cloned.trial.is_some() {
        return Err(Error::new(
            Code::InvalidState,
            format!("the routes of app {} have no generated password", row.name),
        ));
    }
    Vault::new(&cx.context, view, row)?.open_text(&cloned.password_secret)?.ok_or_else(|| {
        Error::not_found("secret", &cloned.password_secret).hint(format!(
            "put a line of `htpasswd -nB USER` into the secret {}",
            cloned.users_secret
        ))
    })
}
