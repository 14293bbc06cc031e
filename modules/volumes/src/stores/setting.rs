//! The cluster's backup setting: one store and one schedule for its state and all volumes.
//!
//! The client creates the keys and saves them in its recovery file before it sends them. No method returns one.

use palisade_contract::{
    Check, Code, Context, Error, Finding, Method, MethodContext, Nothing, Problems, Resource,
    Result, SecretBytes, Severity, Verb, rebuild::Rebuild, secrets::KeptSecret, time::rfc3339,
};
use palisade_instances::{upkeep::UPKEEP_KIND, volumes::VOLUMES};
use palisade_state::{Tx, View};
use palisade_workloads::{
    backup_setting::{self, BackupSetting, KEY, SETTING},
    spec::{BackupConsistency, Cron},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    DEFAULT, PASSWORD, SECRET_KEY, STATE_KEY, STORES,
    methods::{SetVolumeStore, backed_up},
    missing, open_secret, secret_name,
};
use crate::{coverage, methods::BACKUPS_READ};

/// The reconciler that backs up the cluster's state. It needs a replica's keys, so it is in another module.
pub const STATE_BACKUP_KIND: &str = "backup.state";
/// A caller who chooses the key and the place of those backups can read all secrets.
pub(crate) const WRITE: &str = "compute:cluster:set-backups";
const NIGHTLY: &str = "0 3 * * *";
/// The most volumes that learn of a change at once. The others do within minutes.
const WOKEN_MAX: usize = 500;
const STATE_KEY_DIGITS: usize = 64;

/// Where the setting keeps the cluster's state. It holds secrets, and so has no `Debug`.
pub struct StateStore {
    /// The store's URL.
    pub url: String,
    /// Its S3 region, or empty.
    pub region: String,
    /// The id of its S3 access key, or empty.
    pub access_key_id: String,
    /// That key's secret.
    pub secret_access_key: String,
    /// The key that encrypts the backups, in hexadecimal.
    pub state_key: String,
}

impl StateStore {
    /// Reads a setting's store, and decrypts its secrets.
    ///
    /// # Errors
    /// A record or a secret cannot be read.
    pub fn open(cx: &Context, view: &View, setting: &BackupSetting) -> Result<Self> {
        let name = &setting.store;
        let store = STORES.get(view, name)?.ok_or_else(|| missing(Some(name)))?.value;
        let mut secret_access_key = String::new();
        if !store.access_key_id.is_empty() {
            secret_access_key = open_secret(cx, view, name, SECRET_KEY)?;
        }
        Ok(Self {
            url: store.url,
            region: store.region,
            access_key_id: store.access_key_id,
            secret_access_key,
            state_key: open_secret(cx, view, name, STATE_KEY)?,
        })
    }
}

/// The setting that backs up the cluster's state and all volumes.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct BackupSettingRecord {
    /// Whether it is on.
    enabled: bool,
    /// The store's name; empty if it has never been set.
    store: String,
    /// The store's location. The state is in its directory `_state`.
    url: String,
    /// The store's S3 region.
    region: String,
    /// A cron expression.
    schedule: String,
    /// Its time zone.
    time_zone: String,
    /// What keeps the files of a backup consistent.
    consistency: BackupConsistency,
    /// Each week, a clone tests the backup of each app up to this size. Null if that is off.
    verify_bytes_max: Option<u64>,
    /// When the next backups start.
    next_at: Option<String>,
    /// The cluster's lineage, which the names of the state's backups begin with.
    lineage: String,
    /// Whether the store has the password that this request has sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    uses_password: Option<bool>,
}

/// Input of `backupSetting.set`. An omitted field is unchanged.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SetBackups {
    /// `s3:https://HOST/BUCKET/PREFIX`, or the absolute path of a directory that all machines have mounted. The keys,
    /// the password and the region are sent together with it.
    #[serde(default)]
    url: Option<String>,
    /// 32 random bytes in hexadecimal, which encrypt the backups of the state. Keep them outside the cluster.
    #[serde(default)]
    state_key: Option<String>,
    /// Replace the cluster's `stateKey` if it has another. Earlier backups still need that one.
    #[serde(default)]
    new_key: bool,
    /// The password for the backups of volumes, if the store is new. One that exists keeps its own.
    #[serde(default)]
    password: Option<String>,
    /// The id of the S3 access key.
    #[serde(default)]
    access_key_id: Option<String>,
    /// Its secret.
    #[serde(default)]
    secret_access_key: Option<String>,
    /// The S3 region.
    #[serde(default)]
    region: Option<String>,
    /// A cron expression, or an alias such as `@daily`. Default: `0 3 * * *`.
    #[serde(default)]
    schedule: Option<String>,
    /// The IANA time zone of the schedule. Default: UTC.
    #[serde(default)]
    time_zone: Option<String>,
    /// `pause` or `stop`. Default: `pause`.
    #[serde(default)]
    consistency: Option<BackupConsistency>,
    /// Whether to test the backup of each small app weekly. Default: true.
    #[serde(default)]
    verify: Option<bool>,
}

impl SetBackups {
    fn for_store(&self, name: &str) -> SetVolumeStore {
        SetVolumeStore {
            store: name.to_owned(),
            url: self.url.clone(),
            password: self.password.clone(),
            access_key_id: self.access_key_id.clone(),
            secret_access_key: self.secret_access_key.clone(),
            region: self.region.clone(),
            ..SetVolumeStore::default()
        }
    }
}

impl Check for SetBackups {
    fn check(&self, at: &str, problems: &mut Problems) {
        self.for_store(DEFAULT).check(at, problems);
        let schedule = self.schedule.as_deref().unwrap_or(NIGHTLY);
        Cron::new(schedule, self.time_zone.as_deref()).check(at, "schedule", problems);

        if !matches!(
            self.consistency,
            None | Some(BackupConsistency::Pause | BackupConsistency::Stop)
        ) {
            problems.add(format!("{at}/consistency"), "must be `pause` or `stop`");
        }

        let key = self.state_key.as_deref().unwrap_or_default();
        let is_key =
            key.len() == STATE_KEY_DIGITS && key.bytes().all(|byte| byte.is_ascii_hexdigit());
        if self.url.is_some() && !is_key {
            problems.add(
                format!("{at}/stateKey"),
                format!("must be {STATE_KEY_DIGITS} hexadecimal digits"),
            );
        }
        let of_store = [
            &self.state_key,
            &self.password,
            &self.access_key_id,
            &self.secret_access_key,
            &self.region,
        ];
        if self.url.is_none() && of_store.iter().any(|field| field.is_some()) {
            problems.add(format!("{at}/url"), "is required with a key, a password or a region");
        }
    }
}

pub(crate) fn methods() -> Vec<Method> {
    let covered = |cx: &MethodContext, view: &View, _: Nothing| coverage::of(&cx.context, view);
    let methods = [
        Method::query("backupSetting", "get", BACKUPS_READ, get)
            .summary("Shows when and where the cluster backs up its state and all volumes.")
            .rest(Verb::Get, "/backup-setting"),
        Method::query("backupSetting", "coverage", BACKUPS_READ, covered)
            .summary("Shows what scheduled backups take, interrupt and leave out.")
            .rest(Verb::Get, "/backup-setting/coverage"),
        Method::mutation("backupSetting", "set", WRITE, set)
            .summary("Turns on or changes the backups of the state and all volumes, and backs up the state at once.")
            .rest(Verb::Put, "/backup-setting")
            .secret(&["stateKey", "password", "secretAccessKey"]),
        Method::mutation("backupSetting", "disable", WRITE, disable)
            .summary("Turns those backups off. The store, its backups and the schedules in specs stay.")
            .rest(Verb::Post, "/backup-setting/disable"),
    ];
    methods.into_iter().map(|method| method.on(|_| Resource::cluster("volume-store", ""))).collect()
}

fn record(tx: &mut Tx) -> Result<BackupSettingRecord> {
    let setting = tx.get(&SETTING, &KEY.to_owned())?;
    let store = setting.as_ref().map(|setting| tx.get(&STORES, &setting.store)).transpose()?;
    let store = store.flatten().unwrap_or_default();
    let setting = setting.unwrap_or_default();

    let view = tx.view();
    let next_ms =
        if setting.is_on { setting.cron().next_after(view.clock().wall_ms)? } else { None };
    Ok(BackupSettingRecord {
        enabled: setting.is_on,
        store: setting.store,
        url: store.url,
        region: store.region,
        schedule: setting.schedule,
        time_zone: setting.time_zone.unwrap_or_else(|| "UTC".to_owned()),
        consistency: setting.consistency.unwrap_or_default(),
        verify_bytes_max: setting.verifies.then_some(backup_setting::VERIFIED_BYTES_MAX),
        next_at: next_ms.map(rfc3339),
        lineage: view.formation().map(|formation| formation.lineage.clone()).unwrap_or_default(),
        uses_password: None,
    })
}

fn get(_: &MethodContext, view: &View, _: Nothing) -> Result<BackupSettingRecord> {
    record(&mut Tx::new(view.clone()))
}

fn set(cx: &MethodContext, tx: &mut Tx, input: SetBackups) -> Result<BackupSettingRecord> {
    // The caller waits for the backup of the state that follows.
    Rebuild::require_active(tx.view(), "make backups")?;
    let mut setting = tx.get(&SETTING, &KEY.to_owned())?.unwrap_or_default();
    let is_new = setting.store.is_empty();
    setting.verifies = input.verify.unwrap_or(is_new || setting.verifies);
    if input.consistency.is_some() {
        setting.consistency = input.consistency;
    } else if is_new {
        setting.consistency = Some(BackupConsistency::Pause);
    }

    let mut uses_password = None;
    if let (Some(url), Some(key)) = (&input.url, &input.state_key) {
        if !input.new_key {
            require_same_key(&cx.context, tx.view(), &setting, key)?;
        }
        setting.store = choose_store(tx, &setting, url)?;
        uses_password = Some(save_store(cx, tx, &setting.store, &input, key)?);

        let store = tx.get(&STORES, &setting.store)?.unwrap_or_default();
        setting.saved_url = store.url;
        setting.saved_access_key_id = store.access_key_id;
    } else if is_new {
        return Err(Error::new(Code::InvalidState, "the cluster's backups have no store yet")
            .hint("run `palisade cluster backups set URL`"));
    }

    if let Some(schedule) = input.schedule {
        setting.schedule = schedule;
    } else if setting.schedule.is_empty() {
        NIGHTLY.clone_into(&mut setting.schedule);
    }
    setting.time_zone = input.time_zone.or(setting.time_zone);
    if setting.cron().next_after(tx.view().clock().wall_ms)?.is_none() {
        return Err(Error::new(
            Code::InvalidInput,
            format!("the schedule {:?} is never due", setting.schedule),
        ));
    }

    setting.is_on = true;
    setting.generation = tx.view().revision();
    tx.put(&SETTING, &KEY.to_owned(), &setting)?;
    wake(tx)?;
    Ok(BackupSettingRecord { uses_password, ..record(tx)? })
}

/// Another key would make a recovery file useless, perhaps one that a colleague keeps.
fn require_same_key(cx: &Context, view: &View, setting: &BackupSetting, key: &str) -> Result<()> {
    if setting.store.is_empty() || open_secret(cx, view, &setting.store, STATE_KEY)? == key {
        return Ok(());
    }
    Err(Error::new(Code::InvalidState, "the cluster's backups use the key of another recovery file").hint(
        "pass that file with --recovery-file; if it is lost, run `palisade cluster backups set URL --new-key`",
    ))
}

/// The name of the store for a URL. It never adds a second store, which would change what a spec without
/// `backup.store` means, and never leads one away from the backups of volumes.
fn choose_store(tx: &mut Tx, setting: &BackupSetting, url: &str) -> Result<String> {
    let all = tx.scan(&STORES, b"")?;
    let shared = Vec::from_iter(
        all.iter().map(|(_, store)| store).filter(|store| store.nodes_of.is_empty()),
    );
    let at_url =
        shared.iter().filter(|store| store.url.trim_end_matches('/') == url.trim_end_matches('/'));
    if let Some(store) = at_url.min_by_key(|store| store.name != setting.store) {
        return Ok(store.name.clone());
    }
    if !setting.store.is_empty() && backed_up(tx.view(), &setting.store)?.is_empty() {
        return Ok(setting.store.clone());
    }

    match all.iter().find(|(name, store)| store.nodes_of.is_empty() || name == DEFAULT) {
        None => Ok(DEFAULT.to_owned()),
        Some((name, store)) => {
            let detail = format!("the cluster already has the store {name}, at {}", store.url);
            Err(Error::new(Code::InvalidState, detail)
                .hint("use that URL, or first create a store at the new one with `palisade volume-store set`"))
        }
    }
}

/// Creates or changes the store. Returns whether it has the input's password.
fn save_store(
    cx: &MethodContext,
    tx: &mut Tx,
    name: &String,
    input: &SetBackups,
    key: &str,
) -> Result<bool> {
    let mut change = input.for_store(name);
    let mut uses_password = true;
    if tx.get(&STORES, name)?.is_some() {
        let present = open_secret(&cx.context, tx.view(), name, PASSWORD)?;
        uses_password = change.password.take() == Some(present);
    }
    super::methods::set(cx, tx, change)?;

    let secret = KeptSecret {
        tenant: "",
        name: &secret_name(name, STATE_KEY),
        content: &SecretBytes::new(key.into()),
        by: &cx.principal.name,
    };
    cx.context.ports.secrets.get()?.keep(tx, &secret)?;
    Ok(uses_password)
}

fn disable(_: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<BackupSettingRecord> {
    if let Some(mut setting) = tx.get(&SETTING, &KEY.to_owned())? {
        setting.is_on = false;
        tx.put(&SETTING, &KEY.to_owned(), &setting)?;
        wake(tx)?;
    }
    record(tx)
}

/// Makes backups of the state and of uploads due, unless theirs are newer than every spec.
pub(crate) fn require_present_specs(tx: &mut Tx) -> Result<()> {
    let setting = tx.get(&SETTING, &KEY.to_owned())?;
    let Some(mut setting) = setting.filter(|setting| setting.is_on) else { return Ok(()) };
    let change_ms = backup_setting::last_change_ms(tx.view())?;
    if setting.needed_change_ms == change_ms {
        return Ok(());
    }

    setting.needed_change_ms = change_ms;
    tx.put(&SETTING, &KEY.to_owned(), &setting)?;
    crate::uploads::schedule::wake(tx)?;
    Ok(tx.enqueue(STATE_BACKUP_KIND, KEY)?)
}

/// Wakes what follows the setting.
pub(super) fn wake(tx: &mut Tx) -> Result<()> {
    for (id, _) in VOLUMES.all(tx.view())?.iter().take(WOKEN_MAX) {
        tx.enqueue(UPKEEP_KIND, id)?;
    }
    crate::uploads::schedule::wake(tx)?;
    Ok(tx.enqueue(STATE_BACKUP_KIND, KEY)?)
}

/// Reports a recovery file that no longer leads to the backups.
pub(crate) fn finding(view: &View) -> Result<Option<Finding>> {
    let Some(setting) = backup_setting::read(view)? else { return Ok(None) };
    let store = STORES.get(view, &setting.store)?.map(|row| row.value).unwrap_or_default();
    if store.url == setting.saved_url && store.access_key_id == setting.saved_access_key_id {
        return Ok(None);
    }
    Ok(Some(Finding {
        check: "backup.recovery-file".to_owned(),
        severity: Severity::Warning,
        message: format!(
            "the recovery file has an earlier URL or access key of store {}",
            store.name
        ),
        fix: format!(
            "put the present access key in the environment, run `palisade cluster backups set {} --recovery-file FILE`, \
             and replace your copies of the file",
            store.url
        ),
        count: None,
    }))
}

/// Offers a pause to a setting that has stopped services since before there was a choice.
pub(crate) fn stop_finding(view: &View) -> Result<Option<Finding>> {
    let is_undecided =
        backup_setting::read(view)?.is_some_and(|setting| setting.consistency.is_none());
    Ok(is_undecided.then(|| Finding {
        check: "backup.consistency".to_owned(),
        severity: Severity::Info,
        message: "backups stop services, and take an app's volumes at different moments".to_owned(),
        fix: "run `palisade cluster backups set --consistency pause`, or keep this with `--consistency stop`".to_owned(),
        count: None,
    }))
}
