//! Proves a store by using it: looks for the backups that the cluster knows, and writes, reads and deletes a small file.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
};

use futures::future::try_join_all;
use palisade_node_config::volumes::{Report, StoreAccess};

use super::objects::Objects;
use crate::{
    driver::Problem,
    system::{if_found, now_ms},
};

const PROBE: &str = "Palisade wrote this file to check the store. You can delete it.\n";

/// See [`palisade_node_config::volumes::Work::CheckStore`].
pub(super) async fn run(
    access: &StoreAccess,
    work_id: &str,
    expected: &BTreeMap<String, Option<String>>,
) -> Result<Report, Problem> {
    let objects = Objects::open(access)?;
    let mut report = Report {
        lacking: lacking(&objects, expected)
            .await
            .map_err(|error| objects.problem("list", &error))?,
        ..Default::default()
    };

    // An append-only store does not let a second attempt overwrite the file.
    let name = format!(".palisade-check-{work_id}-{}", now_ms());
    let used = write_and_read(&objects, &name).await;
    let deleted = objects.delete(&name).await;
    used?;

    match deleted {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::PermissionDenied => report.is_unpruned = true,
        Err(error) => return Err(objects.problem("delete from", &error)),
    }
    Ok(report)
}

async fn lacking(
    objects: &Objects,
    expected: &BTreeMap<String, Option<String>>,
) -> io::Result<Vec<String>> {
    // A store that is missing is an error, unlike a repository.
    objects.list("").await?;

    let mut searches = Vec::new();
    for (repository, id) in expected {
        searches.push(has_snapshot(objects, repository, id.as_deref().unwrap_or_default()));
    }
    let found = try_join_all(searches).await?;

    let mut lacking = Vec::new();
    for (repository, is_found) in expected.keys().zip(found) {
        if !is_found {
            lacking.push(repository.clone());
        }
    }
    Ok(lacking)
}

/// restic names a snapshot's file by its id. A listing is much faster than opening each repository.
async fn has_snapshot(objects: &Objects, repository: &str, id_prefix: &str) -> io::Result<bool> {
    let listing = if_found(objects.list(&format!("{repository}/snapshots/")).await)?;
    Ok(listing.unwrap_or_default().files.iter().any(|name| name.starts_with(id_prefix)))
}

async fn write_and_read(objects: &Objects, name: &str) -> Result<(), Problem> {
    objects.write(name, PROBE).await.map_err(|error| objects.problem("write to", &error))?;
    let text = objects.read(name).await.map_err(|error| objects.problem("read from", &error))?;
    if text != PROBE {
        let error = io::Error::other("a file differs from what was written");
        return Err(objects.problem("read from", &error));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{
        super::objects::tests::{LISTED, bucket},
        *,
    };

    #[tokio::test]
    async fn a_check_names_missing_and_outdated_repositories_and_leaves_no_file() {
        let store = tempfile::tempdir().unwrap();
        for repository in ["lab/any", "lab/current", "lab/outdated"] {
            let snapshots = store.path().join(repository).join("snapshots");
            fs::create_dir_all(&snapshots).unwrap();
            fs::write(snapshots.join("4f1c9a2e77"), "").unwrap();
        }
        let access = StoreAccess { url: store.path().display().to_string(), ..Default::default() };
        let expected = BTreeMap::from([
            ("lab/any".to_owned(), None),
            ("lab/current".to_owned(), Some("4f1c9a2e".to_owned())),
            ("lab/missing".to_owned(), None),
            ("lab/outdated".to_owned(), Some("00000002".to_owned())),
        ]);

        let report = run(&access, "work", &expected).await.unwrap();
        assert_eq!(report.lacking, ["lab/missing", "lab/outdated"]);
        assert!(!report.is_unpruned);
        assert_eq!(fs::read_dir(store.path()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn a_bucket_must_accept_a_file_and_return_it() {
        for (responses, wanted) in [
            (vec![(200, LISTED), (403, ""), (403, "")], "cannot write to"),
            (vec![(200, LISTED), (200, ""), (403, ""), (204, "")], "cannot read from"),
            (vec![(200, LISTED), (200, ""), (200, "other"), (204, "")], "differs"),
        ] {
            let (access, _server) = bucket(responses);
            let message = run(&access, "work", &BTreeMap::new()).await.unwrap_err().message;
            assert!(message.contains(wanted) && !message.contains("X-Amz"), "{message}");
        }
    }

    #[tokio::test]
    async fn an_append_only_bucket_passes() {
        let (access, server) = bucket(vec![(200, LISTED), (200, ""), (200, PROBE), (403, "")]);
        assert!(run(&access, "work", &BTreeMap::new()).await.unwrap().is_unpruned);

        let requests = server.join().unwrap();
        assert!(requests[1].contains("content-md5: RjlEpOj8uarl045QqsCLMA=="), "{requests:?}");
        for (request, method) in requests[1..].iter().zip(["PUT", "GET", "DELETE"]) {
            let start = format!("{method} /bucket/a%20b/.palisade-check-work-");
            assert!(request.starts_with(&start), "{request}");
        }
    }
}
