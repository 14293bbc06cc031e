//! The contract's only error type: a code, a message, and a hint about what to do.

use std::{fmt, time::Duration};

use palisade_state::{StoreError, TxError, commit::CommitError, table::Corrupt};

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// A stable error code that programs may depend on. Codes are never reused.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code { $($(#[$doc])* $name,)* }

        impl Code {
            /// Every code.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The code's name.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// The code with this name.
            #[must_use]
            pub fn parse(word: &str) -> Option<Self> {
                match word { $($text => Some(Self::$name),)* _ => None }
            }
        }
    };
}

codes! {
    /// The input breaks a rule; the problems are listed.
    InvalidInput = "INVALID_INPUT",
    /// The process was assembled or configured incorrectly.
    InvalidConfig = "INVALID_CONFIG",
    /// No credentials, or none that are accepted.
    Unauthenticated = "UNAUTHENTICATED",
    /// The principal may not do this.
    AccessDenied = "ACCESS_DENIED",
    /// The resource does not exist.
    NotFound = "NOT_FOUND",
    /// The resource was changed concurrently, or already exists.
    Conflict = "CONFLICT",
    /// `If-Match` named another revision.
    PreconditionFailed = "PRECONDITION_FAILED",
    /// The idempotency key was used for another request.
    IdempotencyMismatch = "IDEMPOTENCY_MISMATCH",
    /// A newer fence has superseded this one for a lease or a node.
    Fenced = "FENCED",
    /// The request exceeds the tenant's quota.
    QuotaExceeded = "QUOTA_EXCEEDED",
    /// The nodes' combined free capacity is too small.
    InsufficientCapacity = "INSUFFICIENT_CAPACITY",
    /// No single node meets all requirements at once.
    NoNodeFitsAll = "NO_NODE_FITS_ALL",
    /// This build, driver or node cannot do that.
    Unsupported = "UNSUPPORTED",
    /// The resource's current state does not allow this.
    InvalidState = "INVALID_STATE",
    /// Too many requests.
    RateLimited = "RATE_LIMITED",
    /// Over a limit.
    TooLarge = "TOO_LARGE",
    /// The leader's disk is nearly full.
    NoSpace = "NO_SPACE",
    /// No leader with a quorum of replicas.
    NoQuorum = "NO_QUORUM",
    /// This replica, node or service cannot respond now.
    Unavailable = "UNAVAILABLE",
    /// An outside API failed.
    ProviderError = "PROVIDER_ERROR",
    /// A bug in Palisade.
    Internal = "INTERNAL",
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// One validation error in the input.
#[derive(
    Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema,
)]
pub struct Problem {
    /// JSON Pointer (RFC 6901) to the invalid value. Empty for the whole document.
    pub pointer: String,
    /// What is wrong, and which values are allowed.
    pub message: String,
}

/// An error as a caller sees it.
#[derive(Debug, thiserror::Error)]
#[error("{detail}")]
pub struct Error {
    /// Its code.
    pub code: Code,
    /// What happened, in a sentence. Never holds a secret.
    pub detail: String,
    /// What the user can do about it.
    pub hint: Option<String>,
    /// The input's problems.
    pub problems: Vec<Problem>,
    /// The harms for which the call was refused, if it lacks consent.
    pub refusal: Option<Box<crate::harms::Refusal>>,
    /// The same request may succeed later, unchanged.
    pub retryable: bool,
    /// When to retry, if known.
    pub retry_after: Option<Duration>,
    /// The cause, for logs; not shown to callers.
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

/// The contract's result.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// An error.
    #[must_use]
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        let retryable = matches!(
            code,
            Code::RateLimited | Code::NoSpace | Code::NoQuorum | Code::Unavailable | Code::Conflict
        );
        Self {
            code,
            detail: detail.into(),
            hint: None,
            problems: vec![],
            refusal: None,
            retryable,
            retry_after: None,
            source: None,
        }
    }

    /// Adds a hint about what the user can do.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Adds the cause.
    #[must_use]
    pub fn caused_by(
        mut self,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        self.source = Some(source.into());
        self
    }

    /// An `INVALID_INPUT` error with these problems. Input that they quote is [`abridged`].
    #[must_use]
    pub fn invalid(mut problems: Vec<Problem>) -> Self {
        for Problem { pointer, message } in &mut problems {
            (*pointer, *message) = (abridged(pointer), abridged(message));
        }
        let detail = match problems.as_slice() {
            [one] if one.pointer.is_empty() => one.message.clone(),
            [one] => format!("{}: {}", one.pointer, one.message),
            many if many.len() >= crate::input::PROBLEMS_MAX => {
                format!("the input has {} problems or more", many.len())
            }
            many => format!("the input has {} problems", many.len()),
        };
        Self { problems, ..Self::new(Code::InvalidInput, detail) }
    }

    /// A `NOT_FOUND` error.
    #[must_use]
    pub fn not_found(what: &str, name: &str) -> Self {
        Self::new(Code::NotFound, format!("there is no {what} {:?}", abridged(name)))
    }

    /// An `INTERNAL` error, for a bug in Palisade.
    #[must_use]
    pub fn internal(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::new(
            Code::Internal,
            "internal error; search the replica's log for the request ID to find the cause",
        )
        .caused_by(source)
    }
}

/// Shortens untrusted text for use in a message. Of more than 1,000 characters, only the first and last hundred remain.
#[must_use]
pub fn abridged(text: &str) -> String {
    let count = text.chars().count();
    if count <= 1_000 {
        return text.to_owned();
    }
    text.chars().take(100).chain(['…']).chain(text.chars().skip(count - 100)).collect()
}

impl From<TxError> for Error {
    fn from(error: TxError) -> Self {
        match &error {
            TxError::TooLarge(_) => Self::new(Code::TooLarge, error.to_string()),
            TxError::Invalid(_) => Self::new(Code::InvalidInput, error.to_string()),
            _ => Self::internal(error),
        }
    }
}

impl From<Corrupt> for Error {
    fn from(error: Corrupt) -> Self {
        Self::internal(error)
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        let (code, hint) = match &error {
            StoreError::NoQuorum { .. } => (
                Code::NoQuorum,
                "a majority of replicas must be running and able to reach each other; check \
                 `palisade cluster status`",
            ),
            StoreError::Unknown => (
                Code::Unavailable,
                "retry the request with the same Idempotency-Key; it will not be applied twice",
            ),
            StoreError::NoSpace(_) => (
                Code::NoSpace,
                "free up space on the leader's disk, if need be by deleting data/ballast in its directory; writes resume automatically",
            ),
            StoreError::DisksFull(_) => (
                Code::NoSpace,
                "free up space on those disks, if need be by deleting data/ballast in each replica's directory; until \
                 then, read with `--local` (`consistency=local`), which may be out of date",
            ),
            StoreError::NotReached { .. } => (
                Code::Unavailable,
                "request a revision that the cluster has already returned, or wait until it \
                 reaches this one",
            ),
            StoreError::Behind { .. } => (Code::Unavailable, "try again, or use another replica"),
            StoreError::TooLarge(_) => (Code::TooLarge, "split the request"),
            _ => (Code::Unavailable, "use another replica"),
        };
        Self::new(code, error.to_string()).hint(hint)
    }
}

impl From<CommitError<Error>> for Error {
    fn from(error: CommitError<Error>) -> Self {
        match error {
            CommitError::Refused(refused) => refused,
            CommitError::Build(build) => build.into(),
            CommitError::Store(store) => store.into(),
            CommitError::Conflict(_) => {
                Self::new(Code::Conflict, error.to_string()).hint("try again")
            }
            CommitError::Fenced(_) | CommitError::Superseded(_) => {
                Self::new(Code::Fenced, error.to_string())
            }
            CommitError::IdempotencyMismatch => {
                Self::new(Code::IdempotencyMismatch, error.to_string())
                    .hint("use a new Idempotency-Key for a new request")
            }
            other => Self::internal(other.to_string()),
        }
    }
}
