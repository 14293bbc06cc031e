//! Deliberately planted defects, used to verify that the checks catch them.
//!
//! Released builds never enable the `planted` feature. Without it, [`is`] is a constant `false` and the defects compile
//! away. With it, a thread or the whole process selects one defect at a time by name.

/// A defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// A vote is answered before it is durable.
    VoteNotSynced,
    /// The log calls back before its sync.
    AckBeforeSync,
    /// Snapshots hold no leases.
    SnapshotWithoutLeases,
    /// A deposed leader serves reads from its local state.
    StaleRead,
    /// A transaction's fence is not checked.
    FenceUnchecked,
    /// A transaction's events come in the order of a hash map.
    UnorderedApply,
    /// An occasional write is acknowledged but dropped.
    LostWrite,
    /// Idempotency keys are not looked up.
    DoubledWrite,
    /// A finish removes work of whatever generation.
    FinishAnyGeneration,
    /// A deposed leader keeps a tick until it leads again, and it is applied.
    DeposedTick,
    /// A version that was read is not compared.
    PointUnchecked,
    /// A snapshot is reported before its name is durable.
    SnapshotNameNotSynced,
    /// The version of a node's allocation ledger is not compared.
    BooksUnchecked,
    /// Placement assumes that every node has enough capacity.
    CapacityUnchecked,
    /// A change of a node does not wake the placer.
    NodeUnwoken,
    /// An agent accepts stale specs.
    AgentFenceUnchecked,
    /// An agent acts on a spec before it is on the disk.
    SpecNotStored,
    /// A returning agent keeps instances that were replaced elsewhere.
    ReplacedKept,
    /// An agent without a control plane stops its instances.
    AloneStops,
    /// A starting agent does not adopt running instances.
    NoAdoption,
    /// A lease that moves keeps its fence.
    FenceKept,
    /// An occasional entry never reaches history.
    HistoryLeftOut,
    /// An agent reruns a command that its journal records as done.
    CommandBegunAgain,
    /// An agent begins a command before it is on the disk.
    CommandNotRecorded,
    /// A command's completion does not wake its waiters.
    CommandUnwoken,
    /// A replica that is cut off from the others keeps its agents.
    CutOffKeepsAgents,
    /// A reply to an append is also attributed to a later request.
    LateReplyConfirms,
    /// A worker keeps its leases after its session has ended.
    LeasesOfTheDead,
    /// A voter is removed although the remaining responsive voters are not a majority.
    QuorumUnchecked,
}

impl Defect {
    /// All defects.
    pub const ALL: [Self; 29] = [
        Self::VoteNotSynced,
        Self::AckBeforeSync,
        Self::SnapshotWithoutLeases,
        Self::StaleRead,
        Self::FenceUnchecked,
        Self::UnorderedApply,
        Self::LostWrite,
        Self::DoubledWrite,
        Self::FinishAnyGeneration,
        Self::DeposedTick,
        Self::PointUnchecked,
        Self::SnapshotNameNotSynced,
        Self::BooksUnchecked,
        Self::CapacityUnchecked,
        Self::NodeUnwoken,
        Self::AgentFenceUnchecked,
        Self::SpecNotStored,
        Self::ReplacedKept,
        Self::AloneStops,
        Self::NoAdoption,
        Self::FenceKept,
        Self::HistoryLeftOut,
        Self::CommandBegunAgain,
        Self::CommandNotRecorded,
        Self::CommandUnwoken,
        Self::CutOffKeepsAgents,
        Self::LateReplyConfirms,
        Self::LeasesOfTheDead,
        Self::QuorumUnchecked,
    ];

    /// Its name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::VoteNotSynced => "vote-not-synced",
            Self::AckBeforeSync => "ack-before-sync",
            Self::SnapshotWithoutLeases => "snapshot-without-leases",
            Self::StaleRead => "stale-read",
            Self::FenceUnchecked => "fence-unchecked",
            Self::UnorderedApply => "unordered-apply",
            Self::LostWrite => "lost-write",
            Self::DoubledWrite => "doubled-write",
            Self::FinishAnyGeneration => "finish-any-generation",
            Self::DeposedTick => "deposed-tick",
            Self::PointUnchecked => "point-unchecked",
            Self::SnapshotNameNotSynced => "snapshot-name-not-synced",
            Self::BooksUnchecked => "books-unchecked",
            Self::CapacityUnchecked => "capacity-unchecked",
            Self::NodeUnwoken => "node-unwoken",
            Self::AgentFenceUnchecked => "agent-fence-unchecked",
            Self::SpecNotStored => "spec-not-stored",
            Self::ReplacedKept => "replaced-kept",
            Self::AloneStops => "alone-stops",
            Self::NoAdoption => "no-adoption",
            Self::FenceKept => "fence-kept",
            Self::HistoryLeftOut => "history-left-out",
            Self::CommandBegunAgain => "command-begun-again",
            Self::CommandNotRecorded => "command-not-recorded",
            Self::CommandUnwoken => "command-unwoken",
            Self::CutOffKeepsAgents => "cut-off-keeps-agents",
            Self::LateReplyConfirms => "late-reply-confirms",
            Self::LeasesOfTheDead => "leases-of-the-dead",
            Self::QuorumUnchecked => "quorum-unchecked",
        }
    }
}

#[cfg(feature = "planted")]
thread_local! {
    static CHOSEN: std::cell::Cell<Option<Defect>> = const { std::cell::Cell::new(None) };
    static NAMED: std::cell::Cell<Option<&'static str>> = const { std::cell::Cell::new(None) };
}

/// Chooses the calling thread's defect.
#[cfg(feature = "planted")]
pub fn choose(defect: Option<Defect>) {
    CHOSEN.set(defect);
}

/// Whether this defect is planted.
#[cfg(feature = "planted")]
#[must_use]
pub fn is(defect: Defect) -> bool {
    CHOSEN.get() == Some(defect)
}

/// Whether this defect is planted: never, in this build.
#[cfg(not(feature = "planted"))]
#[inline(always)]
#[must_use]
pub const fn is(_: Defect) -> bool {
    false
}

/// Chooses the calling thread's defect among those that have only a name. [`Defect`] is released, so it cannot grow.
#[cfg(feature = "planted")]
pub fn choose_named(name: Option<&'static str>) {
    NAMED.set(name);
}

#[cfg(feature = "planted")]
static OF_PROCESS: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Chooses a named defect for all threads of the process. Only the first call counts.
#[cfg(feature = "planted")]
pub fn choose_for_process(name: String) {
    OF_PROCESS.get_or_init(|| name);
}

/// Whether the defect of this name is planted.
#[cfg(feature = "planted")]
#[must_use]
pub fn named(name: &str) -> bool {
    NAMED.get().or(OF_PROCESS.get().map(String::as_str)) == Some(name)
}

/// Whether the defect of this name is planted: never, in this build.
#[cfg(not(feature = "planted"))]
#[inline(always)]
#[must_use]
pub const fn named(_: &str) -> bool {
    false
}
