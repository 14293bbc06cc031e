//! The states of an instance, and the table of transitions between them.

/// Where an instance is in its lifecycle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// It waits for a node.
    #[default]
    Pending,
    /// It is in its node's spec, and its agent reports no process.
    Assigned,
    /// Its agent reports a process.
    Running,
    /// It is to stop, and its agent has not confirmed that.
    Stopping(Stop),
    /// It is switched off, and its agent has confirmed that. It keeps its allocation.
    Stopped,
    /// It will not run again. It has no allocation, and its node keeps its log.
    Finished,
    /// Its node is lost, so it may or may not run.
    Lost(Loss),
}

/// Why an instance is stopping. `sent` means that its node's spec has held it, so its agent may have started it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// It has left service discovery, and still runs.
    Unlisted,
    /// It restarts when its shutdown delay ends.
    Restart {
        /// The end of the delay, in logical milliseconds.
        at_ms: u64,
    },
    /// It was switched off.
    SwitchedOff,
    /// It is being removed.
    Remove {
        /// The end of its shutdown delay, until which it stays in its node's spec.
        at_ms: Option<u64>,
        /// See [`Stop`].
        sent: bool,
    },
    /// It had finished, and is being removed with its log.
    Forget {
        /// See [`Stop`].
        sent: bool,
    },
}

/// What has become of an instance on a lost node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// It still counts, and waits for its node.
    Waiting,
    /// It no longer counts, but stays in its node's spec so that it can be taken back.
    Spared,
    /// It has left its node's spec. If the node returns, its agent stops it.
    Replaced {
        /// See [`Stop`].
        sent: bool,
    },
    /// As `Replaced`, and it has certainly stopped, because it is exclusive and its time is up.
    Fenced {
        /// See [`Stop`].
        sent: bool,
    },
}

/// Something that happens to an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// It gets its node. See [`crate::Instance::assign`].
    Assign,
    /// Its agent reports it. See [`crate::Instance::observe`].
    Report,
    /// Its agent is to stop it and keep it.
    SwitchOff,
    /// Its agent is to start it again.
    SwitchOn,
    /// It leaves service discovery ahead of a stop.
    Unlist,
    /// It returns to service discovery.
    Relist,
    /// Its process is to be replaced where it is, now or at this time.
    Restart(Option<u64>),
    /// It is no longer wanted.
    Remove {
        /// The end of its shutdown delay.
        at_ms: Option<u64>,
        /// See [`Stop`].
        sent: bool,
    },
    /// Its shutdown delay has ended.
    EndDelay,
    /// It will not run again.
    Finish,
    /// Its node is lost.
    Lose,
    /// It no longer counts, but may be taken back.
    Spare,
    /// It is replaced for good.
    GiveUp {
        /// See [`Stop`].
        sent: bool,
    },
    /// It has certainly stopped, although its agent cannot confirm that.
    Fence {
        /// See [`Stop`].
        sent: bool,
    },
    /// It returned before it was replaced.
    TakeBack,
}

/// The result of a transition.
#[derive(Clone, Copy)]
pub(crate) enum Next {
    /// This state.
    To(State),
    /// The state that follows from its agent's last report.
    Observed,
}

impl State {
    /// Whether it counts for its owner: it is not being removed, and has not been replaced.
    #[must_use]
    pub fn is_live(self) -> bool {
        match self {
            Self::Stopping(stop) => !matches!(stop, Stop::Remove { .. } | Stop::Forget { .. }),
            Self::Lost(loss) => loss == Loss::Waiting,
            _ => true,
        }
    }

    /// Whether it has finished, even if it is being removed since.
    #[must_use]
    pub fn has_finished(self) -> bool {
        matches!(self, Self::Finished | Self::Stopping(Stop::Forget { .. }))
    }

    /// Whether a process of it may exist, or may be started without another decision.
    #[must_use]
    pub fn may_run(self) -> bool {
        !self.has_finished() && !matches!(self, Self::Pending | Self::Lost(Loss::Fenced { .. }))
    }

    /// Whether it belongs in its node's spec, if it has a node.
    #[must_use]
    pub fn is_assigned(self) -> bool {
        self != Self::Pending
            && (self.is_live()
                || self.delay_ends_ms().is_some()
                || self == Self::Lost(Loss::Spared))
    }

    /// The end of its shutdown delay, while it waits for that.
    #[must_use]
    pub fn delay_ends_ms(self) -> Option<u64> {
        match self {
            Self::Stopping(Stop::Restart { at_ms }) => Some(at_ms),
            Self::Stopping(Stop::Remove { at_ms, .. }) => at_ms,
            _ => None,
        }
    }

    /// For an instance that is not live: whether its agent may have been sent it.
    #[must_use]
    pub fn sent(self) -> Option<bool> {
        match self {
            Self::Stopping(Stop::Remove { sent, .. } | Stop::Forget { sent })
            | Self::Lost(Loss::Replaced { sent } | Loss::Fenced { sent }) => Some(sent),
            Self::Lost(Loss::Spared) => Some(true),
            _ => None,
        }
    }

    /// The transition table. An event that it does not list does not apply to the state.
    pub(crate) fn next(self, event: Event) -> Option<Next> {
        use Event::*;
        use Next::{Observed, To};
        use State::{Finished, Lost, Pending, Running, Stopping};
        let is_active = self.is_live() && self.may_run();
        Some(match (self, event) {
            (Pending, Assign) => Observed,
            (Pending, SwitchOff | SwitchOn) => To(Pending),
            (Running, Unlist) => To(Stopping(Stop::Unlisted)),
            (Stopping(Stop::Unlisted), Relist) => Observed,
            (Stopping(Stop::Restart { .. }), EndDelay) => Observed,
            (Stopping(Stop::Restart { .. }), SwitchOn) => To(self),
            (Stopping(Stop::Unlisted | Stop::Restart { .. }), Report) => To(self),
            (Stopping(Stop::Remove { sent, .. }), EndDelay) => {
                To(Stopping(Stop::Remove { at_ms: None, sent }))
            }
            (Stopping(Stop::Remove { .. }) | Lost(Loss::Replaced { .. }), Fence { sent })
            | (Lost(Loss::Waiting | Loss::Spared), Fence { sent }) => {
                To(Lost(Loss::Fenced { sent }))
            }
            (Finished, Report) => To(Finished),
            (Finished, Remove { sent, .. }) => To(Stopping(Stop::Forget { sent })),
            (Lost(Loss::Waiting), Spare) => To(Lost(Loss::Spared)),
            (Lost(Loss::Waiting | Loss::Spared), GiveUp { sent }) => {
                To(Lost(Loss::Replaced { sent }))
            }
            (Lost(Loss::Spared), Report) => To(self),
            (Lost(Loss::Spared), TakeBack) => Observed,
            (_, Lose) if !self.is_live() => To(self),
            (_, Finish) if self.is_live() && self != Finished => To(Finished),
            _ if !is_active => return None,
            (_, Report | SwitchOff | SwitchOn | Restart(None) | Lose) => Observed,
            (_, Restart(Some(at_ms))) => To(Stopping(Stop::Restart { at_ms })),
            (_, Remove { at_ms, sent }) => To(Stopping(Stop::Remove { at_ms, sent })),
            _ => return None,
        })
    }
}
