//! Why a credential is refused until an admin keeps it. The iam module decides that for every kind of credential.

use serde::{Deserialize, Serialize};

use crate::{Code, Error};

/// The cause of a suspension, as it is stored with the credential.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "cause")]
pub enum Suspension {
    /// It comes from a backup, and may have been revoked after that.
    Restored,
    /// The principal that created it was disabled or removed.
    OwnerLeft {
        /// The principal's name.
        principal: String,
    },
}

impl Suspension {
    /// The cause, as the second half of a sentence.
    #[must_use]
    pub fn reason(&self) -> String {
        match self {
            Self::Restored => {
                "the cluster was restored from a backup, which cannot know of later revocations"
                    .to_owned()
            }
            Self::OwnerLeft { principal } => {
                format!("the creator, {principal}, was disabled or removed")
            }
        }
    }

    /// The refusal for a caller that has proved to hold `credential`, such as `api-token/ci`.
    #[must_use]
    pub fn refusal(&self, credential: &str) -> Error {
        let keep = format!("a cluster-admin can run `palisade auth keep {credential}`");
        let hint = match self {
            Self::Restored => format!("{keep}, with the context that the restore created"),
            Self::OwnerLeft { .. } => keep,
        };
        let detail = format!("{credential} is suspended: {}", self.reason());
        Error::new(Code::Unauthenticated, detail).hint(hint)
    }
}
