//! Whether a provider's command has failed. A credential's row stores that only in its message.

use crate::records::Credential;

const FAILED: &str = "the provider's command failed";

impl Credential {
    /// Records that its provider's command has exited with an error.
    pub(super) fn with_failure(self, why: &str) -> Self {
        Self { message: format!("{FAILED}: {why}"), ..self }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.message.starts_with(FAILED)
    }
}
