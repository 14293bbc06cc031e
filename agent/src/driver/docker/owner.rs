//! Finds out which user a container runs as, and gives that user its volumes and files.

use bollard::query_parameters::DownloadFromContainerOptions;
use futures::StreamExt;
use palisade_proto::agent::InstanceSpec;

use super::{api, connection::Connection, subpaths::Subpaths};
use crate::{
    driver::{Problem, content, prepare::io_problem},
    system::blocking,
};

/// How much of an image's `/etc/passwd` is read.
const PASSWD_BYTES_MAX: usize = 1 << 20;
const TAR_HEADER_BYTES: usize = 512;

impl Connection {
    /// Call this between creating and starting a container. `user` is `USER[:GROUP]`, or empty for root.
    pub(super) async fn give_content(
        &self,
        container: &str,
        user: &str,
        spec: &InstanceSpec,
        subpaths: Subpaths,
    ) -> Result<(), Problem> {
        if spec.mounts.is_empty() {
            return Ok(());
        }
        let (name, group) = user.split_once(':').unwrap_or((user, ""));
        let (uid, gid) = match name.parse() {
            Ok(uid) => (uid, 0),
            Err(_) if name.is_empty() || name == "root" => (0, 0),
            Err(_) => find(&self.passwd(container).await?, name).ok_or_else(|| {
                Problem::new(
                    "USER_UNKNOWN",
                    format!("the image's /etc/passwd has no user `{name}`"),
                )
            })?,
        };
        let (spec, owner) = (spec.clone(), (uid, group.parse().unwrap_or(gid)));
        let given = blocking(move || {
            content::give_seeds(&spec)?;
            content::set_owner(&content::mounts_to_own(&spec), owner)?;
            content::set_named_owners(&spec)?;
            let given = subpaths.give_empty(owner);
            given.map_err(|error| {
                io_problem("cannot give a directory to the instance's user", &error)
            })
        })
        .await;
        given.map_err(|error| io_problem("cannot prepare the instance", &error))?
    }

    /// The start of the container's `/etc/passwd`; empty if it has none.
    async fn passwd(&self, container: &str) -> Result<String, Problem> {
        let options = DownloadFromContainerOptions { path: "/etc/passwd".to_owned() };
        let mut chunks =
            std::pin::pin!(self.docker.download_from_container(container, Some(options)));
        let mut archive = Vec::new();
        while archive.len() < PASSWD_BYTES_MAX {
            match chunks.next().await {
                Some(Ok(chunk)) => archive.extend_from_slice(&chunk),
                Some(Err(error)) if api::status(&error) != Some(404) => {
                    return Err(api::problem("cannot read the image's users", &error));
                }
                _ => break,
            }
        }
        Ok(String::from_utf8_lossy(archive.get(TAR_HEADER_BYTES..).unwrap_or_default())
            .into_owned())
    }
}

/// A user's ids. Any further tar headers and the padding end in zero bytes, which are treated as line ends.
fn find(passwd: &str, name: &str) -> Option<(u32, u32)> {
    passwd.split(['\n', '\0']).find_map(|line| {
        let mut ids = line.strip_prefix(name)?.strip_prefix(':')?.split(':').skip(1);
        Some((ids.next()?.parse().ok()?, ids.next()?.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_user_is_found_by_its_whole_name() {
        let passwd = "header\0\0www-data:x:33:34::/:/bin/sh\nwww:x:5:6::/:/bin/sh\0\0";
        assert_eq!(super::find(passwd, "www-data"), Some((33, 34)));
        assert_eq!(super::find(passwd, "www"), Some((5, 6)));
        assert_eq!(super::find(passwd, "data"), None);
    }
}
