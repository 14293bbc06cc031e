//! Builds an app's images and packs its directories, sends them, and puts their digests into its document.

use std::{borrow::Cow, path::Path};

use palisade_client::{BASE, Call, Client, segment};
use palisade_compose::{App, Seed, checkout::Side};
use serde_json::Value;

use super::{
    cluster::Cluster,
    directories::{Directories, DirectoryFlags, each_volume_mount},
    images::{BuildOn, Checkout, ImageChoices, Images, node_architectures},
    index::CopySource,
    last_part, name_of,
    send::{Content, get, is_stored, send},
    written_files::Files,
};
use crate::output::Outcome;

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
    for pointer in pointers {
        if let Some(value) = document.pointer_mut(pointer) {
            set(value);
        }
    }
}

/// See the module documentation. All local builds come before the first upload, so a build that fails sends nothing.
pub(in crate::commands) async fn prepare(
    client: &Client,
    tenant: Option<&str>,
    app: &mut App,
    mode: Mode,
    flags: DirectoryFlags,
    choices: &ImageChoices,
    mut checkout: Option<Checkout<'_>>,
) -> Outcome {
    let is_needed = |pointers: &[String]| {
        pointers.iter().any(|pointer| choices.includes(&app.document, pointer))
    };
    app.builds.retain(|build| is_needed(&build.pointers));
    app.seeds.retain(|seed| is_needed(&seed.pointers));
    for seed in app.seeds.iter_mut().filter(|seed| seed.volume.is_some()) {
        seed.pointers.retain(|pointer| choices.includes(&app.document, pointer));
    }

    let is_setting = |seed: &Seed| {
        checkout.as_ref().is_some_and(|one| one.history.is_setting(seed.path.as_ref()))
    };
    let has_settings = app.seeds.iter().any(is_setting);
    let mut has_volumes = !Files::of(&app.document).is_empty();
    each_volume_mount(&mut app.document, |_, _, _| has_volumes = true);
    let mut deployed = Value::Null;
    if has_volumes || has_settings || !app.builds.is_empty() {
        deployed = deployed_document(client, tenant, &app.name).await?;
    }
    let directories = Directories { client, tenant, mode, flags };
    let mut uploads = directories.prepare(app, &mut deployed, checkout.as_mut()).await?;
    if let Some(checkout) = &mut checkout {
        keep_deployed_settings(app, &deployed, checkout)?;
    }

    let mut architectures = Vec::new();
    if mode != Mode::Skip && !app.builds.is_empty() {
        architectures = node_architectures(client, tenant).await?;
    }
    let mut cluster = None;
    if choices.build_on == Some(BuildOn::Cluster) {
        let architecture = architectures.first().cloned();
        cluster =
            Some(Cluster { client, tenant, app: app.name.clone(), choices, mode, architecture });
    }
    let images = Images::new(choices, mode, architectures, cluster);
    uploads.extend(images.prepare(app, &deployed, checkout).await?);

    uploads.extend(prepare_copies(client, tenant, app, mode, &deployed).await?);

    directories.check_files(app, &deployed).await?;

    if mode == Mode::Send {
        for (name, content) in uploads {
            send(client, tenant, &name, content).await?;
        }
    }
    Ok(())
}

/// Null if the app has none.
async fn deployed_document(client: &Client, tenant: Option<&str>, app: &str) -> Outcome<Value> {
    let call = Call::get(format!("{BASE}/apps/{}/document", segment(app)));
    Ok(get(client, call.query_some("tenant", tenant)).await?.unwrap_or_default())
}

/// Compares the settings that are uploaded as single files. One that stays gets its deployed seed, and is not packed.
fn keep_deployed_settings(app: &mut App, deployed: &Value, checkout: &mut Checkout<'_>) -> Outcome {
    let mut kept = Vec::new();
    for seed in app.seeds.iter().filter(|seed| seed.volume.is_none()) {
        let path = Path::new(&seed.path);
        if !checkout.history.is_setting(path) {
            continue;
        }
        let name = checkout.name_of(path);
        let (group, local) = (format!("upload {name}"), CopySource::new(path).pack()?.digest);
        checkout.history.note_group(&group, [(name.as_str(), local.as_str())]);

        let earlier = |at: &String| counterpart(&app.document, at, deployed)?["seed"].as_str();
        let Some(digest) = seed.pointers.iter().find_map(earlier) else { continue };
        let verdict = checkout.history.memory.compare(
            &group,
            &name,
            Some(digest.as_bytes()),
            Some(local.as_bytes()),
        );
        if checkout.history.choose(&name, verdict)? == Side::Deployed {
            kept.push((seed.pointers.clone(), digest));
        }
    }

    for (pointers, digest) in kept {
        set_all(&mut app.document, &pointers, |mount| mount["seed"] = digest.into());
        app.seeds.retain(|seed| seed.pointers != pointers);
    }
    Ok(())
}

/// Puts the seeds of the read-only copies into the document, and returns what to upload. `deployed` is null if it has
/// not been read.
async fn prepare_copies(
    client: &Client,
    tenant: Option<&str>,
    app: &mut App,
    mode: Mode,
    deployed: &Value,
) -> Outcome<Vec<(String, Content)>> {
    let mut deployed = Cow::Borrowed(deployed);
    let mut uploads = Vec::new();
    for seed in app.seeds.iter().filter(|seed| seed.volume.is_none()) {
        let path = Path::new(&seed.path);
        let name = name_of(&format!("{}-{}", app.name, last_part(path)));
        let source = CopySource::new(path);
        let digest = match source.known_digest() {
            Some(known)
                if mode != Mode::Send || is_stored(client, tenant, &name, &known).await? =>
            {
                known
            }
            _ => {
                let mut archive = source.pack()?;
                if mode == Mode::Send && deployed.is_null() {
                    deployed = Cow::Owned(deployed_document(client, tenant, &app.name).await?);
                }
                let earlier =
                    |at: &String| counterpart(&app.document, at, &deployed)?["seed"].as_str();
                archive.base = seed.pointers.iter().find_map(earlier).map(str::to_owned);
                let digest = archive.digest.clone();
                uploads.push((name, Content::Files(archive)));
                digest
            }
        };
        set_all(&mut app.document, &seed.pointers, |mount| mount["seed"] = digest.clone().into());
    }
    Ok(uploads)
}

fn member_name(member: &Value) -> Option<&str> {
    member.get("spec").unwrap_or(member)["name"].as_str()
}

/// The name of the member that a pointer such as `/workloads/1/task` leads into.
pub(super) fn member_at<'a>(document: &'a Value, pointer: &str) -> Option<&'a str> {
    let (end, _) = pointer.match_indices('/').nth(2)?;
    member_name(document.pointer(&pointer[..end])?)
}

/// The same field of the same member in another document, whose members may be in another order.
pub(in crate::commands) fn counterpart<'a>(
    document: &Value,
    pointer: &str,
    other: &'a Value,
) -> Option<&'a Value> {
    let name = member_at(document, pointer)?;
    let members = other[pointer.split('/').nth(1)?].as_array()?;
    let (start, _) = pointer.match_indices('/').nth(2)?;
    members.iter().find(|member| member_name(member) == Some(name))?.pointer(&pointer[start..])
}
