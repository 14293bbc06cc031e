//! `profiles.*`: how to install a machine. Users store profiles, and modules can ship them.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Registry, Result, Verb, Watched, input,
    method::Records,
};
use palisade_state::{Index, Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    READ, WRITE, images,
    owned::{self, Filter, One, key},
};

/// With the other fields, it fits into a command's payload.
const USER_DATA_BYTES_MAX: usize = 32 * 1024;

pub(crate) const PROFILES: Table<String, Profile> = Table::new(
    "provision_profiles",
    &[Index { name: "image", keys: |row: &Profile| vec![key(&row.tenant, &row.image)] }],
);

/// How to install a physical machine.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "ProfileSpec")]
pub struct Profile {
    /// The profile's name.
    pub name: String,
    /// The owning tenant. Defaults to the caller's tenant.
    #[serde(default)]
    pub tenant: String,
    /// An image of the same tenant, or a shared one.
    pub image: String,
    /// The disk to erase: `/dev/NAME`, `serial=SERIAL`, `smallest` or `largest`. Default: the only disk.
    #[serde(default)]
    pub disk: String,
    /// cloud-init user data. It is stored and shown in clear text.
    #[serde(default)]
    pub user_data: String,
    /// The labels of the node.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Where the machine reaches the replicas, as `host:port`. Default: their API addresses.
    #[serde(default)]
    pub servers: Vec<String>,
    /// How long the installer may take to start after each power-on.
    #[serde(default = "default_timeout")]
    #[schemars(range(min = 10, max = 1140))]
    pub boot_timeout_seconds: u64,
    /// How long the installed system may take to become a ready node.
    #[serde(default = "default_timeout")]
    #[schemars(range(min = 10, max = 7200))]
    pub join_timeout_seconds: u64,
    /// Lets every tenant see and use this profile of the cluster.
    #[serde(default)]
    pub shared: bool,
}

fn default_timeout() -> u64 {
    900
}

fn is_server(text: &str) -> bool {
    let is_host = |host: &str| {
        (1..=253).contains(&host.len())
            && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-:[]".contains(c))
    };
    text.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok())
}

fn is_label((key, value): (&String, &String)) -> bool {
    let is_plain = |text: &str| text.len() <= 253 && !text.contains(char::is_control);
    !key.is_empty() && !key.contains('=') && is_plain(key) && is_plain(value)
}

impl Check for Profile {
    fn check(&self, at: &str, problems: &mut Problems) {
        let names = [("name", &self.name), ("tenant", &self.tenant), ("image", &self.image)];
        owned::check_names(at, problems, &names);
        owned::check_shared(at, problems, &self.tenant, self.shared);
        if let Err(why) = palisade_site::check_disk(&self.disk) {
            problems.add(format!("{at}/disk"), why);
        }
        let mut require = |holds: bool, field: &str, message: &str| {
            if !holds {
                problems.add(format!("{at}/{field}"), message);
            }
        };
        let (data, servers) = (&self.user_data, &self.servers);
        require(
            self.labels.len() <= 32 && self.labels.iter().all(is_label),
            "labels",
            "must be at most 32, with keys without = and with keys and values of at most 253 printable bytes",
        );
        require(self.disk.len() <= 128, "disk", "must be at most 128 bytes long");
        require(
            json!(data).to_string().len() <= USER_DATA_BYTES_MAX,
            "userData",
            "must be at most 32 KiB",
        );
        require(
            data.is_empty() || data.starts_with('#') || data.starts_with("Content-Type:"),
            "userData",
            "must start with a line such as #cloud-config or #!/bin/sh, or cloud-init ignores it",
        );
        require(
            servers.len() <= 16 && servers.iter().all(|server| is_server(server)),
            "servers",
            "must be at most 16 addresses of the form host:port",
        );
        require(
            (10..=1140).contains(&self.boot_timeout_seconds),
            "bootTimeoutSeconds",
            "must be 10 to 1140",
        );
        require(
            (10..=7200).contains(&self.join_timeout_seconds),
            "joinTimeoutSeconds",
            "must be 10 to 7200",
        );
    }
}

/// The profiles that modules ship, by name, each with its module. They are shared profiles of the cluster.
#[derive(Default)]
pub struct Shipped(OnceLock<Result<ByName, String>>);

type ByName = BTreeMap<String, (&'static str, Profile)>;

impl Shipped {
    pub fn collect(&self, registry: &Registry) {
        self.0.get_or_init(|| {
            let mut all = BTreeMap::new();
            for module in registry.modules() {
                for document in module.profiles() {
                    let wrong =
                        |why: &str| format!("module {} ships a profile that {why}", module.name());
                    let mut profile: Profile = input::decode(&document)
                        .map_err(|error| wrong(&format!("is invalid: {}", error.detail)))?;
                    if !profile.tenant.is_empty() {
                        return Err(wrong("names a tenant"));
                    }
                    profile.shared = true;
                    if let Some((other, _)) =
                        all.insert(profile.name.clone(), (module.name(), profile))
                    {
                        return Err(wrong(&format!("has the name of one in module {other}")));
                    }
                }
            }
            Ok(all)
        });
    }

    pub fn check(&self) -> Result<()> {
        match self.0.get() {
            Some(Err(why)) => Err(Error::new(Code::InvalidConfig, why.clone())),
            _ => Ok(()),
        }
    }

    fn all(&self) -> impl Iterator<Item = &(&'static str, Profile)> {
        self.0.get().into_iter().flatten().flat_map(BTreeMap::values)
    }

    /// The profile that a name means to a tenant: its own, or else a shared one, or else a module's.
    pub fn find(&self, view: &View, tenant: &str, name: &str) -> Result<ProfileRecord> {
        let own = PROFILES.get(view, &key(tenant, name))?;
        let shared = PROFILES.get(view, &key("", name))?.filter(|row| row.value.shared);
        let stored = own.or(shared).map(|row| show(row.value, "", row.stamp.modified_rev));
        let shipped = self.all().find(|(_, profile)| profile.name == name);
        let shipped = shipped.map(|(module, profile)| show(profile.clone(), module, 0));
        stored.or(shipped).ok_or_else(|| owned::missing("profile", name))
    }
}

/// A provisioning profile.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProfileRecord {
    /// `TENANT/NAME`.
    id: String,
    /// The profile's name.
    name: String,
    /// The owning tenant. Empty for the cluster.
    tenant: String,
    /// Its settings.
    pub spec: Profile,
    /// The module that ships it. Empty if a user created it.
    pub module: String,
    /// The revision of the record.
    revision: u64,
}

fn show(spec: Profile, module: &str, revision: u64) -> ProfileRecord {
    let (name, tenant, module) = (spec.name.clone(), spec.tenant.clone(), module.to_owned());
    ProfileRecord { id: key(&tenant, &name), name, tenant, spec, module, revision }
}

fn publish(tx: &mut Tx, kind: &str, profile: &Profile) {
    let data = json!({"image": profile.image});
    tx.publish(kind, &profile.tenant, format!("profile/{}", profile.name), &data);
}

fn apply(cx: &MethodContext, tx: &mut Tx, profile: Profile) -> Result<ProfileRecord> {
    cx.context.ports.tenant_open(tx, &profile.tenant)?;
    images::require(tx, &profile.tenant, &profile.image)?;
    let id = key(&profile.tenant, &profile.name);
    let before = owned::current(cx, tx, &PROFILES, &id)?;
    if before.is_none() {
        owned::admit(tx, &PROFILES, &profile.tenant, "profile")?;
    }
    if before.as_ref() != Some(&profile) {
        tx.put(&PROFILES, &id, &profile)?;
        publish(tx, "profile.applied", &profile);
    }
    Ok(show(profile, "", 0))
}

fn remove(
    shipped: &Shipped,
    cx: &MethodContext,
    tx: &mut Tx,
    input: &One,
) -> Result<ProfileRecord> {
    let Some(profile) = owned::current(cx, tx, &PROFILES, &input.key())? else {
        let ProfileRecord { module, .. } = shipped.find(tx.view(), &input.tenant, &input.name)?;
        let owner =
            if module.is_empty() { "the cluster".to_owned() } else { format!("module {module}") };
        let detail = format!("profile {} belongs to {owner}, so you cannot delete it", input.name);
        return Err(Error::new(Code::InvalidState, detail));
    };
    tx.delete(&PROFILES, &input.key())?;
    publish(tx, "profile.removed", &profile);
    Ok(show(profile, "", 0))
}

fn list(shipped: &Shipped, view: &View, filter: Filter, after: &str) -> Result<Vec<ProfileRecord>> {
    let shipped = shipped.all().map(|(module, profile)| show(profile.clone(), module, 0));
    let mut all: BTreeMap<_, _> = shipped.map(|record| (record.id.clone(), record)).collect();
    let stored: Records<'_, _> = owned::records(&PROFILES, view, after, move |row, revision| {
        (row.shared || filter.admits(&row.tenant)).then(|| Ok(show(row, "", revision)))
    });
    for record in stored {
        let record = record?;
        all.insert(record.id.clone(), record);
    }
    Ok(all.into_values().filter(|record| record.id.as_str() > after).collect())
}

pub fn methods(shipped: &Arc<Shipped>) -> Vec<Method> {
    let (group, path) = ("profiles", "/profiles/{name}");
    let [lister, getter, remover] = [(); 3].map(|()| shipped.clone());
    let get = move |_: &MethodContext, view: &View, input: One| {
        getter.find(view, &input.tenant, &input.name)
    };
    let remove =
        move |cx: &MethodContext, tx: &mut Tx, input: One| remove(&remover, cx, tx, &input);
    let all = [
        Method::mutation(group, "apply", WRITE, apply)
            .summary("Create a provisioning profile, or replace it.")
            .rest(Verb::Put, path),
        Method::listing(group, "list", READ, move |_, view, filter: Filter, after| {
            Ok(Box::new(list(&lister, view, filter, after)?.into_iter().map(Ok)))
        })
        .summary("List provisioning profiles.")
        .rest(Verb::Get, "/profiles")
        .watched(Watched::Records),
        Method::query(group, "get", READ, get).summary("Get a profile.").rest(Verb::Get, path),
        Method::mutation(group, "remove", WRITE, remove)
            .summary("Delete a profile.")
            .rest(Verb::Delete, path),
    ];
    all.map(|method| method.on(owned::resource("profile"))).into()
}
