//! Stand-ins for the public images of the example, made from this machine's Debian packages.

use std::{ffi::OsStr, fs, path::Path};

use anyhow::{Context, Result};
use futures::future::try_join_all;

use crate::{database::engine::Engine, rig::tool};

const PYTHON: &str = "python:3-slim";
pub(crate) const POSTGRES: &str = "postgres:17";
/// In memory, and visible only inside the rig's namespaces.
const STAGE: &str = "/run/image";
/// A table of the database in `./data`.
pub(super) const OLD_TABLE: &str = "from_the_laptop";

/// Only the laptop gets the base of the application, so the nodes can get that only from `up`.
pub(crate) async fn install(laptop: &Engine, nodes: &[&Engine]) -> Result<()> {
    create(laptop, nodes, &[], &[POSTGRES]).await
}

/// Gives all engines both images. That of Python also has these programs.
pub(crate) async fn install_everywhere(engines: &[&Engine], programs: &[&Path]) -> Result<()> {
    let (first, others) = engines.split_first().context("there is no engine")?;
    create(first, others, programs, &[POSTGRES, PYTHON]).await
}

/// Creates the images in the first engine, and copies the `shared` ones to the others.
async fn create(
    first: &Engine,
    others: &[&Engine],
    programs: &[&Path],
    shared: &[&str],
) -> Result<()> {
    let mut args: Vec<&dyn AsRef<OsStr>> =
        vec![&"-c", &include_str!("images.sh"), &"images.sh", &STAGE];
    args.extend(programs.iter().map(|program| program as &dyn AsRef<OsStr>));
    tool::run("bash", &args).await?;

    let [python, postgres, saved] =
        ["python", "postgres", "saved"].map(|name| format!("{STAGE}/{name}.tar"));
    first.docker(&["import", "--change=ENV PATH=/usr/bin:/bin", &python, PYTHON]).await?;
    let import = [
        "import",
        "--change=ENV PATH=/usr/lib/postgresql/current/bin:/bin PGDATA=/var/lib/postgresql/data",
        r#"--change=ENTRYPOINT ["/entrypoint"]"#,
        r#"--change=CMD ["postgres"]"#,
        "--change=EXPOSE 5432",
        "--change=VOLUME /var/lib/postgresql/data",
        &postgres,
        POSTGRES,
    ];
    first.docker(&import).await?;
    first.docker(&[&["save", "--output", &saved], shared].concat()).await?;
    let load = ["load", "--input", &saved];
    try_join_all(others.iter().map(|engine| engine.docker(&load))).await?;
    fs::remove_dir_all(STAGE).with_context(|| format!("cannot remove {STAGE}"))
}

/// Leaves a database in a directory, as running the example with Docker Compose would.
pub(super) async fn create_database(laptop: &Engine, directory: &Path) -> Result<()> {
    let mount = format!("--volume={}:/var/lib/postgresql/data", directory.display());
    let script = format!("echo 'CREATE TABLE {OLD_TABLE} ()' | postgres --single postgres");
    let run = ["run", "--rm", "--network=none", "--env=POSTGRES_PASSWORD=example", &mount];
    laptop.docker(&[&run[..], &[POSTGRES, "sh", "-c", &script]].concat()).await.map(drop)
}
