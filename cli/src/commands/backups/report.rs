//! What the cluster reports about its backups, and the page that shows it.

use jiff::Timestamp;
use palisade_client::{BASE, Call, Client};
use palisade_contract::{
    Nothing,
    api::{GET_BACKUPS, SettingBackups},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::output::{Failure, Outcome, Table, human};

const STOPS: &str = "A backup copies the files while they are in use. It then stops the instances under STOPS, \
                     until it has copied\nthe changed files again.";
const PAUSES: &str = "A backup pauses an app briefly, and takes all its volumes at that moment. Requests wait meanwhile.\n";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Setting {
    pub enabled: bool,
    pub store: String,
    pub url: String,
    pub region: String,
    pub schedule: String,
    pub time_zone: String,
    consistency: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    verify_bytes_max: Option<u64>,
    pub next_at: Option<String>,
    pub lineage: String,
    #[serde(default, skip_serializing)]
    pub uses_password: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Coverage {
    pub groups: Vec<Group>,
    omitted: Vec<Omitted>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Group {
    pub tenant: String,
    pub volumes: Vec<String>,
    /// The app whose snapshot backs them up together with its other volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    schedule: String,
    pub stops: Vec<String>,
    last_backup_at: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Omitted {
    tenant: String,
    name: String,
    reason: String,
}

#[derive(Serialize)]
pub(super) struct Report {
    pub setting: Setting,
    state: Option<SettingBackups>,
    pub coverage: Coverage,
}

/// The path of the setting, or of something below it.
pub(super) fn path(rest: &str) -> String {
    format!("{BASE}/backup-setting{rest}")
}

/// Makes a call, and decodes its response.
pub(super) async fn fetch<T: DeserializeOwned>(client: &Client, call: Call) -> Outcome<T> {
    let body = client.call(call).await?.body;
    palisade_state::json::from_value(&body)
        .map_err(|error| Failure::caused("cannot read the response", &error))
}

/// How the backups of the cluster's state have gone. Nothing while the setting is off.
pub(super) async fn read_state(client: &Client) -> Outcome<Option<SettingBackups>> {
    Ok(client.fetch(GET_BACKUPS, &Nothing {}).await?.value.setting)
}

fn state_line(state: &SettingBackups) -> String {
    let last = state.last.as_ref().map(|last| format!("backed up at {}", last.at));
    let failure = state.failure.as_ref().map(|failure| format!("; failed: {}", failure.error));
    last.unwrap_or_else(|| "not backed up yet".to_owned()) + &failure.unwrap_or_default()
}

impl Report {
    pub async fn read(client: &Client) -> Outcome<Self> {
        Ok(Self {
            setting: fetch(client, Call::get(path(""))).await?,
            state: read_state(client).await?,
            coverage: fetch(client, Call::get(path("/coverage"))).await?,
        })
    }

    pub fn page(&self) -> String {
        let Setting { store, url, schedule, time_zone, next_at, .. } = &self.setting;
        let mut page = match &self.state {
            Some(state) => format!(
                "Store     {store}, at {url}\nSchedule  {schedule} ({time_zone}), next at {}\nState     {}\n",
                next_at.as_deref().unwrap_or("-"),
                state_line(state)
            ),
            None => {
                "The cluster's backups are off. `palisade cluster backups set URL` turns them on.\n"
                    .to_owned()
            }
        };

        if let Some(bytes) = self.setting.verify_bytes_max.filter(|_| self.setting.enabled) {
            let size = human::bytes(bytes);
            page.push_str(&format!(
                "Tests     weekly, in a closed clone of each app up to {size}; `--verify off` ends that\n"
            ));
        }

        let Coverage { groups, omitted } = &self.coverage;
        let (effect, remedy) = match self.setting.consistency.as_str() {
            "pause" => ("pause", "deploy their spec without `backup.consistency: stop`"),
            _ if self.setting.enabled => {
                ("stop", "run `palisade cluster backups set --consistency pause`")
            }
            _ => ("stop", "set `backup.consistency` in their spec"),
        };
        if !groups.is_empty() {
            page.push_str(&format!("\n{}\n", table(groups)));
        } else if self.setting.enabled {
            page.push_str(&format!(
                "Each new volume is backed up too. Its instances {effect} for the last pass of each backup.\n"
            ));
        }
        if groups.iter().any(|group| group.app.is_some() && group.stops.is_empty()) {
            page.push_str(PAUSES);
        }
        if groups.iter().any(|group| !group.stops.is_empty()) {
            page.push_str(&format!("{STOPS} To avoid that, {remedy}.\n"));
        }
        if self.setting.enabled && groups.iter().any(|group| group.last_backup_at.is_none()) {
            page.push_str(
                "Some volumes have no backup yet. `palisade cluster backups now` makes one.\n",
            );
        }
        for Omitted { tenant, name, reason } in omitted {
            let slash = if tenant.is_empty() { "" } else { "/" };
            page.push_str(&format!("Not backed up: {tenant}{slash}{name}: {reason}\n"));
        }
        page
    }
}

/// Joins the groups of each app, which one job backs up.
pub(super) fn by_job(groups: Vec<Group>) -> Vec<Group> {
    let mut jobs: Vec<Group> = Vec::new();
    for group in groups {
        let same_app = jobs
            .iter_mut()
            .find(|job| job.app.is_some() && job.app == group.app && job.tenant == group.tenant);
        match same_app {
            Some(job) => {
                job.volumes.extend(group.volumes);
                job.stops.extend(group.stops);
            }
            None => jobs.push(group),
        }
    }
    jobs
}

fn table(groups: &[Group]) -> String {
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    let mut table = Table::new(&["VOLUMES", "TENANT", "SCHEDULE", "BACKUP", "STOPS"]);
    for group in groups {
        table.row(vec![
            group.volumes.join(","),
            or_dash(group.tenant.clone()),
            group.schedule.clone(),
            human::age(group.last_backup_at.as_deref(), Timestamp::now()),
            or_dash(group.stops.join(",")),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_job_takes_all_groups_of_an_app() {
        let shop = Some("shop");
        let rows = [
            ("", shop, "a"),
            ("", None, "b"),
            ("lab", shop, "c"),
            ("", shop, "d"),
            ("", None, "e"),
        ];
        let groups = rows.map(|(tenant, app, volume)| {
            json!({"tenant": tenant, "app": app, "volumes": [volume], "schedule": "", "stops": []})
        });
        let jobs = by_job(palisade_state::json::from_value(&json!(groups)).unwrap());
        assert_eq!(
            Vec::from_iter(jobs.iter().map(|job| job.volumes.concat())),
            ["ad", "b", "c", "e"]
        );
    }
}
