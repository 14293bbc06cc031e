//! Converts a Compose project with what the cluster knows of its app.

use std::collections::{BTreeMap, BTreeSet};

use palisade_compose::{App, Bundle, Conversion, Finding, Options, Secret};
use palisade_contract::{MethodContext, Problems, Result, app_access::SECRET_SEPARATOR};
use palisade_state::{Tx, View, json::from_value};
use palisade_workloads::{apps, network, spec::RouteEntry};
use serde_json::{Value, json};

use super::{
    deferred, each_secret,
    hiding::Hiding,
    import, labels, nesting,
    record::{CURRENT, Record},
    secrets_in, unhonoured,
    vault::{Files, Vault},
};
use crate::{
    access,
    document::{Document, Network},
    records::{APPS, AppRow, Kind, scoped},
};

/// What the cluster holds of an app, which need not exist.
pub struct Held {
    pub row: AppRow,
    pub record: Record,
    pub files: Option<Files>,
    pub vault: Vault,
    /// The options of a conversion, without the variables.
    pub options: Options,
    /// By the name of a Compose secret, the cluster's secret that has its value.
    secrets: BTreeMap<String, String>,
    /// The document that runs, or else the last one.
    deployed: Value,
}

impl Held {
    pub fn read(cx: &MethodContext, tx: &mut Tx, tenant: &str, app: &str) -> Result<Self> {
        let row = AppRow::read_or_new(tx, tenant, app)?;
        let view = tx.view().clone();
        access::admit_record(cx, &view, &row)?;

        let vault = Vault::new(&cx.context, &view, &row)?;
        let record = Record::read(tx, &row, CURRENT)?;
        let files = vault.files(&record)?;
        let document = match row.last_good(&cx.context, &view)? {
            Some(good) => row.document(&view, good.version)?.unwrap_or_default(),
            None => row.last_document(&view)?,
        };

        let mut options = options_of(cx, &view, &row)?;
        options.open_addresses = Some(open_addresses(app, &document));
        let (secrets, deployed) = (BTreeMap::new(), json!(document));
        let mut held = Self { row, record, files, vault, options, secrets, deployed };
        held.find_secrets(cx, &view)?;
        Ok(held)
    }

    /// Finds the newest value of each Compose secret. After a partial deploy, some services can have an earlier one.
    fn find_secrets(&mut self, cx: &MethodContext, view: &View) -> Result<()> {
        let mut names = Vec::from_iter(secrets_in(self.deployed.clone()));
        names.sort_by_key(String::len);
        let recorded = self.files.iter().flat_map(|files| files.secrets.clone());
        let prefix = format!("{}{SECRET_SEPARATOR}", self.row.name);

        for name in names.into_iter().rev().chain(recorded) {
            let Some(rest) = name.strip_prefix(&prefix) else { continue };
            let numbered = rest
                .rsplit_once(SECRET_SEPARATOR)
                .filter(|(_, number)| number.parse::<u64>().is_ok());
            let key = numbered.map_or(rest, |(key, _)| key);
            let base = format!("{prefix}{key}");
            if !self.secrets.contains_key(&base)
                && access::authorize_secret(cx, view, &self.row.tenant, &name).is_ok()
                && let Some(value) = self.vault.open(&name)?
            {
                self.options.deployed_secrets.push(Secret::new(key.to_owned(), value));
                self.secrets.insert(base, name);
            }
        }
        Ok(())
    }

    /// Converts a project with the variables of a record. The document then names secrets that are in the vault.
    pub fn convert(
        &mut self,
        cx: &MethodContext,
        view: &View,
        bundle: &Bundle,
        record: &Record,
    ) -> Result<Conversion> {
        let mut options = self.options.clone();
        options.app_variables = self.vault.variables(record)?;
        options.app_templates = record.templates();
        // A new copy can get its original's data, so it needs the same volumes.
        if let Some(name) = bundle.original.as_ref().filter(|_| self.row.version == 0)
            && let Some(original) = APPS.get(view, &scoped(&self.row.tenant, name))?
        {
            options.joins_directories_except =
                nesting::joins_except(&cx.context, view, &original.value)?;
        }
        let deployed = self.files.as_ref().map(|files| &files.bundle);

        let mut conversion = bundle.convert(deployed, &options);
        let converted = (bundle, &conversion.app.document);
        options.label_limit = labels::limit(cx, view, (&self.row, &self.deployed), converted)?;
        if options.label_limit.is_some() {
            conversion = bundle.convert(deployed, &options);
        }
        if deployed.is_none() {
            conversion.refusals.extend(import::refusals_of_first_deploy(&conversion, record));
        }
        let recorded = || {
            let mut old = deployed?.clone();
            // The modes that an earlier release has not recorded are no edit.
            old.private = old.private.or_else(|| bundle.private.clone());
            Some(old.convert(Some(&old), &options).app)
        };
        let new = unhonoured::refusals(&cx.context, view, &conversion.app, recorded)?;
        conversion.refusals.extend(new);
        if conversion.refusals.is_empty() {
            let document = &mut conversion.app.document;
            let unedited =
                deferred::members(&self.deployed, document, || Some(recorded()?.document));
            if !unedited.is_empty() {
                document["unedited"] = json!(unedited);
            }
            self.name_secrets(cx, view, &mut conversion.app)?;
            let variables = options.app_variables.values();
            Hiding::new(view, (&self.row, &self.deployed), (bundle, &conversion.app), variables)?
                .apply(&mut self.vault, &mut conversion.app)?;
        }
        Ok(conversion)
    }

    /// Converts the project as it is recorded. The checks of changes do not apply to it.
    pub(crate) fn convert_recorded(
        &mut self,
        cx: &MethodContext,
        view: &View,
    ) -> Result<Option<App>> {
        let Some(files) = self.files.clone() else { return Ok(None) };
        let strict = self.options.clone();
        self.options.served.clear();
        self.options.open_addresses = None;
        let conversion = self.convert(cx, view, &files.bundle, &self.record.clone());
        self.options = strict;

        let conversion = conversion?;
        refuse(&conversion.refusals)
            .map_err(|error| error.hint("that is in the deployed files; run `palisade up`"))?;
        Ok(Some(conversion.app))
    }

    /// A new value gets a new name, such as `shop--key--4`, so a deploy that fails leaves the running instances theirs.
    fn name_secrets(&mut self, cx: &MethodContext, view: &View, app: &mut App) -> Result<()> {
        for secret in &mut app.secrets {
            let mut name = self.secrets.get(&secret.name).unwrap_or(&secret.name).clone();
            for number in self.row.version + 1.. {
                access::authorize_secret(cx, view, &self.row.tenant, &name)?;
                if self.vault.claim(&name, &secret.value)? {
                    break;
                }
                name = format!("{}{SECRET_SEPARATOR}{number}", secret.name);
            }

            each_secret(&mut app.document, &mut |used| {
                if *used == secret.name {
                    used.clone_from(&name);
                }
            });
            secret.name = name;
        }
        Ok(())
    }

    /// Puts a converted project into a record.
    pub(crate) fn add_files(
        &mut self,
        record: &mut Record,
        bundle: Bundle,
        app: &App,
    ) -> Result<()> {
        let secrets = app.secrets.iter().map(|secret| secret.name.clone()).collect();
        record.files = Some(self.vault.add_files(&Files { bundle, secrets })?);
        Ok(())
    }
}

fn options_of(cx: &MethodContext, view: &View, row: &AppRow) -> Result<Options> {
    let mut options = Options {
        name: Some(row.name.clone()),
        updates_in_waves: true,
        unsets_variables: true,
        hides_all_variables: true,
        joins_directories_except: nesting::joins_except(&cx.context, view, row)?,
        has_network: if row.is_up(&cx.context, view)? {
            row.latest(view)?.network == Network::Cluster
        } else {
            network::is_enabled(&cx.context, view)?
        },
        ..Default::default()
    };

    for member in row.members.iter().filter(|member| member.kind == Kind::Workload) {
        let observed = apps::observe(&cx.context, view, &row.tenant, &member.name)?;
        for route in observed.into_iter().flat_map(|workload| workload.routes) {
            options.served.insert(route.url, member.service.clone());
        }
    }
    Ok(options)
}

/// The addresses that are deployed already, as the files write them. A protected one ends with `*`.
fn open_addresses(app: &str, deployed: &Document) -> BTreeSet<String> {
    let mut addresses = BTreeSet::new();
    for route in
        deployed.workloads.iter().filter_map(|spec| spec.value["routes"].as_array()).flatten()
    {
        if let Ok(entry) = from_value::<RouteEntry>(route) {
            let mark = if entry.is_guarded() { "*" } else { "" };
            let address = format!("{}{}{mark}", entry.host, entry.path);
            // A copy has its name in front.
            addresses.extend(address.strip_prefix(&format!("{app}.")).map(str::to_owned));
            addresses.insert(address);
        }
    }
    addresses
}

/// Fails if a conversion has refusals.
pub(crate) fn refuse(refusals: &[Finding]) -> Result<()> {
    let mut problems = Problems::default();
    for Finding { path, message } in refusals {
        problems.add(path, message);
    }
    problems.into_result()
}
