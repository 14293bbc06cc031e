//! One service, and what the conversion of each needs to know about the project.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::{
    Build, Secret, build, command, container, deploy, environment, extension, health, hooks, keys,
    node::Node,
    order,
    output::{Output, size},
    ports::{self, Port, Ports},
    storage, to_name, traefik,
    variables::{Values, Variables},
};

/// One more is the project's or, in an app, that of an empty entrypoint.
pub(crate) const LABELS_MAX: usize = 63;
const LABEL_BYTES_MAX: usize = 253;
const SIGNALS: [(&str, &str); 8] = [
    ("SIGHUP", "1"),
    ("SIGINT", "2"),
    ("SIGQUIT", "3"),
    ("SIGKILL", "9"),
    ("SIGUSR1", "10"),
    ("SIGUSR2", "12"),
    ("SIGTERM", "15"),
    ("SIGWINCH", "28"),
];

/// What a project is converted to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// Workloads that belong to no app.
    Workloads,
    AppOnNodePorts,
    AppOnNetwork,
}

impl Target {
    pub fn of_app(options: &crate::Options) -> Self {
        if options.has_network { Self::AppOnNetwork } else { Self::AppOnNodePorts }
    }

    pub fn is_app(self) -> bool {
        self != Self::Workloads
    }
}

pub(crate) struct Context<'a> {
    pub root: Node<'a>,
    pub variables: &'a Variables<'a>,
    pub target: Target,
    pub dialect: deploy::Dialect,
    /// The services whose completion others wait for.
    steps: BTreeSet<&'a str>,
    /// See [`crate::Options::one_off`].
    pub one_off: Option<&'a str>,
    /// The services that the command does not deploy.
    pub unneeded: BTreeSet<&'a str>,
    pub usage: storage::Usage<'a>,
    pub output: Output,
}

impl<'a> Context<'a> {
    pub fn new(
        root: Node<'a>,
        variables: &'a Variables<'a>,
        target: Target,
        services: &[(&'a str, Node<'a>)],
    ) -> Self {
        let nodes = || services.iter().map(|(_, node)| node);
        let (dialect, usage) = (deploy::dialect(nodes()), storage::Usage::of(nodes(), variables));
        let steps = nodes().flat_map(order::awaited_steps).collect();
        Self {
            root,
            variables,
            target,
            dialect,
            steps,
            one_off: None,
            unneeded: BTreeSet::new(),
            usage,
            output: Output::default(),
        }
    }

    pub fn app_name(&self) -> String {
        crate::to_app_name(&self.variables.project)
    }

    /// Runs a part of a service's conversion that reads files or variables. If the service is not needed, a refusal only
    /// sets `lacks`.
    fn reading<T>(&self, key: &str, lacks: &mut Option<String>, work: impl FnOnce() -> T) -> T {
        if !self.unneeded.contains(key) {
            return work();
        }
        let (result, mut refusals) = self.variables.report.catching(work);
        if let Some(refusal) = refusals.pop_first() {
            lacks.get_or_insert(refusal.path);
        }
        result
    }

    fn kind_of(&self, key: &str, service: &Node) -> Kind {
        let schedule = service.child(extension::KEY).child("schedule");
        let only_in = service.child(extension::KEY).child("onlyIn");
        let is_step = self.steps.contains(key)
            || service.value["deploy"]["mode"] == deploy::JOB
            || only_in.is_set();
        if schedule.is_set() && only_in.is_set() {
            only_in.refuse("cannot be used with `schedule`, which would run it in every app");
        }
        if only_in.is_set() && service.child("profiles").is_off() {
            only_in.cannot_honour(
                "does not keep Docker Compose from running this service on real data; add a profile, such as \
                 `profiles: [clones]`, which need not be active",
            );
        }
        if schedule.is_set() && !self.target.is_app() {
            schedule.refuse(keys::NEEDS_APP);
        }
        match self.target.is_app() {
            true if self.one_off == Some(key) => Kind::Step,
            true if schedule.is_set() => Kind::Schedule,
            true if is_step => Kind::Step,
            _ => Kind::Workload,
        }
    }
}

/// What a service is in an app.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Workload,
    /// It runs once for each deploy.
    Step,
    Schedule,
}

pub(crate) struct Service<'a> {
    /// Its name in the file.
    pub key: &'a str,
    /// That name as a workload can have it.
    pub name: String,
    pub kind: Kind,
    pub node: Node<'a>,
    pub spec: Value,
    pub ports: Ports,
    pub routes: Vec<Value>,
    /// Its labels for Traefik.
    pub traefik: Vec<(String, String)>,
    /// The services that it depends on, and what it waits for.
    pub after: BTreeMap<&'a str, &'static str>,
    /// The volumes that it mounts and that other services can mount too.
    pub volumes: Vec<storage::Use<'a>>,
    /// Each with the pointer of the task that runs it.
    pub builds: Vec<(String, Build)>,
    /// The paths that its mounts have as their `seed`.
    pub seeds: Vec<String>,
    pub secrets: Vec<Secret>,
    /// See [`crate::App::incomplete`].
    pub lacks: Option<String>,
}

impl<'a> Service<'a> {
    pub fn convert(key: &'a str, node: Node<'a>, context: &Context<'a>) -> Self {
        keys::check_service(&node);
        let name = to_name(key);
        if name.is_empty() {
            node.refuse("needs a name with a letter or a digit");
        } else if context.target.is_app() && !crate::network::is_host_name(key) {
            node.refuse("can have only letters, digits, dots, hyphens and underscores in its name");
        }
        let (kind, mut spec) = (context.kind_of(key, &node), json!({"name": name, "task": {}}));
        command::convert(&node, context, &mut spec);
        let mut lacks = None;
        context.reading(key, &mut lacks, || {
            environment::convert(&node, context.variables, &mut spec["task"]);
        });
        user_and_directory(&node, &mut spec["task"]);
        container::convert(&node, &mut spec["task"]);
        let traefik = context.reading(key, &mut lacks, || labels(&node, context, &mut spec));
        stop(&node, &mut spec);
        deploy::convert(&node, context, kind, &mut spec);
        if context.target.is_app() {
            spec["task"]["container"]["portVariables"] = json!(false);
        }
        if context.target.is_app() && kind == Kind::Workload {
            spec["task"]["container"]["keepImageVolumes"] = json!(true);
        }
        if kind == Kind::Workload {
            health::convert(&node.child("healthcheck"), context.target, &mut spec);
        }
        let mut service = Self {
            key,
            name,
            kind,
            node,
            spec,
            ports: Ports::default(),
            routes: Vec::new(),
            traefik,
            after: BTreeMap::new(),
            volumes: Vec::new(),
            builds: Vec::new(),
            seeds: Vec::new(),
            secrets: Vec::new(),
            lacks: None,
        };
        context.reading(key, &mut lacks, || build::convert(&mut service, context));
        ports::convert(&mut service, context.target);
        context.reading(key, &mut lacks, || storage::convert(&mut service, context));
        context.reading(key, &mut lacks, || hooks::convert(&mut service, context));
        service.lacks = lacks;
        extension::add_routes(&mut service);
        service
    }

    /// About how many bytes its settings take.
    pub fn size(&self) -> usize {
        let labels = self.traefik.iter().map(|(key, value)| key.len() + value.len());
        size(&self.spec) + labels.sum::<usize>()
    }

    pub fn image(&self) -> &str {
        self.spec["task"]["image"].as_str().unwrap_or_default()
    }

    pub(crate) fn has_replicas(&self) -> bool {
        self.spec["count"].as_u64().is_some_and(|count| count > 1)
    }

    pub(crate) fn has_setting(&self, field: &str) -> bool {
        self.spec["task"]["container"].get(field).is_some()
    }

    /// The name of a TCP port that other nodes can reach. Without a number it is the lowest that the service has, or
    /// else that its image exposes.
    pub fn reach(&mut self, number: Option<u16>) -> String {
        let number = number.or_else(|| self.ports.lowest()).unwrap_or(Port::OF_IMAGE);
        self.ports.reach(number)
    }

    /// Adds the ports and the routes to the spec.
    pub fn finish(&mut self, context: &Context) {
        if !self.ports.is_empty() {
            let is_on_node = self.has_setting("hostNetwork");
            self.spec["ports"] = self.ports.to_spec(context.target, is_on_node, &self.routes);
            ports::keep_node(&mut self.spec);
        }
        if self.routes.is_empty() {
            return;
        }
        self.spec["routes"] = std::mem::take(&mut self.routes).into();
        let mounts = self.spec["task"]["mounts"].as_array().into_iter().flatten();
        let mut volumes =
            mounts.filter(|mount| mount["shared"] == true || mount["remote"].is_object());
        if volumes.any(|mount| mount["readOnly"] != true && mount["overlap"] != true) {
            self.node.warn(
                "stops before its new version starts, because it writes to a volume; if both can \
                 write at once, set `deploy.update_config.order: start-first`",
            );
        }
    }
}

pub(crate) fn user_and_directory(service: &Node, task: &mut Value) {
    if let Some(user) = service.child("user").text() {
        task["user"] = json!(user);
    }
    let absolute = |text: &str| {
        storage::absolute(text).or_else(|why| (text == "/").then(|| text.to_owned()).ok_or(why))
    };
    if let Some(directory) = service.child("working_dir").parse(absolute) {
        task["workingDir"] = json!(directory);
    }
}

fn add_pairs(labels: &Node, all: &mut Values) {
    for (key, value, item) in labels.pairs() {
        if key.is_empty() {
            item.refuse("must have a key");
        }
        all.insert(key.to_owned(), value.unwrap_or_default().to_owned());
    }
}

/// Returns those for Traefik.
fn labels(service: &Node, context: &Context, spec: &mut Value) -> Vec<(String, String)> {
    let (mut all, node) = (Values::new(), service.child("labels"));
    for file in service.child("label_file").one_or_more() {
        environment::read_file(&file, &context.variables.only(&all), &mut all);
    }
    add_pairs(&node, &mut all);
    if context.target.is_app() {
        crate::labels::add_to_container(&all, &node, context, &mut spec["task"]);
    }
    // As under Swarm, these belong to the service and not to its containers.
    add_pairs(&service.child("deploy").child("labels"), &mut all);

    let traefik = all.clone().into_iter().filter(|(key, _)| key.starts_with(traefik::PREFIX));
    if context.target.is_app() {
        all.retain(|key, _| !key.starts_with(traefik::PREFIX));
    } else if all.keys().any(|key| key.starts_with(traefik::PREFIX)) {
        node.cannot_honour("Traefik cannot see them; `palisade up` turns its labels into routes");
    }
    for (position, (key, value)) in all.into_iter().enumerate() {
        if position == LABELS_MAX {
            node.warn(format!("only the first {LABELS_MAX} become labels of the workload"));
            break;
        } else if key.len().max(value.len()) > LABEL_BYTES_MAX {
            node.warn(format!(
                "{key} is no label of the workload: it is longer than {LABEL_BYTES_MAX} bytes"
            ));
        } else {
            spec["labels"][key] = json!(value);
        }
    }
    traefik.collect()
}

fn stop(service: &Node, spec: &mut Value) {
    let signal = |text: &str| {
        let text = text.to_ascii_uppercase();
        let found =
            SIGNALS.iter().find(|(name, number)| [*name, &name[3..], *number].contains(&&*text));
        let wrong = || format!("must be one of {}", SIGNALS.map(|(name, _)| name).join(", "));
        found.map(|(name, _)| *name).ok_or_else(wrong)
    };
    if let Some(signal) = service.child("stop_signal").parse(signal) {
        spec["stopSignal"] = json!(signal);
    }
    if let Some(ms) = service.child("stop_grace_period").duration() {
        spec["stopGrace"] = json!(palisade_values::duration::exact(ms));
    }
}
