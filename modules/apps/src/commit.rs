//! The commit that a deploy comes from.

use palisade_contract::{Check, Code, Error, Problems, Result};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const SUBJECT_CHARS_MAX: usize = 200;
/// A branch is a file in Git, so its name is no longer than a path.
const BRANCH_BYTES_MAX: usize = 4096;

/// A Git commit, as the client reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppCommit", deny_unknown_fields)]
pub struct Commit {
    /// Its hash.
    pub id: String,
    /// The first line of its message, of at most 200 characters.
    #[serde(default)]
    pub subject: String,
    /// Whether tracked files had changes that were not committed.
    #[serde(default)]
    pub dirty: bool,
    /// The branch that was checked out, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<String>,
    /// When it was committed, in seconds since 1970. A shallow clone has nothing else to compare with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<u64>,
}

/// What a checkout knows about the commit that is deployed.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(rename = "AppAncestry", deny_unknown_fields)]
pub struct Ancestry {
    /// The hash of the deployed commit, if the checkout has that among its own.
    pub includes: Option<String>,
    /// The time of its newest commit that its upstream has too, or in CI of its own, in seconds since 1970.
    pub shared_time: Option<u64>,
}

impl Commit {
    /// `APP-14`: refuses a checkout that is on the branch of a deployed commit, lacks it, and has no newer one.
    pub(crate) fn check_not_behind(
        &self,
        ancestry: &Ancestry,
        deployed: &Self,
        by: &str,
    ) -> Result<()> {
        let has_it = self.id == deployed.id || ancestry.includes.as_ref() == Some(&deployed.id);
        let has_newer = deployed.time.is_none() || ancestry.shared_time > deployed.time;
        if has_it || has_newer || self.branch.is_none() || self.branch != deployed.branch {
            return Ok(());
        }

        let detail = format!(
            "this checkout is behind: it lacks the commit {} ({}), which {by} has deployed",
            deployed.abbreviated(),
            deployed.subject,
        );
        let mut error = Error::new(Code::Conflict, detail)
            .hint("pull first; to deploy this checkout in its place, pass --older");
        error.retryable = false;
        Err(error)
    }

    /// As `git describe --always --dirty` prints it.
    pub(crate) fn abbreviated(&self) -> String {
        format!("{:.7}{}", self.id, if self.dirty { "-dirty" } else { "" })
    }
}

impl Check for Commit {
    fn check(&self, at: &str, problems: &mut Problems) {
        let is_hexadecimal = self.id.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hexadecimal || !(7..=64).contains(&self.id.len()) {
            problems.add(format!("{at}/id"), "must be 7 to 64 hexadecimal digits");
        }
        if self.subject.chars().count() > SUBJECT_CHARS_MAX
            || self.subject.contains(char::is_control)
        {
            let rule = format!("must be one line of at most {SUBJECT_CHARS_MAX} characters");
            problems.add(format!("{at}/subject"), rule);
        }
        if let Some(branch) = &self.branch
            && (branch.len() > BRANCH_BYTES_MAX || branch.contains(char::is_control))
        {
            let rule = format!("must be one line of at most {BRANCH_BYTES_MAX} bytes");
            problems.add(format!("{at}/branch"), rule);
        }
    }
}
