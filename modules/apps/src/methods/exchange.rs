//! `apps.exchange` and `apps.recordFiles`.

use std::collections::BTreeMap;

use palisade_approvals::gates::{self, Gates};
use palisade_contract::{
    Check, Code, Error, MethodContext, Problems, Resource, Result, time::rfc3339,
    uploads::TransferTarget,
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::{uploads::hex_of, volume_names, volumes::Transfer};
use palisade_state::{Tx, View};
use palisade_workloads::{apps::access::app_of_instance, placed};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    access,
    commit::Commit,
    lock,
    origin::SentFiles,
    project::{convert::Held, record::CURRENT},
    records::{APPS, AppRow, DEPLOYS, numbered, scoped},
    steps::command,
};

/// How often a deploy remembers that files were sent. The audit log has the earlier times.
const SENT_FILES_MAX: usize = 5;

/// Input of `apps.exchange`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ExchangeFiles {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The full name of the volume of one of its directories.
    #[serde(default)]
    volume: String,
    /// The volume's `seed` in the app's document, if it has one.
    #[serde(default)]
    seed: String,
    /// In place of `volume`: one of its instances, for the read-only copies that it mounts.
    #[serde(default)]
    instance: String,
    /// A sidecar of that instance.
    #[serde(default)]
    task: Option<String>,
    /// Also change files. A locked app refuses that, and so does one whose deploys need approval.
    #[serde(default)]
    write: bool,
}

impl Check for ExchangeFiles {
    fn check(&self, _: &str, problems: &mut Problems) {
        if !self.seed.is_empty() && hex_of(&self.seed).is_none() {
            problems.add("/seed", "must be sha256: and 64 hexadecimal digits");
        }
        if self.volume.is_empty() == self.instance.is_empty() {
            problems.add("/volume", "give either this or `instance`");
        }
    }
}

/// Input of `apps.recordFiles`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct RecordFiles {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The commit that the files come from.
    #[serde(default)]
    commit: Option<Commit>,
    /// By path in the project, the read-only mounts that change. A file of text of up to 16 KiB comes with its text.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    files: BTreeMap<String, Option<String>>,
}

impl Check for RecordFiles {
    fn check(&self, _: &str, problems: &mut Problems) {
        if let Some(commit) = &self.commit {
            commit.check("/commit", problems);
        }
    }
}

/// Reading needs the permissions of a command that could print the files. Writing is a deploy.
fn admit(cx: &MethodContext, view: &View, row: &AppRow, writes: bool) -> Result<()> {
    let (context, tenant) = (&cx.context, &row.tenant);
    command::authorize(context, view, &cx.principal, tenant, &row.name)?;
    access::admit_files(cx, view, row)?;
    let authorize = |action, kind| {
        let all = Resource::of_tenant(kind, "", tenant);
        access::authorize_part(context, view, &cx.principal, action, &all)
    };

    let mut reading = Tx::new(view.clone());
    let is_gated =
        context.service::<Gates>()?.required(&mut reading, tenant, gates::DEPLOY, 1)? > 0;
    if !writes {
        return if is_gated { authorize("compute:tunnels:exec", "instance") } else { Ok(()) };
    }
    authorize("compute:workloads:write", "workload")?;
    context.ports.tenant_open(&mut reading, tenant)?;
    if is_gated {
        let detail = "under an approval policy, only a deploy changes an app's files";
        return Err(Error::new(Code::InvalidState, detail).hint("run `palisade up`"));
    }
    lock::require_unlocked(row)
}

pub(crate) fn exchange(
    cx: &MethodContext,
    view: &View,
    input: ExchangeFiles,
) -> Result<TransferTarget> {
    let ExchangeFiles { app, tenant, volume: name, seed, instance, task, write: may_write } = input;
    let row = super::found(APPS.get(view, &scoped(&tenant, &app))?, &app)?.value;
    admit(cx, view, &row, may_write)?;

    let (home, transfer) = if instance.is_empty() {
        let prefix = volume_names::shared(&app, volume_names::DIRECTORY_PREFIX);
        let is_directory = format!("{name}-").starts_with(&prefix);
        let mut volumes = row.volumes(&cx.context, view)?.into_iter();
        let volume = volumes.find(|volume| is_directory && volume.name == name);
        let volume = volume.ok_or_else(|| Error::not_found("volume", &name))?;
        (volume.node_name, Transfer::Exchange { volume: volume.id, tenant, seed, may_write })
    } else {
        if app_of_instance(view, &tenant, &instance)? != app {
            return Err(Error::not_found("instance", &instance));
        }
        let found = placed::find(view, &instance, Some(&tenant))?;
        let task = placed::task(view, &found.id, task.as_deref())?.as_str().to_owned();
        (found.node_name, Transfer::ExchangeCopies { task, may_write })
    };

    let node = cx.context.ports.nodes.get()?.find(view, &home)?;
    let Some(node) = node.filter(NodeQuestions::can_be_asked) else {
        let detail = format!("the agent of {home} is not connected");
        return Err(Error::new(Code::InvalidState, detail).hint("try again when the node is back"));
    };
    Ok(TransferTarget::new(node.id, transfer.to_string()))
}

/// Adds sent files to the app's project, so that a deploy without a checkout does not undo them.
fn keep_sent(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    sent: BTreeMap<String, Option<String>>,
) -> Result<()> {
    let Held { mut record, files, mut vault, .. } = Held::read(cx, tx, &row.tenant, &row.name)?;
    let Some(mut files) = files else { return Ok(()) };
    for (path, text) in sent {
        files.bundle.note_sent(&path, text);
    }

    record.files = Some(vault.add_files(&files)?);
    record.write(tx, row, CURRENT)?;
    vault.store(cx, tx, &record.secrets().collect())
}

/// It refuses whatever an exchange that writes would refuse, so a client calls it first.
pub(crate) fn record(cx: &MethodContext, tx: &mut Tx, input: RecordFiles) -> Result<SentFiles> {
    let RecordFiles { app, tenant, commit, files } = input;
    let found = super::found(tx.get_versioned(&APPS, &scoped(&tenant, &app))?, &app)?;
    cx.check_if_match(found.stamp.modified_rev)?;
    let row = found.value;
    admit(cx, tx.view(), &row, true)?;
    if !files.is_empty() {
        keep_sent(cx, tx, &row, files)?;
    }

    let sent = SentFiles {
        commit: commit.clone(),
        created_by: cx.principal.name.clone(),
        created_at: rfc3339(tx.view().clock().wall_ms),
    };
    let mut deploy = row.last_deploy(tx.view())?.ok_or_else(|| Error::not_found("app", &app))?;
    deploy.later_commit = commit.or(deploy.later_commit);
    deploy.sent_files.insert(0, sent.clone());
    deploy.sent_files.truncate(SENT_FILES_MAX);
    tx.put(&DEPLOYS, &numbered(&row.key(), deploy.version), &deploy)?;
    Ok(sent)
}
