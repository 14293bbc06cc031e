//! `compose ps`, `ls`, `images`, `volumes` and `port`.

use std::collections::BTreeMap;

use palisade_client::{BASE, Call};
use serde_json::{Value, json};

use super::{Deployed, Invocation};
use crate::{
    commands::app::{
        images::docker_login,
        leftovers,
        overview::{Container, Overview},
        status::{Fields, PsFlags, Template, print_once_each},
        target::Target,
    },
    output::{self, Exit, Failure, Outcome, human},
    session::Whose,
};

/// What Docker prints in place of a value that it does not have.
const UNKNOWN: &str = "N/A";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
enum ListFormat {
    #[default]
    #[value(alias = "pretty")]
    Table,
    Json,
}

impl ListFormat {
    /// Unlike with a template, the JSON is one array.
    fn print(self, fields: Fields, rows: &[Value]) -> Outcome {
        let columns = Vec::from_iter(fields.iter().map(|(name, _)| *name));
        let text = match self {
            Self::Table => Template::parse(None, fields, &columns)?.render(rows),
            Self::Json => format!("{}\n", output::visible_json(&json!(rows).to_string())),
        };
        output::data(text.as_bytes())
    }
}

#[derive(Debug, clap::Args)]
pub struct Ps {
    #[command(flatten)]
    flags: PsFlags,
    /// Include the services that are not in the files
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true")]
    orphans: bool,
}

impl Ps {
    pub(super) async fn run(mut self, compose: &Invocation<'_>) -> Outcome {
        // Another program's preferences are optional, also if they cannot be read.
        if let Some(path) = docker_login::config_path()
            && let Ok(bytes) = std::fs::read(path)
            && let Ok(config) = serde_json::from_slice::<Value>(&bytes)
        {
            self.flags.prefer_format_of(&config);
        }

        let Deployed { client, mut selection, mut overview } =
            Deployed::read(compose, &self.flags.services).await?;
        leftovers::warn_of_data(&client, &selection.target).await;
        if !self.orphans && selection.services.is_empty() {
            selection.services = selection.declared.keys().cloned().collect();
        }
        if self.flags.wants_all() {
            overview.add_unstarted();
            overview.add_one_offs(&client, &selection).await?;
        }
        self.flags.prints_engine_ids = compose.project.is_on("PALISADE_ENGINE_IDS")?;
        self.flags.print(&selection, &overview)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Ls {
    /// Include the containers that are not running, and their projects
    #[arg(short, long)]
    all: bool,
    /// Only projects whose name contains this text; ^ and $ stand for its start and end
    #[arg(long, value_name = "name=TEXT", value_parser = parse_name_filter)]
    filter: Vec<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: ListFormat,
    /// Print only the names
    #[arg(short, long)]
    quiet: bool,
}

fn parse_name_filter(filter: &str) -> Result<String, String> {
    let text = filter.strip_prefix("name=").ok_or("the only filter is name=TEXT")?;
    let inner = text.trim_start_matches('^').trim_end_matches('$');
    if !inner.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter)) {
        return Err(
            "of a regular expression, only ^ and $ are supported; pipe `ls -q` to grep".to_owned()
        );
    }
    Ok(text.replace('_', "-"))
}

impl Ls {
    const FIELDS: Fields =
        &[("Name", "NAME"), ("Status", "STATUS"), ("ConfigFiles", "CONFIG FILES")];

    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let client = compose.session.client()?;
        let call = compose.project.app.whose.say(Call::get(format!("{BASE}/apps")));

        let (mut names, mut rows) = (Vec::new(), Vec::new());
        for app in output::by_name(client.list(call).await?) {
            let name = output::name_or_id(&app);
            let anchored = format!("^{name}$");
            if !self.filter.is_empty()
                && !self.filter.iter().any(|text| anchored.contains(text.as_str()))
            {
                continue;
            }
            let target =
                Target { name: name.to_owned(), whose: Whose::of(&app), ..Target::default() };
            let status = self.status(&Overview::read(&client, &target).await?);
            if !status.is_empty() {
                let name = format!("{name}{}", output::scope_suffix("app", &app, name, false));
                rows.push(json!({"Name": name, "Status": status, "ConfigFiles": UNKNOWN}));
                names.push(name);
            }
        }

        if self.quiet {
            return print_once_each(names.into_iter());
        }
        self.format.print(Self::FIELDS, &rows)
    }

    /// Such as `exited(1), running(2)`.
    fn status(&self, overview: &Overview) -> String {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for container in &overview.containers {
            if self.all || container.state.is_up() {
                *counts.entry(container.state.word()).or_default() += 1;
            }
        }
        Vec::from_iter(counts.iter().map(|(state, count)| format!("{state}({count})"))).join(", ")
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Images {
    /// Only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: ListFormat,
    /// Print only the images' digests
    #[arg(short, long)]
    quiet: bool,
}

impl Images {
    const FIELDS: Fields = &[
        ("ContainerName", "CONTAINER"),
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("ID", "IMAGE ID"),
    ];

    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let Deployed { selection, overview, .. } = Deployed::read(compose, &self.services).await?;
        let mut containers = selection.among(&overview);
        containers.retain(|container| !container.image.is_empty());
        if self.quiet {
            return print_once_each(containers.into_iter().filter_map(digest).map(str::to_owned));
        }

        let mut rows = Vec::new();
        for container in containers {
            let (repository, tag) = repository_and_tag(&container.image);
            let (tag, id): (&str, String) = match self.format {
                ListFormat::Table => (
                    tag.unwrap_or("<none>"),
                    digest(container).unwrap_or(UNKNOWN).chars().take(12).collect(),
                ),
                ListFormat::Json => (
                    tag.unwrap_or_default(),
                    digest(container).map(|hex| format!("sha256:{hex}")).unwrap_or_default(),
                ),
            };
            let name = selection.full_name(container);
            rows.push(
                json!({"ContainerName": name, "Repository": repository, "Tag": tag, "ID": id}),
            );
        }
        self.format.print(Self::FIELDS, &rows)
    }
}

/// The hexadecimal digest of a container's image, if its node or its name says it.
fn digest(container: &Container) -> Option<&str> {
    let reference = container.image_digest.as_ref().unwrap_or(&container.image);
    reference.rsplit_once("sha256:").map(|(_, hex)| hex)
}

fn repository_and_tag(image: &str) -> (&str, Option<&str>) {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, Some(tag)),
        _ if name == image => (name, Some("latest")),
        _ => (name, None),
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Volumes {
    /// Only the volumes that these services mount
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Output format: table, json, or a template such as '{{.Name}}'
    #[arg(long)]
    format: Option<String>,
    /// Print only the names
    #[arg(short, long)]
    quiet: bool,
}

impl Volumes {
    const FIELDS: Fields = &[
        ("Name", "VOLUME NAME"),
        ("Driver", "DRIVER"),
        ("Scope", "SCOPE"),
        ("Size", "SIZE"),
        ("Status", "STATUS"),
        ("Labels", "LABELS"),
        ("Node", "NODE"),
    ];

    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let template = Template::parse(self.format.as_deref(), Self::FIELDS, &["Driver", "Name"])?;
        let Deployed { selection, overview, .. } = Deployed::read(compose, &self.services).await?;

        let containers = selection.among(&overview);
        let volumes = overview.app.volumes.iter().filter(|volume| {
            self.services.is_empty()
                || containers.iter().any(|container| container.volumes.contains(&volume.name))
        });
        if self.quiet {
            return print_once_each(volumes.map(|volume| volume.name.clone()));
        }

        let mut rows = Vec::new();
        for volume in volumes {
            rows.push(json!({
                "Name": volume.name,
                "Driver": "local",
                "Scope": "local",
                "Size": volume.bytes.map_or_else(|| UNKNOWN.to_owned(), human::bytes),
                "Status": volume.phase,
                "Labels": {"com.docker.compose.project": overview.app.name},
                "Node": volume.node_name,
            }));
        }
        output::data(template.render(&rows).as_bytes())
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Port {
    /// The service
    service: String,
    /// The port in its container
    private_port: u16,
    /// Which of the service's containers, counted from 1 in the order of their numbers
    #[arg(long, value_name = "N")]
    index: Option<u32>,
    /// The port's protocol
    #[arg(long, default_value = "tcp", value_parser = ["tcp", "udp"], ignore_case = true)]
    protocol: String,
}

impl Port {
    pub(super) async fn run(self, compose: &Invocation<'_>) -> Outcome {
        let Self { service, private_port, index, protocol } = self;
        let Deployed { mut selection, overview, .. } =
            Deployed::read(compose, std::slice::from_ref(&service)).await?;
        if let Some(index @ 1..) = index {
            selection.narrow(&overview, index)?;
        }
        let containers = selection.among(&overview);
        let Some(container) = containers.iter().find(|container| container.state.is_up()) else {
            return Err(Failure::new(
                Exit::Conflict,
                format!("service {service:?} is not running"),
            ));
        };

        for port in &container.ports {
            if port.target_port == private_port
                && port.protocol.eq_ignore_ascii_case(&protocol)
                && let Some(endpoint) = port.endpoint()
            {
                return output::data(format!("{endpoint}\n").as_bytes());
            }
        }
        let detail = format!("{} does not publish port {private_port}/{protocol}", container.name);
        Err(Failure::new(Exit::NotFound, detail).hint("add it to the service's `ports`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_of_a_registry_is_no_tag() {
        assert_eq!(repository_and_tag("host:5000/web"), ("host:5000/web", Some("latest")));
        assert_eq!(repository_and_tag("host:5000/web:2@sha256:ab"), ("host:5000/web", Some("2")));
        assert_eq!(repository_and_tag("web@sha256:ab"), ("web", None));
    }

    #[test]
    fn a_filter_that_would_not_match_as_in_compose_is_refused() {
        assert_eq!(parse_name_filter("name=^my_shop$").unwrap(), "^my-shop$");
        assert!(parse_name_filter("name=a|b").is_err() && parse_name_filter("status=up").is_err());
    }
}
