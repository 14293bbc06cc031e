//! Reports a held call to a client that may take every 2xx for a change that was made.

use http::HeaderMap;
use palisade_contract::{Code, Error, MethodKind, Result};

use crate::envelope::{Answer, Reply};

/// Turns the 202 of a method that is not always destructive into an error, unless the client has sent
/// `Prefer: respond-async` (RFC 7240). The approval is pending either way.
pub(super) fn check_expected(headers: &HeaderMap, kind: MethodKind, answer: &Answer) -> Result<()> {
    let is_preferred = || {
        let lists = headers.get_all("prefer").iter().filter_map(|list| list.to_str().ok());
        lists
            .flat_map(|list| list.split([',', ';']))
            .any(|one| one.trim().eq_ignore_ascii_case("respond-async"))
    };
    match &answer.reply {
        Reply::Json(approval)
            if answer.held && kind != MethodKind::Destructive && !is_preferred() =>
        {
            let id = approval["id"].as_str().unwrap_or_default();
            let detail = format!("the change is not applied yet: it waits for approval {id}");
            Err(Error::new(Code::InvalidState, detail).hint(format!(
                "ask another operator to run `palisade approval approve {id}`, which applies it"
            )))
        }
        _ => Ok(()),
    }
}
