//! Errors of adapters. The class decides what the caller does next.

use std::{fmt, time::Duration};

/// Characters of a message that are stored.
const MESSAGE_MAX: usize = 500;
/// A word this long that is part of a secret is hidden: APIs quote the start of a token.
const FRAGMENT_MIN: usize = 8;

/// What kind of failure it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Class {
    /// The provider cannot do this. Not retried.
    Unsupported,
    /// The machine's state forbids it until a person acts. Not retried.
    InvalidState,
    /// The request can never succeed as configured. Not retried.
    InvalidConfig,
    /// The name belongs to another machine. Not retried.
    Conflict,
    /// The machine does not carry the call's key. Not retried.
    AccessDenied,
    /// The credentials were rejected. The account is not used until they change.
    Unauthenticated,
    /// The machine does not exist.
    NotFound,
    /// Too many requests. The whole account pauses.
    RateLimited,
    /// The provider has no capacity for this offer.
    SoldOut,
    /// The account has reached a quota.
    LimitExceeded,
    /// Another operation holds the machine.
    Locked,
    /// Nothing is wrong, and the call must be repeated to finish.
    InProgress,
    /// The installation of the agent failed.
    InstallFailed,
    /// Any other failure. The request may or may not have taken effect.
    ProviderError,
}

impl Class {
    /// The reason shown in a condition.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Self::Unsupported => "UNSUPPORTED",
            Self::InvalidState => "INVALID_STATE",
            Self::InvalidConfig => "INVALID_CONFIG",
            Self::Conflict => "CONFLICT",
            Self::AccessDenied => "ACCESS_DENIED",
            Self::Unauthenticated => "UNAUTHENTICATED",
            Self::NotFound => "NOT_FOUND",
            Self::RateLimited => "RATE_LIMITED",
            Self::SoldOut => "SOLD_OUT",
            Self::LimitExceeded => "LIMIT_EXCEEDED",
            Self::Locked => "LOCKED",
            Self::InProgress => "IN_PROGRESS",
            Self::InstallFailed => "INSTALL_FAILED",
            Self::ProviderError => "PROVIDER_ERROR",
        }
    }

    /// Whether repeating the request cannot help.
    #[must_use]
    pub fn is_permanent(self) -> bool {
        use Class::{AccessDenied, Conflict, InvalidConfig, InvalidState, Unsupported};
        matches!(self, Unsupported | InvalidState | InvalidConfig | Conflict | AccessDenied)
    }

    /// An error of this class.
    pub fn error(self, message: impl Into<String>) -> Error {
        Error { class: self, message: message.into(), retry_after: None }
    }
}

/// A failed operation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Error {
    /// The class.
    pub class: Class,
    /// What happened, and what to do. Users see it.
    pub message: String,
    /// The least time before the next attempt.
    pub retry_after: Option<Duration>,
}

/// The result of an operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Sets the least time before the next attempt.
    #[must_use]
    pub fn after(self, seconds: u64) -> Self {
        Self { retry_after: Some(Duration::from_secs(seconds)), ..self }
    }

    /// The provider cannot do `what`.
    #[must_use]
    pub fn unsupported(what: &str) -> Self {
        Class::Unsupported.error(format!("this provider cannot {what}"))
    }

    /// A response lacks a field. This never means that a machine is absent.
    #[must_use]
    pub fn malformed(field: &str) -> Self {
        Class::ProviderError.error(format!("the provider's response has no valid {field}"))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.class.code(), self.message)
    }
}

impl std::error::Error for Error {}

/// Makes a message safe to store: one short line without these secrets, parts of them, or Palisade's own tokens.
#[must_use]
pub fn scrub(message: &str, secrets: &[String]) -> String {
    let mut text = palisade_contract::secrets::without_credentials(message).into_owned();
    for secret in secrets.iter().map(|secret| secret.trim()).filter(|secret| !secret.is_empty()) {
        text = text.replace(secret, "(hidden)");
    }
    let mut shown = String::new();
    for piece in text.split_inclusive(|c: char| !c.is_alphanumeric()).take(MESSAGE_MAX) {
        let word = piece.trim_end_matches(|c: char| !c.is_alphanumeric());
        let is_secret = word.len() >= FRAGMENT_MIN && secrets.iter().any(|s| s.contains(word));
        shown.push_str(if is_secret { "(hidden)" } else { word });
        shown.push_str(&piece[word.len()..]);
    }
    shown.trim().chars().map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_MAX).collect()
}
