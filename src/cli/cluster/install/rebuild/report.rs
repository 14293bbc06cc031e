//! What a rebuild has brought back, and what is left for the user to do.

use std::collections::{BTreeMap, BTreeSet};

use palisade_cli::output::{self, Format, Outcome, cell};
use palisade_client::{BASE, Call, Client};
use palisade_contract::{host::host_of, scope};
use serde::Serialize;
use serde_json::json;

use super::{
    super::{check::Target, state::State},
    data::Status,
    decode, get, list,
    replica::{Marker, REHEARSAL_USER},
    responses::{AppRecord, Ingress, Job, Named, Route, Step, Workload},
    scoped,
};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    cluster: String,
    context: String,
    /// `USER:PASSWORD` for the routes of a rehearsal.
    rehearsal_login: Option<String>,
    state_as_of: String,
    /// The name of the node on each machine.
    nodes: BTreeMap<String, String>,
    apps: Vec<App>,
    /// The restored backup of each volume outside the apps.
    volumes: BTreeMap<String, String>,
    /// The addresses at which each host is served.
    dns: BTreeMap<String, Vec<String>>,
    /// The credentials of the backup that wait for `auth keep`.
    suspended: Vec<String>,
    /// The commands that point another user's context at this cluster: a direct one, and one with SSH.
    context_updates: [String; 2],
    warnings: Vec<String>,
    pub not_started: Vec<String>,
    pub problems: Vec<String>,
}

#[derive(Serialize)]
struct App {
    name: String,
    deploy: u64,
    /// The restored backup of each volume.
    volumes: BTreeMap<String, String>,
}

/// Describes the backup that each volume got since `as_of`, also in an earlier run.
async fn restored_backups(client: &Client, as_of: &str) -> Outcome<BTreeMap<String, String>> {
    let mut jobs: Vec<Job> = list(client, "jobs").await?;
    jobs.retain(|job| job.template == "restore" && job.created_at.as_str() > as_of);
    jobs.sort_by_key(|job| job.created_at.clone());

    let mut backups = BTreeMap::new();
    for job in jobs {
        let steps: Vec<Step> = list(client, &format!("jobs/{}/steps", job.id)).await?;
        if !steps.iter().any(Step::has_switched_volumes) {
            continue;
        }
        for (key, backup) in steps.iter().flat_map(|step| &step.output) {
            if let Some(volume) = super::stored::restored_volume(key) {
                backups.insert(scoped(&job.tenant, volume), cell(backup, ""));
            }
        }
    }
    Ok(backups)
}

async fn suspended_credentials(client: &Client) -> Outcome<Vec<String>> {
    let call = Call::post(format!("{BASE}/auth/keep")).json(json!({"restored": true}));
    decode(&client.call(call.dry_run(true)).await?.body["kept"])
}

/// Names the data that is in no backup, because it was in a host path.
async fn host_path_warnings(client: &Client) -> Outcome<Vec<String>> {
    let mut warnings = Vec::new();
    for workload in list::<Workload>(client, "workloads").await? {
        for mount in workload.spec.task.mounts.iter().filter(|mount| !mount.read_only) {
            if let Some(path) = mount.host_path.as_ref().filter(|path| !path.ends_with(".sock")) {
                warnings.push(format!(
                    "{} writes to the host path {path}, which is in no backup",
                    scoped(&workload.tenant, &workload.name)
                ));
            }
        }
    }
    Ok(warnings)
}

/// A context keeps its token and its CA, so it needs only the way to the new servers.
fn context_updates(state: &State) -> [String; 2] {
    let addresses = state.context.addrs.join(",").replace("https://", "");
    let destinations = match &state.route {
        Some(route) => route.destinations.clone(),
        None => addresses.split(',').map(|one| format!("root@{}", host_of(one))).collect(),
    };
    [
        format!("palisade context refresh --addr {addresses}"),
        format!("palisade context set-ssh {} --addr {addresses}", destinations.join(" ")),
    ]
}

impl Report {
    pub async fn read(
        client: &Client,
        state: &State,
        targets: &[Target],
        marker: &Marker,
    ) -> Outcome<Self> {
        let Status { as_of, .. } = get(client, "rebuild").await?;
        let mut report = Self {
            cluster: state.record.cluster.clone(),
            context: state.context.name.clone(),
            rehearsal_login: marker
                .password
                .as_ref()
                .map(|password| format!("{REHEARSAL_USER}:{password}")),
            nodes: BTreeMap::new(),
            apps: Vec::new(),
            volumes: restored_backups(client, &as_of).await?,
            dns: BTreeMap::new(),
            suspended: suspended_credentials(client).await?,
            context_updates: context_updates(state),
            warnings: host_path_warnings(client).await?,
            not_started: Vec::new(),
            problems: Vec::new(),
            state_as_of: as_of,
        };

        for Target { machine, facts, .. } in targets {
            let Some(id) = &facts.node else { continue };
            // The world does not reach a machine at its private address.
            let ssh_host = machine.destination.rsplit('@').next().filter(|_| machine.is_private);
            let node: Named = get(client, &format!("nodes/{id}")).await?;
            report.nodes.insert(ssh_host.unwrap_or(&machine.address).to_owned(), node.name);
        }
        report.add_apps(client).await?;
        report.add_routes(client).await?;
        Ok(report)
    }

    async fn add_apps(&mut self, client: &Client) -> Outcome {
        for listed in list::<AppRecord>(client, "apps").await? {
            let call = Call::get(format!("{BASE}/apps/{}", listed.name))
                .query("tenant", scope::label(&listed.tenant));
            let app: AppRecord = decode(&client.call(call).await?.body)?;
            let volumes = app.volumes.iter().flatten().filter_map(|volume| {
                self.volumes.remove_entry(&scoped(&volume.tenant, &volume.name))
            });
            self.apps.push(App {
                name: scoped(&app.tenant, &app.name),
                deploy: app.version,
                volumes: volumes.collect(),
            });
        }
        Ok(())
    }

    async fn add_routes(&mut self, client: &Client) -> Outcome {
        let ingress: Ingress = get(client, "ingress").await?;
        let names = BTreeSet::from_iter(ingress.nodes.into_iter().map(|node| node.name));
        let serving = self.nodes.iter().filter(|(_, name)| names.contains(*name));
        let addresses = Vec::from_iter(serving.map(|(address, _)| address.clone()));

        for Route { id, problem } in list(client, "routes").await? {
            if let Some((host, _)) = id.split_once('/').filter(|_| !addresses.is_empty()) {
                self.dns.insert(host.to_owned(), addresses.clone());
            }
            if !problem.is_empty() {
                self.warnings.push(format!("route {id}: {problem}"));
            }
        }
        for public in ingress.addresses.iter().filter(|_| self.rehearsal_login.is_none()) {
            self.warnings.push(format!(
                "keep the DNS records that lead to {} if `palisade ingress addresses` says that it has moved here",
                public.address
            ));
        }
        Ok(())
    }

    pub fn print(&self, format: Format) -> Outcome {
        if matches!(format, Format::Json | Format::Yaml) {
            return output::data(output::render_value(format, &json!(self))?.as_bytes());
        }

        let Self { context, state_as_of, .. } = self;
        let mut page =
            format!("cluster {context} has the specs, secrets and settings of {state_as_of}\n");
        let mut section = |title: &str, lines: Vec<String>| {
            if !lines.is_empty() {
                page.push_str(&format!("\n{title}:\n  {}\n", lines.join("\n  ")));
            }
        };
        let backup = |(volume, backup)| format!("{volume} returned to backup {backup}");

        section(
            "nodes",
            self.nodes.iter().map(|(address, name)| format!("{name} is now {address}")).collect(),
        );
        for app in &self.apps {
            let deploy = [format!("deploy {}", app.deploy)];
            section(
                &format!("app {}", app.name),
                deploy.into_iter().chain(app.volumes.iter().map(backup)).collect(),
            );
        }
        section("other volumes", self.volumes.iter().map(backup).collect());
        section("not started", self.not_started.clone());
        section("warnings", self.warnings.clone());
        section(
            &format!(
                "suspended; revoke again what you revoked after that time, and then run `palisade --context {context} \
                 auth keep --restored`"
            ),
            self.suspended.clone(),
        );

        let records =
            self.dns.iter().map(|(host, addresses)| format!("{host} -> {}", addresses.join(", ")));
        match &self.rehearsal_login {
            None => {
                section(
                    "once their token is kept, everyone else with a context for the old cluster runs the first of these, or the second if it uses SSH",
                    self.context_updates.to_vec(),
                );
                section(
                    "change these DNS records, unless they lead to a public address that has moved here",
                    records.collect(),
                );
            }
            Some(login) => {
                section(
                    "leave DNS as it is, and try the sites through your hosts file",
                    records.collect(),
                );
                let limits = vec![
                    format!(
                        "routes ask for {login}, and published ports are open only on their server"
                    ),
                    "apps cannot connect out; no backup, schedule, notification or provider runs"
                        .to_owned(),
                    "erase the servers when you are done: they have your data and keys".to_owned(),
                ];
                section("this is a rehearsal", limits);
            }
        }
        output::data(output::visible(&page).as_bytes())
    }
}
