//! What an app remembers of the command line and the commit that its files come from.
//!
//! The cluster only keeps these. Clients apply them, because only they have the files and the repository.

use palisade_contract::{Check, Context, Problems, Result};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    commit::Commit,
    records::{AppRow, Cause, DEPLOYS, DeployRow, State, numbered},
};

const FLAGS_BYTES_MAX: usize = 16 * 1024;

/// The flags that chose an app's files. `palisade up` repeats each that its command line lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(rename = "AppFlags", deny_unknown_fields)]
pub struct Flags {
    /// The values of `-f`, from the project's directory.
    pub files: Vec<String>,
    /// The values of `--env-file`, from the project's directory.
    pub env_files: Vec<String>,
    /// The values of `--profile`.
    pub profiles: Vec<String>,
    /// The values of `--build-output`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub build_output: Vec<String>,
    /// The values of `--local-data`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub local_data: Vec<String>,
}

impl Check for Flags {
    fn check(&self, at: &str, problems: &mut Problems) {
        if serde_json::to_vec(self).is_ok_and(|all| all.len() > FLAGS_BYTES_MAX) {
            problems.add(at, format!("must have at most {FLAGS_BYTES_MAX} bytes"));
        }
    }
}

/// A change of an app's mounted files without a deploy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppSentFiles")]
pub struct SentFiles {
    /// The commit that they come from, if the client has reported one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<Commit>,
    /// Who sent them.
    pub created_by: String,
    /// When they were sent.
    pub created_at: String,
}

impl DeployRow {
    /// The commit that its files come from by now.
    pub(crate) fn present_commit(self) -> Option<Commit> {
        self.later_commit.or(self.commit)
    }
}

impl AppRow {
    /// The flags of its last deploy that succeeded, or else of its last. A removal does not forget them.
    pub(crate) fn flags(&self, cx: &Context, view: &View) -> Result<Option<Flags>> {
        for deploy in self.deploys(view)?.into_iter().rev() {
            if deploy.cause != Cause::Down && deploy.progress(cx, view)?.state == State::Done {
                return Ok(deploy.flags);
            }
        }
        Ok(self.last_deploy(view)?.and_then(|deploy| deploy.flags))
    }

    /// Its newest deploy that is not a removal.
    pub(crate) fn last_deploy(&self, view: &View) -> Result<Option<DeployRow>> {
        Ok(self.deploys(view)?.into_iter().rfind(|deploy| deploy.cause != Cause::Down))
    }

    /// Records that other flags or another commit give what it runs, as after the deployed branch is merged.
    pub(crate) fn note_origin(
        &self,
        tx: &mut Tx,
        flags: Option<Flags>,
        commit: Option<Commit>,
    ) -> Result<()> {
        let Some(before) = self.last_deploy(tx.view())? else { return Ok(()) };

        let mut deploy = before.clone();
        deploy.flags = flags.or(deploy.flags);
        if commit.is_some() {
            deploy.later_commit = commit.filter(|commit| Some(commit) != before.commit.as_ref());
        }
        if deploy != before {
            tx.put(&DEPLOYS, &numbered(&self.key(), deploy.version), &deploy)?;
        }
        Ok(())
    }
}
