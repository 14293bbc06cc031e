//! A quarantined agent runs nothing. Its stored spec and fence stay as they are.

use palisade_proto::agent::NodeSpec;

use super::{Engine, Handle, Input};

impl Handle {
    /// Stops all instances until the next spec is offered.
    pub async fn suspend(&self) {
        let _ = self.inputs.send(Input::Suspend).await;
    }
}

impl Engine {
    pub(super) fn suspend(&mut self) {
        self.unstored = None;
        if self.suspended.is_some() {
            return;
        }
        let Some(spec) = self.spec.take() else { return };
        // With generation 0 in its hello, the agent is sent the current spec as soon as it is admitted.
        self.spec = Some(NodeSpec { fence: spec.fence, ..NodeSpec::default() });
        self.suspended = Some(spec);
        self.follow_spec();
    }

    /// Judges an offered spec against the stored one, and ends a suspension.
    pub(super) async fn resume_with(&mut self, new: NodeSpec) {
        let Some(stored) = self.suspended.take() else { return self.judge(new) };
        self.spec = Some(stored);
        self.judge(new);
        self.store_due().await;
        self.follow_spec();
    }
}
