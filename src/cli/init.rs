//! `palisade init`.

use std::path::PathBuf;

use palisade_cli::{
    Global,
    context_setting::forget_route,
    output::{self, Exit, Failure, Format, Outcome},
};
use palisade_client::context_file::Contexts;
use serde_json::json;

use crate::replica::init::{HEARTBEAT_MS, InitOptions, NODE_LOST_MS, NewReplica, init};

/// Flags of `init`.
#[derive(Debug, clap::Args)]
pub(crate) struct Init {
    /// Directory in which to create the replicas' directories; must be empty
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Replica address; specify one, three or five
    #[arg(long = "replica", required = true, value_name = "ID=HOST:PEERPORT,APIPORT", value_parser = NewReplica::parse)]
    replicas: Vec<NewReplica>,
    /// Name of the context to create
    #[arg(long = "as", value_name = "NAME", default_value = "default")]
    name: String,
    /// Overwrite the context if it exists
    #[arg(long)]
    replace_context: bool,
    /// Do not turn on the cluster network, which encrypts the traffic between containers on different nodes
    #[arg(long)]
    no_network: bool,
}

impl Init {
    pub(super) fn run(self, global: &Global) -> Outcome {
        let path = global.overrides().path()?;
        // Open the context file first: it is the only place where the admin token is stored.
        let (mut contexts, _lock) = Contexts::hold(&path)?;
        if contexts.get(&self.name).is_some() && !self.replace_context {
            return Err(Failure::new(
                Exit::Conflict,
                format!("context {:?} already exists in {}", self.name, path.display()),
            )
            .hint("choose another name with --as NAME, or pass --replace-context"));
        }
        let options = InitOptions {
            dir: self.dir,
            replicas: self.replicas,
            context: self.name.clone(),
            has_network: !self.no_network,
            heartbeat_ms: HEARTBEAT_MS,
            node_lost_ms: NODE_LOST_MS,
        };
        let made = init(&options)?;
        let other = contexts.put_new(made.context);
        if let Err(error) = contexts.save(&path) {
            // The replicas are unusable without the token. Best effort: the next attempt reports any leftovers.
            for dir in &made.replicas {
                let _ = std::fs::remove_dir_all(dir);
            }
            return Err(error.into());
        }
        forget_route(&path, &self.name)?;
        let dirs: Vec<String> = made.replicas.iter().map(|dir| dir.display().to_string()).collect();
        if matches!(global.output, Format::Json | Format::Yaml) {
            let value = json!({
                "cluster": made.cluster, "lineage": made.lineage, "pin": made.pin,
                "context": self.name, "replicas": dirs,
            });
            return output::data(output::render_value(global.output, &value)?.as_bytes());
        }
        output::say(format!("cluster {} with pin {}", made.cluster, made.pin));
        output::say(format!(
            "the first admin's credentials are in context {:?} in {}",
            self.name,
            path.display()
        ));
        other.into_iter().for_each(output::say);
        output::say(
            "you need pki/backup.key (the same on each replica) to restore this cluster's backups: keep a safe \
             copy, separate from the backups",
        );
        output::say(
            "copy each directory to its machine, preserving file modes; there, start the palisade service or run:",
        );
        let lines: String =
            dirs.iter().map(|dir| format!("palisade serve --dir {dir}\n")).collect();
        output::data(lines.as_bytes())
    }
}
