//! Builds an app's images and packs its directories, sends them, and puts their digests into its document.

use std::{io::Write, path::Path};

use palisade_client::{BASE, Call, Client, ClientError, segment};
use palisade_compose::{App, Build};
use palisade_plan::uploads::{IMAGE_PREFIX, image_architecture};
use serde_json::Value;

use super::{
    directories::{Directories, DirectoryFlags, each_volume_mount},
    engine::{Engine, Image, no_temporary_file},
    last_part, name_of,
    pack::pack,
    send::{Content, get, send},
};
use crate::output::{Outcome, say};

/// How far [`prepare`] goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::commands) enum Mode {
    /// It builds, and sends what the cluster lacks.
    Send,
    /// It builds, and sends nothing.
    Build,
    /// It needs no engine, and assumes that the images have not changed.
    Skip,
}

/// Calls `visit` with each object of a document, at any depth.
pub(in crate::commands) fn each_object(
    value: &mut Value,
    visit: &mut impl FnMut(&mut serde_json::Map<String, Value>),
) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| each_object(item, visit)),
        Value::Object(fields) => {
            visit(fields);
            fields.values_mut().for_each(|field| each_object(field, visit));
        }
        _ => {}
    }
}

fn set_all(document: &mut Value, pointers: &[String], set: impl Fn(&mut Value)) {
    pointers.iter().for_each(|pointer| document.pointer_mut(pointer).into_iter().for_each(&set));
}

/// See the module documentation. All builds come before the first upload, so a build that fails sends nothing.
pub(in crate::commands) async fn prepare(
    client: &Client,
    tenant: Option<&str>,
    app: &mut App,
    mode: Mode,
    flags: DirectoryFlags,
) -> Outcome {
    let mut has_volumes = false;
    each_volume_mount(&mut app.document, |_, _| has_volumes = true);
    let mut deployed = Value::Null;
    if has_volumes || (mode == Mode::Skip && !app.builds.is_empty()) {
        let call = Call::get(format!("{BASE}/apps/{}/document", segment(&app.name)));
        deployed = get(client, call.query_some("tenant", tenant)).await?.unwrap_or_default();
    }
    let directories = Directories { client, tenant, mode, flags };
    let mut uploads = directories.prepare(app, &mut deployed).await?;
    let mut architectures = Vec::new();
    if mode != Mode::Skip && !app.builds.is_empty() {
        architectures = node_architectures(client, tenant).await?;
    }
    for build in &app.builds {
        let services = build.services.join(", ");
        let name =
            name_of(&format!("{}-{}", app.name, build.services.first().map_or("", |one| one)));
        let prefix = format!("{IMAGE_PREFIX}{name}@");
        let reference = if mode == Mode::Skip {
            say(format!("note: a dry run does not build {services}; `palisade diff` does"));
            deployed_image(&mut deployed, &prefix).unwrap_or_else(|| build.image.clone())
        } else {
            let engine = Engine::find()?;
            say(format!("building {services}"));
            let image = build_for_nodes(&engine, (&services, &name), build, &architectures)?;
            let reference = format!("{prefix}{}", image.digest);
            uploads.push((name, Content::Image(image)));
            reference
        };
        set_all(&mut app.document, &build.pointers, |image| *image = reference.clone().into());
    }
    for seed in app.seeds.iter().filter(|seed| seed.volume.is_none()) {
        let path = Path::new(&seed.path);
        let archive = pack(path, false)?;
        set_all(&mut app.document, &seed.pointers, |mount| {
            mount["seed"] = archive.digest.clone().into()
        });
        uploads
            .push((name_of(&format!("{}-{}", app.name, last_part(path))), Content::Files(archive)));
    }
    for (name, content) in uploads.into_iter().filter(|_| mode == Mode::Send) {
        send(client, tenant, &name, content).await?;
    }
    Ok(())
}

fn deployed_image(deployed: &mut Value, prefix: &str) -> Option<String> {
    let mut found = None;
    each_object(deployed, &mut |task| {
        let image = task.get("image").and_then(Value::as_str);
        found = found.take().or(image.filter(|one| one.starts_with(prefix)).map(str::to_owned));
    });
    found
}

/// The most common is first. There are none if the replicas are too old to say, or the caller may not ask.
async fn node_architectures(client: &Client, tenant: Option<&str>) -> Outcome<Vec<String>> {
    let call = Call::get(format!("{BASE}/uploads/platforms")).query_some("tenant", tenant);
    match client.call(call).await {
        Ok(answer) => {
            let all = answer.body["architectures"].as_array().into_iter().flatten();
            Ok(all.filter_map(Value::as_str).map(str::to_owned).collect())
        }
        Err(ClientError::Refused(refusal)) if !refusal.retryable => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

/// Names a platform only where the engine's own does not fit: Podman pulls the base image again whenever one is named.
fn build_for_nodes(
    engine: &Engine,
    (services, name): (&str, &str),
    build: &Build,
    architectures: &[String],
) -> Outcome<Image> {
    let run = |platform| {
        let id = run_build(engine, services, build, platform)?;
        engine.built(&id, &build.image, name)
    };
    let is_chosen = build.flags.iter().any(|flag| flag.starts_with("--platform="));
    let Some(common) = architectures.first().filter(|_| !is_chosen) else { return run(None) };
    let fits = |architecture: &str| architectures.iter().any(|one| one == architecture);
    if fits(image_architecture(std::env::consts::ARCH)) {
        // The engine may be on another machine.
        let image = run(None)?;
        if fits(&image.architecture) {
            return Ok(image);
        }
    }
    say(format!("note: building for linux/{common}, the nodes' platform"));
    run(Some(common))
}

/// Returns the id of the image.
fn run_build(
    engine: &Engine,
    services: &str,
    build: &Build,
    architecture: Option<&String>,
) -> Outcome<String> {
    let mut flags = vec![format!("--tag={}", build.image)];
    flags.extend(architecture.map(|one| format!("--platform=linux/{one}")));
    let inline = build.dockerfile_inline.as_ref().map(|text| {
        let mut file = tempfile::NamedTempFile::new()?;
        file.write_all(text.as_bytes()).map(|()| file)
    });
    let inline = inline.transpose().map_err(|error| no_temporary_file(&error))?;
    let context = Path::new(&build.context);
    // The engine finds a Dockerfile in a remote context by itself, and a local one from the working directory.
    let in_context =
        |name: &String| if context.is_dir() { context.join(name) } else { name.into() };
    let dockerfile = inline.as_ref().map(|file| file.path().to_owned());
    let dockerfile = dockerfile.or_else(|| build.dockerfile.as_ref().map(in_context));
    flags.extend(dockerfile.map(|path| format!("--file={}", path.display())));
    flags.extend(build.target.iter().map(|target| format!("--target={target}")));
    flags.extend(build.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")));
    flags.extend(build.flags.iter().cloned());
    engine.build(services, &flags, &build.secrets, &build.context)
}
