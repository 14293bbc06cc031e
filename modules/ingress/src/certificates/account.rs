//! The cluster's one account at a directory, which the orders of all names share.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use instant_acme::ExternalAccountKey;
use palisade_state::Tx;

use super::{
    acme::{Kind, Refusal, Session},
    keys,
    order::{Step, Stop, backoff_ms},
};
use crate::{
    records::{ISSUERS, IssuerRow, ONLY, SETTINGS, get},
    spread,
};

/// How long a refusal that states no wait stands for the other names too.
const SHARED_MS_MAX: u64 = 60_000;

/// The last attempt to register. One replica runs all names, and only the run that has locked this may register.
#[derive(Default)]
pub(super) struct Registration {
    /// The revision of the settings that it used.
    settings_rev: u64,
    /// A view before this revision lacks the account.
    stored_rev: u64,
    /// An account, and its credentials, that could not be stored yet.
    unsaved: Option<(IssuerRow, String)>,
    /// With the logical milliseconds until which the CA is not asked again.
    refused: Option<(Refusal, u64)>,
}

/// The bytes of a key in base64, with either alphabet.
pub(crate) fn decode_key(text: &str) -> Option<Vec<u8>> {
    let text = String::from_iter(text.lines().map(str::trim));
    let text = text.trim_end_matches('=').replace('+', "-").replace('/', "_");
    BASE64_URL_SAFE_NO_PAD.decode(text).ok().filter(|key| !key.is_empty())
}

impl Step<'_> {
    /// The account. Nothing while it is being created.
    pub(super) async fn session(&self) -> Result<Option<Session>, Stop> {
        let (cx, email) = (&self.cx.context, &self.settings.acme_email);
        if let Some(row) = get(&ISSUERS, &self.view, &self.directory)?
            && (self.settings.eab_id.is_empty() || self.settings.eab_id == row.eab_id)
            && let Some(credentials) = keys::open_unless_lost(cx, &self.view, &row.secret)?
        {
            let session = self.client.clone().open(&credentials).await?;
            if row.email != *email && !email.is_empty() {
                session.set_email(email).await?;
                let store = |tx: &mut Tx| {
                    if tx.get(&ISSUERS, &self.directory)?.as_ref() == Some(&row) {
                        let row = IssuerRow { email: email.clone(), ..row.clone() };
                        tx.put(&ISSUERS, &self.directory, &row)?;
                    }
                    Ok(())
                };
                self.cx.commit(store).await?;
            }
            return Ok(Some(session));
        }

        if let Some(mut last) = self.shared.registration.try_lock()
            && last.stored_rev <= self.view.revision()
        {
            self.register(&mut last).await?;
        }
        Ok(None)
    }

    async fn register(&self, last: &mut Registration) -> Result<(), Stop> {
        let settings = self.view.row(SETTINGS.name(), ONLY.as_bytes());
        let settings_rev = settings.map_or(0, |row| row.stamp().modified_rev);
        if last.settings_rev != settings_rev {
            *last = Registration { settings_rev, ..Registration::default() };
        }

        let now_ms = self.view.clock().now_ms;
        if let Some((mut refusal, until_ms)) = last.refused.clone()
            && until_ms > now_ms
        {
            if let Kind::Limited(Some(wait)) | Kind::Busy(wait) = &mut refusal.kind {
                *wait = Duration::from_millis(until_ms - now_ms);
            }
            return Err(refusal.into());
        }

        let created = match last.unsaved.take() {
            Some(account) => Ok(account),
            None => self.create().await,
        };
        if let Err(Stop::Ca(refusal)) = &created {
            let wait_ms = match refusal.kind {
                Kind::Limited(_) | Kind::Busy(_) => backoff_ms(refusal.kind, 1),
                kind => backoff_ms(kind, 1).min(SHARED_MS_MAX),
            };
            last.refused = Some((refusal.clone(), self.cx.view().clock().now_ms + wait_ms));
        }

        let cx = &self.cx.context;
        let (row, credentials) = &*last.unsaved.insert(created?);
        let store = |tx: &mut Tx| {
            let old = tx.get(&ISSUERS, &self.directory)?;
            // Another replica may have created an account meanwhile, and its orders need that one.
            if old == get(&ISSUERS, &self.view, &self.directory)? {
                if let Some(old) = &old {
                    keys::discard(cx, tx, &old.secret)?;
                }
                keys::keep(cx, tx, &row.secret, credentials)?;
                tx.put(&ISSUERS, &self.directory, row)?;
            }
            spread::wake(tx)
        };
        self.cx.commit(store).await?;

        last.unsaved = None;
        last.stored_rev = self.cx.committed_rev();
        Ok(())
    }

    async fn create(&self) -> Result<(IssuerRow, String), Stop> {
        let (cx, settings) = (&self.cx.context, &self.settings);
        if let Err(error) = keys::can_keep(cx, &self.view) {
            let message = format!("the cluster cannot store a key: {}", error.detail);
            return Err(Refusal { message, kind: Kind::Unreachable }.into());
        }

        let mut binding = None;
        if !settings.eab_id.is_empty() {
            let lost = "the external account's key is lost; run `palisade ingress set-eab` again";
            let key = keys::open_unless_lost(cx, &self.view, keys::EAB)?;
            let key = key.as_deref().and_then(decode_key).ok_or_else(|| Refusal::rejected(lost))?;
            binding = Some(ExternalAccountKey::new(settings.eab_id.clone(), &key));
        }

        let (account, credentials) =
            self.client.register(&self.directory, &settings.acme_email, binding.as_ref()).await?;
        let row = IssuerRow {
            secret: format!("{}acme-account.{:016x}", keys::PREFIX, cx.rt.random()),
            account: account.id().to_owned(),
            thumbprint: account.key_thumbprint().to_owned(),
            email: settings.acme_email.clone(),
            eab_id: settings.eab_id.clone(),
            ..IssuerRow::default()
        };
        Ok((row, credentials))
    }
}
