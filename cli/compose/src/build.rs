//! `image`, `pull_policy` and `build`.

use std::{collections::BTreeMap, io};

use serde_json::json;

use crate::{
    Entry, Secret,
    keys::NEEDS_APP,
    node::Node,
    paths, ports,
    service::{Context, Service},
};

const TASK: &str = "/task";
/// Keeps the variable of a build secret from configuring the builder.
const SECRET_PREFIX: &str = "PALISADE_SECRET_";

/// An image to build on the user's machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Build {
    /// The services that run it.
    pub services: Vec<String>,
    /// A directory as [`Host::locate`](crate::Host::locate) returns it, or a URL.
    pub context: String,
    /// The path of the Dockerfile, from the context.
    pub dockerfile: Option<String>,
    /// The text of the Dockerfile.
    pub dockerfile_inline: Option<String>,
    /// Build arguments.
    pub args: BTreeMap<String, String>,
    /// The stage to build.
    pub target: Option<String>,
    /// The image's name in the file, or else `APP-SERVICE`.
    pub image: String,
    /// Further flags of `docker build`.
    pub flags: Vec<String>,
    /// Environment variables of the builder, from which those flags take secrets.
    pub secrets: Vec<Secret>,
    /// The JSON pointers of the fields to set to the built image.
    pub pointers: Vec<String>,
}

impl Build {
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        (&self.context, &self.dockerfile, &self.dockerfile_inline)
            == (&other.context, &other.dockerfile, &other.dockerfile_inline)
            && (&self.args, &self.target, &self.flags) == (&other.args, &other.target, &other.flags)
    }
}

pub(crate) fn convert(service: &mut Service, context: &Context) {
    let (image, node) = (service.node.child("image"), service.node.child("build"));
    let wrong = "must be an image such as redis:7 or registry.example.com/team/app:1.2";
    let name = image.parse(|text| is_image(text).then_some(text).ok_or(wrong));
    let pull = pull_policy(&service.node.child("pull_policy"));
    let build = match (image.is_set(), node.is_set()) {
        (false, false) => image.refuse_with("is required, unless the service has `build`"),
        (true, false) => None,
        (false, true) if !context.target.is_app() => node.refuse_with(NEEDS_APP),
        (true, true) if !context.target.is_app() => {
            node.warn("has no effect: only `palisade up` builds images; push `image` first");
            None
        }
        (true, true) if pull == Some("always") => {
            node.warn("has no effect: `pull_policy` says to pull `image`");
            None
        }
        (has_image, true) => build(&node, context, has_image),
    };
    let platform = service.node.child("platform");
    if build.is_none() && !platform.is_off() {
        platform
            .warn("has no effect without `build`: each node pulls the image for its own platform");
    }
    let name =
        name.map_or_else(|| format!("{}-{}", context.app_name(), service.name), str::to_owned);
    service.spec["task"]["image"] = json!(name);
    match (build, pull) {
        (Some(mut build), _) => {
            let platform = choose_platform(&platform, &node.child("platforms"), context);
            build.flags.extend(platform.map(|platform| format!("--platform={platform}")));
            let services = vec![service.key.to_owned()];
            service.builds.push((TASK.to_owned(), Build { services, image: name, ..build }));
        }
        (None, Some(pull)) => service.spec["task"]["container"]["pull"] = json!(pull),
        (None, None) => {}
    }
}

/// The service's `platform`, or else the only one of `build.platforms`, or else `DOCKER_DEFAULT_PLATFORM`.
fn choose_platform(own: &Node, list: &Node, context: &Context) -> Option<String> {
    let counts = |platform: &String| !platform.is_empty() && !context.variables.is_version1;
    match (own.text().map(str::to_owned).filter(counts), &list.texts()[..]) {
        (Some(own), listed) => {
            if !listed.is_empty() && !listed.contains(&own.as_str()) {
                list.warn(format!("has no effect: `platform` says to build for {own}"));
            }
            Some(own)
        }
        (None, [only]) => Some((*only).to_owned()),
        (None, listed) => {
            let default = context.variables.get("DOCKER_DEFAULT_PLATFORM").filter(counts);
            if default.is_none() && !listed.is_empty() {
                list.warn(
                    "has no effect: the image is built for the nodes; choose one with `platform`",
                );
            }
            default
        }
    }
}

fn pull_policy(node: &Node) -> Option<&'static str> {
    let policy = node.parse(|text| match text {
        "" | "missing" | "if_not_present" | "build" => Ok(None),
        "always" => Ok(Some("always")),
        "never" => Ok(Some("never")),
        _ if ["daily", "weekly", "refresh"].contains(&text) || text.starts_with("every_") => {
            node.warn("means `always` here");
            Ok(Some("always"))
        }
        _ => Err("must be missing, always, never or build"),
    });
    policy.flatten()
}

/// Catches what interpolation leaves behind, such as an empty tag. The server checks the rest.
fn is_image(text: &str) -> bool {
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
            && word.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    text.split(['/', ':', '@']).all(is_word) && !ports::program(text).contains(char::is_uppercase)
}

fn build(node: &Node, context: &Context, has_image: bool) -> Option<Build> {
    let settings = if node.value.is_object() { node.clone() } else { node.absent() };
    settings.keys(
        "context dockerfile dockerfile_inline args target additional_contexts cache_from \
         extra_hosts labels network no_cache platforms pull secrets shm_size ssh",
        &[
            ("tags cache_to provenance sbom", "the image goes only to the nodes"),
            ("isolation no_cache_filter ulimits", "the build uses the engine's default"),
        ],
        &[("entitlements privileged", "build the image yourself, and name it in `image`")],
    );
    let written = if settings.is_set() { node.child("context").text() } else { node.text() };
    let written = written.unwrap_or(".");
    if !paths::is_remote(written) {
        let why = match context.variables.host.entry(&paths::clean(written), 1) {
            Ok(Entry::Directory(_)) => None,
            Ok(Entry::File { .. }) => Some(io::Error::other("it is not a directory")),
            Err(error) => Some(error),
        };
        match why {
            Some(why) if has_image => {
                node.warn(format!("cannot read {written}, so the nodes pull `image`: {why}"));
                return None;
            }
            Some(why) => return node.refuse_with(format!("cannot read {written}: {why}")),
            None => {}
        }
    }
    let text =
        |key: &str| settings.child(key).text().filter(|text| !text.is_empty()).map(str::to_owned);
    let argument = |(name, value, node): (&str, Option<&str>, Node)| {
        let value = value.map(str::to_owned).or_else(|| context.variables.pass(&node.path, name));
        Some((name.to_owned(), value?))
    };
    let mut build = Build {
        context: locate(written, context),
        dockerfile: text("dockerfile"),
        dockerfile_inline: text("dockerfile_inline"),
        args: settings.child("args").pairs().into_iter().filter_map(argument).collect(),
        target: text("target"),
        flags: flags(&settings, context),
        ..Build::default()
    };
    for item in settings.child("secrets").items() {
        build.flags.extend(secret(&item, context, &mut build.secrets));
    }
    if build.dockerfile.is_some() && build.dockerfile_inline.is_some() {
        node.refuse("has both `dockerfile` and `dockerfile_inline`; remove one of them");
    }
    Some(build)
}

fn locate(path: &str, context: &Context) -> String {
    if paths::is_remote(path) {
        path.to_owned()
    } else {
        context.variables.host.locate(&paths::clean(path))
    }
}

fn flags(build: &Node, context: &Context) -> Vec<String> {
    let mut flags = Vec::new();
    for (key, flag) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
        flags.extend((build.child(key).flag() == Some(true)).then(|| flag.to_owned()));
    }
    for (key, flag) in [("network", "network"), ("shm_size", "shm-size")] {
        flags.extend(build.child(key).text().map(|value| format!("--{flag}={value}")));
    }
    flags.extend(build.child("cache_from").texts().iter().map(|one| format!("--cache-from={one}")));
    for (key, flag) in [("labels", "label"), ("ssh", "ssh")] {
        for (name, value, _) in build.child(key).pairs() {
            let value = value.map(|value| format!("={value}")).unwrap_or_default();
            flags.push(format!("--{flag}={name}{value}"));
        }
    }
    let hosts = crate::container::extra_hosts(&build.child("extra_hosts"));
    flags.extend(hosts.iter().map(|(name, address)| format!("--add-host={name}:{address}")));
    for (name, value, node) in build.child("additional_contexts").pairs() {
        match value.filter(|value| !value.starts_with("service:")) {
            Some(value) => flags.push(format!("--build-context={name}={}", locate(value, context))),
            None => node.refuse("must be a directory or a URL; another service is not supported"),
        }
    }
    flags
}

/// The flag of a secret. One that comes from a variable is added to `secrets`.
fn secret(item: &Node, context: &Context, secrets: &mut Vec<Secret>) -> Option<String> {
    let source =
        if item.value.is_object() { item.child("source").required() } else { item.text() }?;
    let id = item.child("target").text().unwrap_or(source);
    let definition = context.root.child("secrets").child(source);
    match (definition.child("file").text(), definition.child("environment").text()) {
        (Some(file), _) => Some(format!("--secret=id={id},src={}", locate(file, context))),
        (None, Some(name)) => {
            let variables = context.variables;
            let value = if variables.is_version1 {
                variables.host.variable(name)
            } else {
                variables.pass(&item.path, name)
            };
            if value.is_none() {
                variables.unset(
                    &item.path,
                    name,
                    "so the secret is empty; set it, or add it to .env",
                );
            }
            let name = format!("{SECRET_PREFIX}{name}");
            secrets
                .push(Secret { name: name.clone(), value: value.unwrap_or_default().into_bytes() });
            Some(format!("--secret=id={id},env={name}"))
        }
        (None, None) => {
            item.refuse_with("must name a top-level secret with `file` or `environment`")
        }
    }
}

/// A service without `build` runs the image that another builds under that name.
pub(crate) fn share_images(services: &mut [Service]) {
    let tagged = |image: &str| image.trim_end_matches(":latest").to_owned();
    let builds = services.iter().flat_map(|service| &service.builds);
    let builds: BTreeMap<String, Build> =
        builds.map(|(_, one)| (tagged(&one.image), one.clone())).collect();
    for service in services.iter_mut().filter(|service| service.builds.is_empty()) {
        let task = &mut service.spec["task"];
        let image = task["image"].as_str().unwrap_or_default().to_owned();
        if let Some(build) = builds.get(&tagged(&image)) {
            task["container"].as_object_mut().and_then(|container| container.remove("pull"));
            let services = vec![service.key.to_owned()];
            service.builds.push((TASK.to_owned(), Build { services, image, ..build.clone() }));
        }
    }
}
