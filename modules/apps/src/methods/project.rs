//! `apps.project` and `apps.deploy`: read a deploy's Compose files, and deploy files without a client.

use std::collections::BTreeMap;

use palisade_compose::{App, Bundle};
use palisade_contract::{
    Check, Code, Error, MethodContext, Problems, Resource, Result, abridged, harms::HarmKind,
    id::is_name,
};
use palisade_state::{Tx, View};
use palisade_workloads::spec::Span;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    DEPLOY,
    read::GetAppDocument,
    up::{self, Request},
};
use crate::{
    origin::Flags,
    part, preview,
    project::{
        carry::{Carry, check_keeps_sent},
        convert::{Held, refuse},
        record::{CURRENT, Record, Variable},
        secrets_in,
    },
    responses::Changed,
};

const FILES_MAX: usize = 200;
pub(super) const NOTES_MAX: usize = 50;

/// The Compose project of a deploy. It leaves out its files of variables and its secrets.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct AppProject {
    /// The paths of its Compose files, in the order in which they are merged.
    pub compose: Vec<String>,
    /// By path, those files and the ones that they include, as they were written.
    pub files: BTreeMap<String, String>,
    /// The profiles that its command line named.
    pub profiles: Vec<String>,
    /// The files that its command line named with `--env-file`.
    #[serde(default, rename = "envFiles")]
    pub env_files: Vec<String>,
}

/// Input of `apps.deploy`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeployProject {
    /// The app's name: lower-case letters, digits and hyphens.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// By path, the text of files such as `compose.yaml` and `.env`. Other files keep their deployed content.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    pub files: BTreeMap<String, String>,
    /// The paths of the Compose files, in the order in which they are merged. Default: as before, or `compose.yaml`.
    #[serde(default)]
    pub compose: Vec<String>,
    /// The active profiles. Default: as before.
    #[serde(default)]
    pub profiles: Option<Vec<String>>,
    /// Another app of the tenant, whose files, variables, secrets and images a new app starts with. It gets none of its data.
    #[serde(default)]
    pub from: Option<String>,
    /// Makes a new app a preview, which is removed with its volumes this long after its last deploy.
    #[serde(default)]
    pub expires: Option<Span>,
    /// Deploy even if an external volume is missing, a Compose project has data for a new volume, or its take-over has failed.
    #[serde(default)]
    pub start_empty: bool,
}

impl Check for DeployProject {
    fn check(&self, _: &str, problems: &mut Problems) {
        super::check_names(&self.tenant, &self.app, problems);
        if self.from.as_ref().is_some_and(|from| !is_name(from) || *from == self.app) {
            problems.add("/from", "must be the name of another app");
        }
        if self.files.len() > FILES_MAX {
            problems.add("/files", format!("must have at most {FILES_MAX} entries"));
        }
    }
}

fn no_project(app: &str) -> Error {
    Error::new(Code::NotFound, format!("the cluster has no Compose files of app {app}"))
        .hint("check the name with `palisade app ls`; `palisade up` stores the files")
}

pub(crate) fn get(cx: &MethodContext, view: &View, input: GetAppDocument) -> Result<AppProject> {
    let mut tx = Tx::new(view.clone());
    let held = Held::read(cx, &mut tx, &input.tenant, &input.app)?;
    let record = Record::read(&mut tx, &held.row, input.version.unwrap_or(CURRENT))?;
    let bundle = held.vault.files(&record)?.ok_or_else(|| no_project(&input.app))?.bundle;
    Ok(AppProject {
        files: bundle.compose_texts(),
        compose: bundle.compose,
        profiles: bundle.profiles,
        env_files: bundle.env_files,
    })
}

/// What a deploy without a client starts from.
#[derive(Default)]
pub(super) struct Basis {
    pub bundle: Bundle,
    pub carry: Carry,
    /// It has the digests and the commit of what runs.
    pub request: Request,
}

impl Basis {
    /// `None` if the cluster has no files of the app.
    pub fn of(cx: &MethodContext, tx: &mut Tx, held: &mut Held) -> Result<Option<Self>> {
        let converted = held.convert_recorded(cx, tx.view())?;
        let Some((converted, files)) = converted.zip(held.files.as_ref()) else { return Ok(None) };

        let mut request = Request::default();
        let document = if let Some(good) = held.row.last_good(&cx.context, tx.view())? {
            let running = part::as_deployed(&cx.context, tx, &held.row)?;
            request.digests = running.digests;
            request.commit = good.present_commit();
            running.document
        } else {
            held.row.last_document(tx.view())?
        };
        let carry = Carry { converted, deployed: json!(document) };
        Ok(Some(Self {
            bundle: files.bundle.clone().with_sent_texts(),
            carry,
            request: Request { document, ..request },
        }))
    }
}

/// Stores the secrets that a request needs, and starts it. Its unchanged tags keep the images that `running` has.
pub(super) fn start(
    cx: &MethodContext,
    tx: &mut Tx,
    held: &Held,
    mut request: Request,
    running: Request,
) -> Result<Changed> {
    let mut needed = secrets_in(json!(request.document));
    needed.extend(request.record.clone().into_iter().flat_map(Record::secrets));
    held.vault.store(cx, tx, &needed)?;

    request.assumed = held.vault.pending();
    request.new_secrets = held.vault.pending_contents();
    request.commit = running.commit;
    request.digests = running.digests;
    request.digests.retain(|service, _| {
        request.document.image_of(service) == running.document.image_of(service)
    });
    request.keeps_images = true;
    up::start(cx, tx, request)
}

pub(super) fn stale_builds(carry: &Carry, app: &App) -> Option<String> {
    let services = carry.stale_builds(app).join(", ");
    (!services.is_empty())
        .then(|| format!("this changes the build of {services}; `palisade up` builds it again"))
}

/// Gives a new app the secrets and variables of another. Variables that it has already stay.
fn copy(cx: &MethodContext, tx: &mut Tx, held: &mut Held, from: &str) -> Result<Basis> {
    let (tenant, app) = (held.row.tenant.clone(), held.row.name.clone());
    let source = Resource::of_tenant("app", from, &tenant);
    cx.context.ports.access.get()?.authorize(tx.view(), &cx.principal, DEPLOY, &source)?;
    if held.row.version > 0 {
        return Err(Error::new(Code::InvalidState, format!("app {app} exists already"))
            .hint("give the copy a new name"));
    }

    let mut source = Held::read(cx, tx, &tenant, from)?;
    let mut basis = Basis::of(cx, tx, &mut source)?.ok_or_else(|| no_project(from))?;
    basis.bundle.is_copy = true;
    basis.bundle.original = Some(from.to_owned());
    basis.bundle.changed_later.extend(held.record.variables.keys().cloned());
    held.options.deployed_secrets = source.options.deployed_secrets;
    held.options.open_addresses = source.options.open_addresses;

    for (name, value) in source.vault.variables(&source.record)? {
        let secret = held.vault.add_value(&preview::with_own_hosts(
            &value,
            &app,
            &basis.request.document,
        ))?;
        let variable = Variable {
            secret,
            set_by: cx.principal.name.clone(),
            set_at_ms: tx.view().clock().wall_ms,
            is_copied: false,
            is_imported: false,
            is_template: source.record.variables.get(&name).is_some_and(|own| own.is_template),
        };
        held.record.variables.entry(name).or_insert(variable);
    }
    Ok(basis)
}

impl DeployProject {
    /// A warning for each of its files that a converted project has not read.
    fn unread_files(&self, bundle: &Bundle) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        for path in self.files.keys().filter(|path| !bundle.has(path)).take(NOTES_MAX) {
            let compose = bundle.compose.join(", ");
            let detail = format!(
                "nothing reads the file {}; the Compose files are {compose}",
                abridged(path)
            );
            // It is probably a Compose file, whose edits would be dropped.
            if matches!(path.rsplit('.').next(), Some("yaml" | "yml")) {
                return Err(Error::new(Code::InvalidInput, detail)
                    .hint("name it in `compose`, or leave it out"));
            }
            warnings.push(detail);
        }
        Ok(warnings)
    }

    fn apply_to(&self, bundle: &mut Bundle) -> Result<()> {
        let before = bundle.compose_texts();
        for (path, text) in &self.files {
            bundle.set_file(path, text);
        }
        bundle.note_edit(before);
        if !self.compose.is_empty() {
            bundle.compose.clone_from(&self.compose);
        } else if bundle.compose.is_empty() {
            bundle.compose.push("compose.yaml".to_owned());
        }
        if let Some(profiles) = &self.profiles {
            bundle.profiles.clone_from(profiles);
        }

        match bundle.compose.iter().find(|path| !bundle.has(path)) {
            Some(path) => {
                Err(Error::new(Code::InvalidInput, format!("the project has no file {path}"))
                    .hint("add it to `files`, or name the Compose files in `compose`"))
            }
            None => Ok(()),
        }
    }
}

pub(crate) fn deploy(cx: &MethodContext, tx: &mut Tx, input: DeployProject) -> Result<Changed> {
    let mut held = Held::read(cx, tx, &input.tenant, &input.app)?;
    let own = held.record.clone();
    let basis = match &input.from {
        Some(from) => Some(copy(cx, tx, &mut held, from)?),
        None => Basis::of(cx, tx, &mut held)?,
    };
    let Basis { mut bundle, carry, request: mut running } = basis.unwrap_or_default();
    let flags = held.row.flags(&cx.context, tx.view())?;
    if let Some(flags) = &flags {
        bundle = bundle.with_profiles(flags.profiles.clone());
    }
    let before = bundle.compose_texts();
    input.apply_to(&mut bundle)?;
    bundle.is_preview = input.expires.is_some();
    if cx.context.consent().allows(HarmKind::OpenRoute) {
        held.options.open_addresses = None;
    }

    let mut record = held.record.clone();
    let mut conversion = held.convert(cx, tx.view(), &bundle, &record)?;
    if input.from.is_some() {
        // The values that were sent for a copy replace the original's.
        let sent = input.files.keys().flat_map(|path| conversion.bundle.names_in(path));
        for name in sent.filter(|name| !own.variables.contains_key(name)) {
            record.variables.remove(&name);
        }
        conversion = held.convert(cx, tx.view(), &bundle, &record)?;
    }
    refuse(&conversion.refusals)?;
    let app = &conversion.app;
    let mut completed = carry.complete(app);
    completed.check(|_| true)?;
    check_keeps_sent(&bundle, app, |_| input.from.is_none())?;

    let mut warnings = Vec::from_iter(stale_builds(&carry, app));
    let copied = own.differences(&record).join(", ");
    if copied.is_empty() {
        warnings.extend(conversion.ignored_edit.clone());
    } else {
        warnings.push(format!("this copy gets the original's variables: {copied}"));
    }
    warnings.extend(input.unread_files(&conversion.bundle)?);
    warnings.extend(
        app.notes.iter().take(NOTES_MAX).map(|note| format!("{}: {}", note.path, note.message)),
    );
    if let Some(commit) = &mut running.commit {
        commit.dirty |= before != conversion.bundle.compose_texts();
    }

    held.add_files(&mut record, conversion.bundle, app)?;
    completed.document["expires"] = json!(input.expires);
    completed.document["startEmpty"] = json!(input.start_empty);
    completed.document["copyOf"] = json!(input.from);
    let flags =
        flags.zip(input.profiles.clone()).map(|(flags, profiles)| Flags { profiles, ..flags });
    let request =
        Request { record: Some(record), flags, ..up::parse(&held.row, completed.document)? };
    let mut changed = start(cx, tx, &held, request, running)?;
    changed.warnings.extend_harmless(warnings);
    Ok(changed)
}
