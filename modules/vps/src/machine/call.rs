//! Calls the provider for a planned step, outside any transaction.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use async_trait::async_trait;
use palisade_contract::{Code, Error as TxError, ReconcileContext};
use palisade_provider::{Call, Class, CreateRequest, Journal, Machine, Result, State, ssh};
use palisade_state::Tx;

use super::{Step, adopted, plan::Job};
use crate::{
    clients::open_user_data,
    records::{MACHINES, MachineRow},
};

pub(crate) enum Outcome {
    /// The machine as it is now. `None`: it does not exist.
    Machine(Option<Machine>),
    Uuid(String),
    Done,
}

/// A machine's notes, written under the run's fence.
struct RowJournal {
    cx: ReconcileContext,
    row: MachineRow,
    notes: Mutex<BTreeMap<String, String>>,
}

impl RowJournal {
    async fn change(
        &self,
        mut change: impl FnMut(&mut Tx, &mut MachineRow) -> palisade_contract::Result<()> + Send,
    ) -> Result<()> {
        let committed = self.cx.commit(|tx| {
            let found = tx.get(&MACHINES, &self.row.id())?.filter(|row| row.key == self.row.key);
            let mut row = found.ok_or_else(|| TxError::new(Code::Fenced, "the machine is gone"))?;
            change(tx, &mut row)?;
            row.save(tx)
        });
        committed.await.map(drop).map_err(|error| Class::ProviderError.error(error.detail))
    }
}

#[async_trait]
impl Journal for RowJournal {
    fn get(&self, name: &str) -> Option<String> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    async fn put(&self, name: &str, value: &str) -> Result<()> {
        let set = |notes: &mut BTreeMap<String, String>| {
            notes.insert(name.to_owned(), value.to_owned());
            notes.retain(|_, value| !value.is_empty());
        };
        self.change(|_, row| {
            set(&mut row.notes);
            Ok(())
        })
        .await?;
        set(&mut self.notes.lock().unwrap_or_else(PoisonError::into_inner));
        Ok(())
    }

    async fn reserve(&self, resource: &str) -> Result<bool> {
        // Not by account: two accounts may reach the same servers.
        let mut is_free = false;
        self.change(|tx, row| {
            is_free = tx
                .by_index(&MACHINES, "reserved", resource)?
                .iter()
                .all(|one| one.1.key == row.key);
            if is_free {
                row.reserved = Some(resource.to_owned());
            }
            Ok(())
        })
        .await?;
        Ok(is_free)
    }
}

fn request(job: &Job, user_data: Option<String>) -> Result<CreateRequest> {
    let (row, context) = (&job.row, &job.connection.context);
    let mut ssh_keys = row.ssh_keys.clone();
    if row.stage.is_some() && context.ssh_key.is_some() {
        ssh_keys.push(ssh::public_key(&context.ssh_identity()?)?);
    }
    let (offer, image) = (row.flavor.offer.clone(), row.flavor.image.clone());
    Ok(CreateRequest { name: row.name.clone(), offer, image, ssh_keys, user_data })
}

async fn step(job: &Job, user_data: Result<Option<String>>, call: &Call) -> Result<Outcome> {
    let is_emulated_install = crate::clients::is_emulated(&job.connection.definition)
        && matches!(job.step, Step::Identify | Step::Install | Step::AwaitInstall);
    if let Some(adoption) = job.row.adoption.as_ref().filter(|_| !is_emulated_install) {
        return adopted::step(job, adoption, call).await;
    }

    let (client, machine) = (&job.connection.client, job.row.external.clone().unwrap_or_default());
    let get = || async {
        let found = client.get(&machine.id, call).await?;
        Ok::<_, palisade_provider::Error>(found.filter(|found| found.state != State::Deleted))
    };
    match job.step {
        Step::Create => {
            Ok(Outcome::Machine(Some(client.create(&request(job, user_data?)?, call).await?)))
        }
        Step::Adopt | Step::Check => get().await.map(Outcome::Machine),
        Step::Power(action) => {
            client.power(&machine.id, action, call).await.map(|()| Outcome::Done)
        }
        Step::Identify => client.identify(&machine, call).await.map(Outcome::Uuid),
        Step::Install => {
            client.bootstrap(&machine, &job.install, call).await.map(|()| Outcome::Done)
        }
        Step::AwaitInstall => client.installed(&machine, call).await.map(|()| Outcome::Done),
        Step::Delete => {
            match client.delete(&machine.id, call).await {
                Err(error) if !matches!(error.class, Class::NotFound | Class::AccessDenied) => {
                    return Err(error);
                }
                _ => {}
            }
            match get().await? {
                None => Ok(Outcome::Machine(None)),
                Some(_) => Err(Class::InProgress.error("the machine still exists").after(2)),
            }
        }
        Step::Find => match client.find(call).await {
            // Creating is then the only way to learn the ID. A refusal means that there is no machine.
            Err(error) if error.class == Class::Unsupported => {
                match client.create(&request(job, user_data?)?, call).await {
                    Err(e)
                        if e.class.is_permanent()
                            || matches!(e.class, Class::SoldOut | Class::LimitExceeded) =>
                    {
                        Ok(Outcome::Machine(None))
                    }
                    created => created.map(|machine| Outcome::Machine(Some(machine))),
                }
            }
            found => found.map(Outcome::Machine),
        },
    }
}

pub(crate) async fn call(cx: &ReconcileContext, job: &Job) -> Result<Outcome> {
    let row = &job.row;
    let journal =
        RowJournal { cx: cx.clone(), row: row.clone(), notes: Mutex::new(row.notes.clone()) };
    let mut call = Call::new(&row.key, job.now_ms, Arc::new(journal));
    call.owner = Some(row.tenant.clone());
    let secret = row.user_data_secret.as_ref();
    let user_data = secret.map(|name| open_user_data(&cx.context, &row.tenant, name)).transpose();
    let hidden = user_data.clone().unwrap_or_default();
    job.connection.call(&cx.context, hidden, step(job, user_data, &call)).await
}
