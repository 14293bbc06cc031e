//! An S3 server for a cluster's backups.

use std::{fs, path::Path};

use anyhow::{Context, Result};

use crate::{
    enclosure,
    rig::{Member, Shell, spaces, words},
};

pub(crate) const PORT: u16 = 9000;

/// Starts it, with its files in the cluster's directory.
pub(crate) fn start(dir: &Path) -> Result<Member> {
    let rclone = enclosure::tool("rclone")
        .context("the store needs rclone 1.65 or later; run this with `.ci/conda rclone,restic`")?;
    let (files, address) = (dir.join("store"), format!("--addr={}:{PORT}", spaces::HUB));
    fs::create_dir_all(files.join("backups"))?;

    let args =
        words(&[&"serve", &"s3", &"--config=", &"--auth-key=chaos,example", &address, &files]);
    let store = Member::new("the store".to_owned(), &rclone, args, dir.join("logs/store.log"));
    store.start()?;
    Ok(store)
}

/// Makes the cluster keep its backups there.
pub(crate) async fn use_for_backups(shell: &Shell) -> Result<()> {
    // The schedule must not start a backup during the run.
    let line = format!(
        "AWS_ACCESS_KEY_ID=chaos AWS_SECRET_ACCESS_KEY=example \
         palisade cluster backups set s3:http://{}:{PORT}/backups/chaos --schedule @yearly",
        spaces::HUB
    );
    shell.run(&line).await.map(drop)
}
