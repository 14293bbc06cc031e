//! Keeps the files with which the node's sshd accepts the cluster's SSH certificates.
//!
//! # Invariants
//! - `SSH-3` The files exist only while the agent's own configuration allows SSH.
//! - `SSH-4` A node that has learned of its removal trusts none of the cluster's keys. No other key is touched.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use futures::future::select;
use serde_json::Value;
use tokio::sync::watch;

use super::{Agent, Hooks};
use crate::{
    config::Config,
    driver::passable,
    port::Rt,
    sections::{Feed, Sections},
    system::{blocking, durable},
};

/// For sshd's `TrustedUserCAKeys`.
const KEYS: &str = "ca.pub";
/// For sshd's `AuthorizedPrincipalsFile`. It holds the node's id, so that certificates for other nodes are refused.
const PRINCIPALS: &str = "principals";
const RETRY: Duration = Duration::from_secs(10);

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let trust = Trust { feed: agent.engine.sections(), is_member: agent.is_member.subscribe() };
    start(&agent.rt, &agent.config, &agent.identity.node_id, trust);
    None
}

/// What decides the keys that the node trusts.
struct Trust {
    feed: Feed,
    is_member: watch::Receiver<bool>,
}

impl Trust {
    /// `SSH-4`: the saved spec of a removed node still lists the keys.
    fn keys(&mut self) -> String {
        let is_member = *self.is_member.borrow_and_update();
        if is_member { keys(&self.feed.current()) } else { String::new() }
    }

    async fn changed(&mut self) {
        let membership = async {
            // The session has ended for good, so this no longer changes.
            if self.is_member.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        select(pin!(self.feed.next()), pin!(membership)).await;
    }
}

/// Follows the `access` section in the background, or removes the files if SSH is not allowed.
fn start(rt: &Rt, config: &Config, node: &str, trust: Trust) {
    let dir = config.data_dir.join("ssh");
    if config.allow_ssh {
        rt.spawn("ssh", Box::pin(follow(rt.clone(), dir, node.to_owned(), trust)));
    } else if let Err(error) = remove(&dir) {
        tracing::error!(dir = %dir.display(), %error, "cannot remove the SSH CA keys; sshd may still trust them");
    }
}

async fn follow(rt: Rt, dir: PathBuf, node: String, mut trust: Trust) {
    let mut written = None;
    loop {
        let keys = trust.keys();
        if written.as_ref() == Some(&keys) {
            trust.changed().await;
            continue;
        }
        let (to, node, text) = (dir.clone(), node.clone(), keys.clone());
        match blocking(move || write(&to, &node, &text)).await.flatten() {
            Ok(()) => {
                tracing::info!(dir = %dir.display(), count = keys.lines().count(), "wrote the SSH CA keys");
                written = Some(keys);
            }
            Err(error) => {
                tracing::error!(dir = %dir.display(), %error, "cannot write the SSH CA keys; retrying");
                written = None;
                select(pin!(trust.changed()), rt.sleep(RETRY)).await;
            }
        }
    }
}

/// The CA keys, one on each line.
fn keys(sections: &Sections) -> String {
    let listed = sections.access.get("sshCaPublicKeys").and_then(Value::as_array);
    let mut text = String::new();
    for key in listed.into_iter().flatten() {
        match key.as_str().map(str::trim).filter(|key| !key.contains(char::is_control)) {
            Some(key) => text.extend([key, "\n"]),
            None => tracing::warn!(%key, "ignoring an SSH CA key that is not one line of text"),
        }
    }
    text
}

fn write(dir: &Path, node: &str, keys: &str) -> io::Result<()> {
    // sshd reads the principals as the user who logs in, so the modes must not depend on the umask.
    passable(dir)?;
    for (name, text) in [(PRINCIPALS, format!("{node}\n").as_str()), (KEYS, keys)] {
        let path = dir.join(name);
        durable::write(&path, text.as_bytes(), 0o644)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644))?;
    }
    Ok(())
}

fn remove(dir: &Path) -> io::Result<()> {
    [KEYS, PRINCIPALS].iter().try_for_each(|name| durable::remove(&dir.join(name)))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::system::TokioRuntime;

    #[test]
    fn each_key_is_one_line() {
        let feed = Feed::default();
        assert_eq!(keys(&feed.current()), "");
        feed.set(br#"{"access": {"sshCaPublicKeys": ["a 1\r\n", 7, "b 2\nc 3", "d 4"]}}"#);
        assert_eq!(keys(&feed.current()), "a 1\nd 4\n");
    }

    #[test]
    fn only_a_member_trusts_the_keys_of_its_spec() {
        let (session, is_member) = watch::channel(false);
        let mut trust = Trust { feed: Feed::default(), is_member };
        trust.feed.set(br#"{"access": {"sshCaPublicKeys": ["a 1"]}}"#);
        assert!(trust.changed().now_or_never().is_some());
        assert_eq!(trust.keys(), "", "SSH-4");

        session.send_replace(true);
        assert!(trust.changed().now_or_never().is_some());
        assert_eq!(trust.keys(), "a 1\n");

        session.send_replace(false);
        drop(session);
        assert!(trust.changed().now_or_never().is_some());
        assert_eq!(trust.keys(), "", "SSH-4");
        assert!(trust.changed().now_or_never().is_none());
    }

    #[tokio::test]
    async fn an_agent_that_does_not_allow_ssh_removes_the_files() {
        let data = tempfile::tempdir().unwrap();
        let dir = data.path().join("ssh");
        write(&dir, "nd_1", "a 1\n").unwrap();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);
        let trust = Trust { feed: Feed::default(), is_member: watch::channel(true).1 };
        start(&TokioRuntime::shared(), &Config::new(data.path()), "nd_1", trust);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0, "SSH-3");
    }
}
