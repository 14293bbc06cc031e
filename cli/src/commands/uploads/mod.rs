//! `palisade upload`, and the builds and directories of `palisade up`.

pub(super) mod builder;
mod cluster;
mod directories;
pub(super) mod engine;
pub(super) mod exchange;
pub(super) mod ignored;
mod images;
mod index;
mod inputs;
pub(super) mod keys;
pub(super) mod pack;
pub(super) mod patterns;
mod prepare;
mod send;
mod written_files;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use palisade_client::{BASE, Call, Client, Request, segment};
use palisade_node_config::uploads::IMAGE_PREFIX;
use palisade_uploads::api::{LIST_UPLOADS, ListUploads};
use serde_json::{Value, json};

pub(super) use self::directories::{DirectoryFlags, abridged, deployed_seed, each_volume_mount};
pub(super) use self::directories::{TakenDirectories, how_to_send, set_baselines};
pub(super) use self::images::{
    Build, BuildOn, Checkout, ImageChoices, Pull, foreign_platform, node_architectures,
};
pub(super) use self::prepare::{Mode, counterpart, each_object, prepare};
use self::{
    engine::Engine,
    pack::pack,
    send::{Content, send},
};
use super::{api_token::words, approval::is_held, node::print_change};
use crate::{
    Session, abbreviated,
    output::{self, Failure, Format, Outcome, Table, View, cell, human, number, text},
    session::Read,
};

/// Flags of `upload`.
#[derive(Debug, clap::Args)]
pub struct Upload {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Send an image of the local Docker or Podman to the nodes, and print its name for `task.image`
    Image {
        /// The image's name or id in the local engine
        image: String,
        /// Tenant that may use it
        #[arg(long)]
        tenant: Option<String>,
    },
    /// Send a directory or a file to the nodes, and print its digest for a mount's `seed`
    Files {
        /// The directory or file
        path: PathBuf,
        /// Leave out modification times, so that a new checkout of the same files has the same digest
        #[arg(long)]
        no_times: bool,
        /// Tenant that may use it
        #[arg(long)]
        tenant: Option<String>,
    },
    /// List uploads, and the nodes that keep them
    #[command(visible_alias = "list")]
    Ls {
        /// Only uploads of this tenant
        #[arg(long)]
        tenant: Option<String>,
        #[command(flatten)]
        read: Read,
    },
    /// Delete uploads that no spec names; otherwise they are deleted after a day
    #[command(visible_alias = "remove")]
    Rm {
        /// Digests, as `palisade upload ls` shows them
        #[arg(required = true, value_name = "DIGEST")]
        digests: Vec<String>,
        /// Tenant that owns the uploads
        #[arg(long)]
        tenant: Option<String>,
        /// Also delete an upload that a spec or an earlier version names
        #[arg(long)]
        force: bool,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

impl Upload {
    /// Runs the subcommand.
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        match self.verb {
            Verb::Image { image, tenant } => {
                let last = image.rsplit('/').next().unwrap_or_default();
                let name = name_of(last.split([':', '@']).next().unwrap_or_default());
                let image = Engine::find()?.image(&image, &name)?;
                let reference = format!("{IMAGE_PREFIX}{name}@{}", image.digest);
                send(&client, tenant.as_deref(), &name, Content::Image(image)).await?;
                print(session, "image", &reference)
            }
            Verb::Files { path, no_times, tenant } => {
                let mut archive = pack(&path, !no_times)?;
                let digest = archive.digest.clone();
                let name = name_of(&last_part(&path));
                archive.base = latest_version(&client, tenant.as_deref(), &name).await;
                send(&client, tenant.as_deref(), &name, Content::Files(archive)).await?;
                print(session, "seed", &digest)
            }
            Verb::Ls { tenant, read } => {
                let call = read.get(format!("{BASE}/uploads")).query_some("tenant", tenant);
                let mut all = client.list(call).await?;
                all.sort_by_key(|upload| {
                    ["/tenant", "/name", "/createdAt"].map(|field| cell(upload, field))
                });
                output::print_list::<Uploads>(session.format(), &all)
            }
            Verb::Rm { digests, tenant, force, dry_run } => {
                for digest in session.each(&digests) {
                    let digest = &whole_digest(&client, digest, tenant.as_deref()).await?;
                    let call = Call::delete(format!("{BASE}/uploads/{}", segment(digest)))
                        .query_some("tenant", tenant.as_ref())
                        .query_some("force", force.then_some("true"));
                    let answer = client.call(call.dry_run(dry_run)).await?;
                    if !is_held(session, &answer, false).await? {
                        print_change::<Uploads>(session, &answer.body, digest, "removed", dry_run)?;
                    }
                }
                Ok(())
            }
        }
    }
}

/// The digest of the newest upload of this name. It only saves bytes, so a caller who may not list uploads has none.
async fn latest_version(client: &Client, tenant: Option<&str>, name: &str) -> Option<String> {
    let request = ListUploads { tenant: tenant.map(str::to_owned) };
    let all = client.records(Request::new(LIST_UPLOADS, &request).ok()?).await.ok()?;
    let versions = all.into_iter().filter(|upload| upload.name == name && upload.is_on_a_node());
    versions
        .max_by(|one, other| one.created_at.cmp(&other.created_at))
        .map(|upload| upload.value.digest)
}

/// Accepts a digest as a table shows it, and in the name of an image.
async fn whole_digest(client: &Client, given: &str, tenant: Option<&str>) -> Outcome<String> {
    let given = given.rsplit('@').next().unwrap_or(given);
    if !given.trim_start_matches("sha256:").bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(Failure::usage(format!("{given:?} is not a digest"))
            .hint("give the DIGEST that `palisade upload ls` shows; a name can have several"));
    }
    if !abbreviated::is_part_of_hash(given) {
        return Ok(given.to_owned());
    }
    let request = ListUploads { tenant: tenant.map(str::to_owned) };
    let all = client.records(Request::new(LIST_UPLOADS, &request)?).await?;
    abbreviated::expand("digest", given, all.iter().map(|upload| upload.digest.as_str()))
}

/// Prints the value for a spec's field.
fn print(session: &Session, field: &str, value: &str) -> Outcome {
    let text = match session.format() {
        format @ (Format::Json | Format::Yaml) => {
            output::render_value(format, &json!({ field: value }))?
        }
        _ => format!("{value}\n"),
    };
    output::data(text.as_bytes())
}

fn last_part(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// A name for an upload, which can be part of an image's name.
pub(super) fn name_of(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let name: String =
        words.collect::<Vec<_>>().join("-").to_lowercase().chars().take(128).collect();
    if name.is_empty() { "upload".to_owned() } else { name }
}

/// How uploads are shown.
struct Uploads;

impl View for Uploads {
    const KIND: &'static str = "upload";

    fn name(record: &Value) -> &str {
        text(record, "/digest").unwrap_or("-")
    }

    fn table(uploads: &[Value], wide: bool) -> Table {
        let mut heads = vec!["NAME", "TENANT", "DIGEST", "SIZE", "STATE", "NODES", "CREATED"];
        if wide {
            heads.push("MESSAGE");
        }

        let mut table = Table::new(&heads);
        for upload in uploads {
            let unused = if upload["unused"] == true { ",unused" } else { "" };
            let mut row = vec![
                cell(upload, "/name"),
                cell(upload, "/tenant"),
                cell(upload, "/digest").chars().take(if wide { usize::MAX } else { 19 }).collect(),
                human::bytes(number(upload, "/bytes")),
                cell(upload, "/state") + unused,
                words(upload, "/nodes"),
                cell(upload, "/createdAt"),
            ];
            if wide {
                row.push(cell(upload, "/message"));
            }
            table.row(row);
        }
        table
    }
}
