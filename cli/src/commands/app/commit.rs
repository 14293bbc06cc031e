//! The Git commit that a deploy comes from, and the checkouts that may change its files afterwards.

use std::{env, path::Path, process::Command};

use serde::{Deserialize, Serialize};

const SHOWN_DIGITS: usize = 7;
const SUBJECT_CHARS_MAX: usize = 200;
/// Where CI systems name the branch that they have checked out as a detached head. Those of pull requests come first.
const BRANCH_VARIABLES: [&str; 10] = [
    "GITHUB_HEAD_REF",
    "GITHUB_REF_NAME",
    "CI_MERGE_REQUEST_SOURCE_BRANCH_NAME",
    "CI_COMMIT_SOURCE_BRANCH",
    "CI_COMMIT_BRANCH",
    "BITBUCKET_BRANCH",
    "BUILDKITE_BRANCH",
    "CIRCLE_BRANCH",
    "DRONE_SOURCE_BRANCH",
    "BRANCH_NAME",
];

/// The `commit` of a deploy.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Commit {
    id: String,
    #[serde(default)]
    pub subject: String,
    #[serde(default)]
    dirty: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    branch: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    time: Option<u64>,
}

/// The output of a command that succeeds, without its last newline.
fn git(directory: &Path, args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).current_dir(directory).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    output.status.success().then(|| text.trim_end_matches('\n').to_owned())
}

fn branch_in_ci(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    // GitHub names a tag in the same variable.
    if variable("GITHUB_REF_TYPE").is_some_and(|kind| kind == "tag") {
        return None;
    }
    BRANCH_VARIABLES.into_iter().filter_map(variable).find(|name| !name.is_empty())
}

fn is_default_branch(directory: &Path, branch: &str) -> bool {
    match git(directory, &["symbolic-ref", "--quiet", "refs/remotes/origin/HEAD"]) {
        Some(default) => default == format!("refs/remotes/origin/{branch}"),
        None => ["main", "master"].contains(&branch),
    }
}

/// Why a checkout may change the files of an app only by a deploy. `is_deployer` says that it has deployed the app last.
pub(super) fn objection(
    directory: &Path,
    deployed: Option<&Commit>,
    is_deployer: bool,
) -> Option<String> {
    match deployed.zip(Commit::of(directory)) {
        Some((deployed, own)) => own.objection_to_replacing(deployed, directory),
        None if is_deployer => None,
        None => Some("the app was deployed from another checkout".to_owned()),
    }
}

/// The `ancestry` of a deploy, by which the cluster tells whether its checkout is behind.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Ancestry {
    includes: Option<String>,
    shared_time: Option<u64>,
}

pub(super) fn ancestry(directory: &Path, deployed: Option<&Commit>) -> Ancestry {
    let git = |args: &[&str]| git(directory, args);
    let is_included = |id: &&String| git(&["merge-base", "--is-ancestor", id, "HEAD"]).is_some();
    let with_upstream = || {
        let own_branch =
            || Some(format!("origin/{}", git(&["symbolic-ref", "--quiet", "--short", "HEAD"])?));
        git(&["merge-base", "HEAD", "@{upstream}"])
            .or_else(|| git(&["merge-base", "HEAD", &own_branch()?]))
    };
    let shared = if super::checkout::is_ci() { Some("HEAD".to_owned()) } else { with_upstream() };
    let time_of =
        |commit: String| git(&["log", "-1", "--no-show-signature", "--format=%ct", &commit]);
    Ancestry {
        includes: deployed.map(|commit| &commit.id).filter(is_included).cloned(),
        shared_time: shared.and_then(time_of).and_then(|time| time.parse().ok()),
    }
}

impl Commit {
    /// The one that is checked out. `None` without Git, and outside a repository.
    pub fn of(directory: &Path) -> Option<Self> {
        let git = |args: &[&str]| git(directory, args);
        let head = git(&["log", "-1", "--no-show-signature", "--format=%H %ct %s"])?;
        let changes =
            git(&["--no-optional-locks", "status", "--porcelain", "--untracked-files=no"])?;
        let branch = match git(&["symbolic-ref", "--quiet", "HEAD"]) {
            Some(reference) => Some(reference.trim_start_matches("refs/heads/").to_owned()),
            None => branch_in_ci(|name| env::var(name).ok()),
        };

        let (id, rest) = head.split_once(' ')?;
        let (time, subject) = rest.split_once(' ')?;
        let subject = subject.chars().filter(|letter| !letter.is_control());
        Some(Self {
            id: id.to_owned(),
            subject: subject.take(SUBJECT_CHARS_MAX).collect(),
            dirty: !changes.is_empty(),
            branch,
            time: time.parse().ok(),
        })
    }

    /// Its branch and its short hash, with `-dirty` if files had changed since.
    pub fn label(&self) -> String {
        let branch = self.branch.as_ref().map(|name| format!("{name}@")).unwrap_or_default();
        let short = self.id.get(..SHOWN_DIGITS).unwrap_or(&self.id);
        format!("{branch}{short}{}", if self.dirty { "-dirty" } else { "" })
    }

    fn objection_to_replacing(&self, deployed: &Self, directory: &Path) -> Option<String> {
        let is_same_branch = match (&self.branch, &deployed.branch) {
            (Some(own), Some(theirs)) => own == theirs,
            // A tag, or a deploy of an earlier release.
            (Some(own), None) => is_default_branch(directory, own),
            (None, _) => self.id == deployed.id,
        };
        let relation = if !is_same_branch {
            "is not on its branch"
        } else if !self.includes(deployed, directory) {
            "lacks that commit"
        } else {
            return None;
        };
        Some(format!("the app runs {}, and {} {relation}", deployed.label(), self.label()))
    }

    fn includes(&self, other: &Self, directory: &Path) -> bool {
        // The clones of CI have no earlier commits.
        let is_shallow =
            || git(directory, &["rev-parse", "--is-shallow-repository"]).as_deref() == Some("true");
        git(directory, &["merge-base", "--is-ancestor", &other.id, &self.id]).is_some()
            || (self.time > other.time && is_shallow())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(directory: &Path, line: &str) {
        let user = "-c user.name=a -c user.email=a@example.test -c commit.gpgsign=false";
        let args = Vec::from_iter(user.split(' ').chain(line.split(' ')));
        assert!(git(directory, &args).is_some(), "{line}");
    }

    fn commit(directory: &Path, subject: &str) -> Commit {
        run(directory, &format!("commit --allow-empty -m {subject}"));
        Commit::of(directory).unwrap()
    }

    #[test]
    fn files_come_only_from_the_deployed_branch_at_or_after_its_commit() {
        let repository = tempfile::tempdir().unwrap();
        let directory = repository.path();
        let why = |deployed: &Commit| objection(directory, Some(deployed), true);
        run(directory, "init -b main");
        let first = commit(directory, "first");
        assert_eq!(why(&first), None);

        let without_branch = Commit { branch: None, time: None, ..first.clone() };
        let pulled = commit(directory, "pulled");
        assert_eq!(why(&first), None);
        assert_eq!(why(&without_branch), None);

        run(directory, "reset --hard HEAD~");
        assert!(why(&pulled).unwrap().ends_with("lacks that commit"));

        run(directory, "checkout -b draft");
        assert!(why(&first).unwrap().ends_with("is not on its branch"));
        assert!(why(&without_branch).is_some());
    }

    #[test]
    fn a_detached_head_has_the_branch_that_ci_names() {
        let branch = |variables: &[(&str, &str)]| {
            branch_in_ci(|wanted| {
                let found = variables.iter().find(|(name, _)| *name == wanted);
                found.map(|(_, value)| (*value).to_owned())
            })
        };
        let push = [("GITHUB_HEAD_REF", ""), ("GITHUB_REF_NAME", "main")];
        assert_eq!(branch(&push).unwrap(), "main");
        let pull_request = [("GITHUB_HEAD_REF", "fix"), ("GITHUB_REF_NAME", "7/merge")];
        assert_eq!(branch(&pull_request).unwrap(), "fix");
        assert_eq!(branch(&[("GITHUB_REF_TYPE", "tag"), ("GITHUB_REF_NAME", "v1")]), None);
    }

    #[test]
    fn a_shallow_clone_compares_the_times_of_commits() {
        let root = tempfile::tempdir().unwrap();
        run(root.path(), "init -b main origin");
        let origin = root.path().join("origin");
        let deployed = commit(&origin, "deployed");
        commit(&origin, "newer");
        run(root.path(), &format!("clone --depth 1 file://{} ci", origin.display()));

        for (time, is_allowed) in [(0, true), (u64::MAX, false)] {
            let deployed = Commit { time: Some(time), ..deployed.clone() };
            let why = objection(&root.path().join("ci"), Some(&deployed), false);
            assert_eq!(why.is_none(), is_allowed, "{why:?}");
        }
    }

    #[test]
    fn without_git_only_the_last_deployer_sends_files() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(objection(directory.path(), None, true), None);
        assert!(objection(directory.path(), None, false).is_some());
    }
}
