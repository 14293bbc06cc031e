//! Lets the ingress move floating IPs with an account's credentials and request budget.

use std::{net::IpAddr, sync::Arc};

use palisade_contract::{Code, Context, Error, Result};
use palisade_provider::{
    self as provider, Call, Class, FloatingIps, MemoryJournal, async_trait, capability,
};
use palisade_state::{Tx, View};

use crate::{
    KIND,
    account::reject,
    clients::{Clients, fingerprint},
    records::{ACCOUNTS, AccountRow, Standing},
};

pub(crate) struct Service(pub Arc<Clients>);

fn find(view: &View, name: &str) -> Result<Option<AccountRow>> {
    Ok(ACCOUNTS.get(view, &name.to_owned())?.map(|row| row.value))
}

#[async_trait]
impl FloatingIps for Service {
    fn check(&self, cx: &Context, name: &str) -> Result<()> {
        let Some(account) = find(&cx.store.view(), name)? else {
            return Err(Error::not_found("provider account", name)
                .hint("`palisade provider ls` lists them"));
        };
        let definition = self.0.connect(cx, &account.spec, account.generation)?.definition;
        if !definition.can(capability::FLOATING_IP) {
            let detail = format!("the provider {} cannot move floating IPs", definition.id);
            return Err(Error::new(Code::InvalidState, detail)
                .hint("use a DNS name, or a free address in the nodes' subnet"));
        }
        Ok(())
    }

    async fn assign(
        &self,
        cx: &Context,
        name: &str,
        ip: IpAddr,
        machine: &[IpAddr],
    ) -> Result<provider::Result<()>> {
        let view = cx.store.view();
        let now_ms = view.clock().now_ms;
        let Some(account) = find(&view, name)? else {
            return Ok(Err(Class::InvalidConfig.error(format!("there is no account {name}"))));
        };
        let credentials = fingerprint(cx, &view, &account)?;
        if account.checked == credentials && account.standing == Standing::Rejected {
            let why = format!("the provider rejected the credentials of account {name}");
            return Ok(Err(Class::Unauthenticated.error(why)));
        }
        let Ok(connection) = self.0.acquire(cx, &account, now_ms)? else {
            return Ok(Err(Class::Locked.error(format!("account {name} is at its request limit"))));
        };

        let call = Call::new("floating-ip", now_ms, Arc::new(MemoryJournal::default()));
        let request = connection.client.assign_floating_ip(ip, machine, &call);
        let outcome = connection.call(cx, None, request).await;
        if let Err(error) = &outcome
            && error.class == Class::Unauthenticated
        {
            cx.commit(|tx| note_rejection(cx, tx, name, &credentials, error)).await?;
        }
        Ok(outcome)
    }
}

/// `VPS-2`
fn note_rejection(
    cx: &Context,
    tx: &mut Tx,
    name: &str,
    credentials: &str,
    error: &provider::Error,
) -> Result<()> {
    let Some(mut account) = tx.get(&ACCOUNTS, &name.to_owned())? else { return Ok(()) };
    if fingerprint(cx, tx.view(), &account)? == credentials {
        credentials.clone_into(&mut account.checked);
        reject(tx, &mut account, &error.message);
        tx.put(&ACCOUNTS, &name.to_owned(), &account)?;
        tx.enqueue(KIND, &format!("account/{name}"))?;
    }
    Ok(())
}
