//! Finds the repositories of a store without the cluster's records. restic cannot list them, so this reads the store's
//! directory or bucket.

use palisade_node_config::volumes::{Backup, Report, Repository};

use super::{backup::Store, objects::Objects};
use crate::driver::Problem;

/// So many fit in the result of a command.
const PAGE_MAX: usize = 20;
const ERROR_CHARS_MAX: usize = 300;

impl Store<'_> {
    /// The directories that could be a tenant's or a volume's. `below` is empty, or ends with a slash.
    async fn list(&self, below: &str) -> Result<Vec<String>, Problem> {
        let objects = Objects::open(&self.access)?;
        let listed = objects.list(below).await;
        let mut names = listed.map_err(|error| objects.problem("list", &error))?.directories;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        names.retain(|name| !name.starts_with('.') && name.bytes().all(is_allowed));
        Ok(names)
    }

    /// The repositories whose paths sort after `after`.
    async fn paths(&self, after: &str) -> Result<Vec<String>, Problem> {
        let mut paths = Vec::new();
        // `~` sorts after every name.
        for tenant in self.list("").await?.into_iter().filter(|one| *format!("{one}/~") > *after) {
            let names = self.list(&format!("{tenant}/")).await?;
            paths.extend(names.iter().map(|name| format!("{tenant}/{name}")));
        }
        paths.retain(|path| **path > *after);
        paths.sort();
        Ok(paths)
    }

    async fn backups_at(&self, path: &str) -> Result<Vec<Backup>, Problem> {
        let (mut store, (directory, name)) =
            (self.clone(), path.split_once('/').unwrap_or_default());
        directory.clone_into(&mut store.access.directory);
        store.backups(name).await
    }

    pub(super) async fn survey(&self, after: &str) -> Result<Report, Problem> {
        let mut report = Report::default();
        for path in self.paths(after).await?.into_iter().take(PAGE_MAX) {
            let mut one = Repository::default();
            match self.backups_at(&path).await {
                Ok(all) => {
                    (one.count, one.chosen) = (all.len(), Backup::choose(&all, None).cloned())
                }
                Err(problem) => one.error = problem.message.chars().take(ERROR_CHARS_MAX).collect(),
            }
            one.path = path;
            report.repositories.push(one);
        }
        Ok(report)
    }

    pub(super) async fn try_password(&self) -> Result<(), Problem> {
        let mut ended = self.access.known.first().map_or(Ok(()), |name| {
            let why = format!(
                "{} lacks the backups of {name}; check the store's mount and URL",
                self.access.url
            );
            Err(Problem::new("STORE_FAILED", why))
        });
        let mut closed = Vec::new();
        for path in self.paths("").await? {
            match self.backups_at(&path).await {
                Ok(all) if all.is_empty() => {}
                Ok(_) => ended = Ok(()),
                Err(problem) if problem.code == "WRONG_PASSWORD" => closed.push(path),
                Err(problem) => return Err(problem),
            }
            if closed.len() == PAGE_MAX {
                break;
            }
        }
        if closed.is_empty() {
            return ended;
        }
        let why = format!("the new password does not open {}", closed.join(", "));
        Err(Problem::new("WRONG_PASSWORD", why))
    }
}
