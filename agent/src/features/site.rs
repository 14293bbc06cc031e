//! Runs the site role, if the configuration enables it.

use std::io;

use futures::{TryFutureExt, future::join};
use palisade_site_server::Site;
use palisade_state::json::from_value;
use serde_json::json;

use super::{Agent, Hooks};
use crate::{
    commands::Executors,
    config::Config,
    driver::Problem,
    error::RunError,
    port::Rt,
    sections::{Feed, Sections},
    system::durable,
};

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let setup = start(agent.rt.clone(), agent.config.clone(), agent.engine.sections());
    agent.setups.push(Box::pin(setup.map_err(RunError::Site)));
    None
}

/// Starts the site's server and adds its commands.
async fn start(rt: Rt, config: Config, mut sections: Feed) -> io::Result<Executors> {
    let mut executors = Executors::default();
    let Some(address) = config.site else { return Ok(executors) };
    let site = Site::open(&config.data_dir.join("site"), address.into(), &key(&config)?).await?;
    for kind in palisade_site::KINDS {
        executors.add_fn(
            kind.name,
            (site.clone(), kind.name),
            |(site, kind), payload| async move {
                site.run(kind, payload)
                    .await
                    .map_err(|error| Problem::new(error.code, error.message))
            },
        );
    }
    follow(&site, &*sections.next().await);
    tracing::info!(%address, "serving network boot");
    let serve = site.clone().serve();
    let changes = async move {
        loop {
            follow(&site, &*sections.next().await);
        }
    };
    rt.spawn("site", Box::pin(async move { ((), ()) = join(serve, changes).await }));
    Ok(executors)
}

fn follow(site: &Site, sections: &Sections) {
    match from_value(&json!(sections.site)) {
        Ok(section) => site.follow(section),
        Err(error) => tracing::error!(%error, "cannot read the site section of the node spec"),
    }
}

/// The key from which the site derives its secrets. It is created at the first start.
fn key(config: &Config) -> io::Result<Vec<u8>> {
    let path = config.data_dir.join("site.key");
    match durable::read(&path)? {
        Some(key) if key.len() == 32 => Ok(key),
        Some(_) => Err(io::Error::other(format!("{} is corrupt; delete it", path.display()))),
        None => {
            let key: [u8; 32] = rand::random();
            durable::write(&path, &key, 0o600).map(|()| key.to_vec())
        }
    }
}
