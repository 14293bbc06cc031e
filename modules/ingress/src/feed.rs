//! What ingress nodes are sent, and what becomes of their reports.

use std::{collections::BTreeSet, sync::Arc};

use palisade_contract::{
    Code, Context, Error, NodeId, Result, SecretBytes, feed::IngressFeed, rebuild::Rebuild,
};
use palisade_node_config::ingress::{Certificate, Report, Update};
use palisade_state::{ChangeSet, Tx, View};
use palisade_workloads::routing;

use crate::{
    addresses,
    certificates::keys,
    members, moving, reach,
    records::{BACKENDS, CERTIFICATES, ONLY, REPORTS, SETTINGS, SettingsRow, get},
    reports, rules,
};

/// A message ends once it has this many bytes. With one more row and its passwords, it stays within a few MiB.
const MESSAGE_BYTES: usize = 256 * 1024;
const PROBLEMS_MAX: usize = 20;
const PROBLEM_CHARS_MAX: usize = 500;

pub(crate) struct Feed;

fn require_member(cx: &Context, view: &View, node: &NodeId) -> Result<()> {
    let found = cx.ports.nodes.get()?.find(view, node.as_str())?;
    let settings = SettingsRow::read(view)?;
    if !found.is_some_and(|node| members::selects(&settings, &node)) {
        return Err(Error::new(Code::AccessDenied, "this node is not an ingress node"));
    }
    Ok(())
}

/// The keys of a table that changed, or without `changes` all of them.
fn changed(view: &View, table: &str, changes: Option<&[Arc<ChangeSet>]>) -> BTreeSet<String> {
    let text = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
    match changes {
        Some(sets) => sets.iter().flat_map(|set| set.keys_of(table)).map(|key| text(key)).collect(),
        None => view.rows(table, &[], None).map(|(key, _)| text(key)).collect(),
    }
}

fn certificate(cx: &Context, view: &View, name: &str) -> Result<Option<Certificate>> {
    let row = get(&CERTIFICATES, view, name)?.filter(|row| !row.withheld);
    let Some(issued) = row.and_then(|row| row.issued) else {
        return Ok(None);
    };
    let Some(key) = keys::open_unless_lost(cx, view, &keys::served(name))? else {
        tracing::warn!(name, "the key of a certificate is lost, so it is not served");
        return Ok(None);
    };

    let mut certificate = Certificate::default();
    certificate.chain = issued.chain;
    certificate.key = key;
    Ok(Some(certificate))
}

#[derive(Default)]
struct Messages {
    done: Vec<SecretBytes>,
    next: Update,
    bytes: usize,
}

impl Messages {
    /// The message that takes a row of this table.
    fn for_row(&mut self, view: &View, table: &str, key: &str) -> Result<&mut Update> {
        if self.bytes >= MESSAGE_BYTES {
            self.next.more = true;
            self.end()?;
        }
        // A certificate's key is not in its row.
        let row = view.row(table, key.as_bytes()).map_or(0, |row| row.value().len());
        self.bytes += key.len() + row * if table == CERTIFICATES.name() { 3 } else { 1 };
        Ok(&mut self.next)
    }

    fn end(&mut self) -> Result<()> {
        let json = serde_json::to_vec(&std::mem::take(&mut self.next)).map_err(Error::internal)?;
        self.done.push(SecretBytes::new(json));
        self.bytes = 0;
        Ok(())
    }
}

impl IngressFeed for Feed {
    fn updates(
        &self,
        cx: &Context,
        node: &NodeId,
        view: &View,
        changes: Option<&[Arc<ChangeSet>]>,
    ) -> Result<Vec<SecretBytes>> {
        let mut backends = changed(view, BACKENDS.name(), changes);
        let certificates = changed(view, CERTIFICATES.name(), changes);
        backends.extend(rules::with_changed_secret(view, changes.unwrap_or_default())?);
        // A move of the ingress may have begun or ended.
        if !changed(view, SETTINGS.name(), changes).is_empty() {
            backends.extend(changed(view, BACKENDS.name(), None));
        }
        if changes.is_some() && backends.is_empty() && certificates.is_empty() {
            return Ok(Vec::new());
        }

        require_member(cx, view, node)?;
        // `ING-8`: its next stream reports them again.
        if changes.is_none()
            && get(&REPORTS, view, node.as_str())?.is_some_and(|report| report.is_restored)
        {
            return Err(Error::new(
                Code::Unavailable,
                "this node's protections are still being stored",
            ));
        }

        let mut messages = Messages::default();
        messages.next.reset = changes.is_none();
        let sample = SettingsRow::read(view)?.sample;
        let rehearsal_users = Rebuild::read(view)?.and_then(|rebuild| rebuild.rehearsal_users);
        for key in backends {
            let mut backend = get(&BACKENDS, view, &key)?.map(|row| row.backend);
            let mut added = 0;
            if let Some(backend) = &mut backend {
                if sample.contains(&key) {
                    let tests = moving::tests(backend);
                    backend.candidates.extend(tests);
                }
                added = rules::add_passwords(cx, view, &key, backend)?;
                if let Some(users) = &rehearsal_users {
                    crate::rebuilt::confine(backend, users);
                }
            }
            messages.for_row(view, BACKENDS.name(), &key)?.backends.insert(key, backend);
            messages.bytes += added;
        }

        for name in certificates {
            let certificate = certificate(cx, view, &name)?;
            messages
                .for_row(view, CERTIFICATES.name(), &name)?
                .certificates
                .insert(name, certificate);
        }
        messages.end()?;
        Ok(messages.done)
    }

    fn report(&self, cx: &Context, tx: &mut Tx, node: &NodeId, report: &[u8]) -> Result<()> {
        require_member(cx, tx.view(), node)?;
        let mut report: Report = serde_json::from_slice(report).map_err(|error| {
            Error::new(Code::InvalidInput, format!("the ingress report is malformed: {error}"))
        })?;
        reports::limit(&mut report);
        report.problems.truncate(PROBLEMS_MAX);
        report.addresses.truncate(addresses::ADDRESSES_MAX);
        let of_addresses = report.addresses.iter_mut().filter_map(|state| state.problem.as_mut());
        for problem in report.problems.iter_mut().chain(of_addresses) {
            *problem = problem.chars().take(PROBLEM_CHARS_MAX).collect();
        }

        let before = tx.get(&REPORTS, &node.key())?;
        let protected = std::mem::take(&mut report.protected);
        report.is_restored = before.as_ref().is_some_and(|before| before.is_restored)
            && !crate::restored::keep(tx, &protected)?;
        if before.as_ref() == Some(&report) {
            return Ok(());
        }

        let before = before.unwrap_or_default();
        for key in reach::news(&before, &report) {
            let (tenant, name) = key.split_once('/').unwrap_or_default();
            routing::wake(tx, tenant, name)?;
        }
        let is_moving = !SettingsRow::read(tx.view())?.leaving.is_empty();
        if is_moving {
            tx.enqueue(moving::KIND, ONLY)?;
        }
        if is_moving || before.listening != report.listening || before.addresses != report.addresses
        {
            addresses::wake(tx)?;
        }
        Ok(tx.put(&REPORTS, &node.key(), &report)?)
    }
}
