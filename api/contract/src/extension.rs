//! Extensions: code that one module adds, by kind, for another to find.

use std::{any::Any, fmt, sync::Arc};

use crate::{
    audit::AuditSink,
    error::{Code, Error, Result},
    events::EventSink,
};

/// The kind of an [`EventSink`].
pub(crate) const EVENT_SINK: &str = "event-sink";
/// The kind of an [`AuditSink`].
pub(crate) const AUDIT_SINK: &str = "audit-sink";

/// The kinds of extensions that there are.
pub const KINDS: [&str; 7] =
    ["driver", "attestor", "provider", "placement", "pool-policy", EVENT_SINK, AUDIT_SINK];

/// Something that a module adds by kind. Unique by `kind:id@version`, which is how it is displayed.
#[derive(Clone)]
pub struct Extension {
    /// One of [`KINDS`].
    pub kind: &'static str,
    /// `^[a-z][a-z0-9._-]{0,63}$`.
    pub id: &'static str,
    /// `^[0-9a-z][0-9a-z.-]{0,31}$`.
    pub version: &'static str,
    /// An `Arc<T>`.
    code: Arc<dyn Any + Send + Sync>,
}

/// An extension with its typed code, as its users receive it.
pub struct Registered<T: ?Sized> {
    /// Its id.
    pub id: &'static str,
    /// Its version.
    pub version: &'static str,
    /// Its code.
    pub code: Arc<T>,
}

impl Extension {
    /// Creates an extension of any kind. `T` is the trait that the kind's users expect:
    /// `Extension::new::<dyn Provider>(…)`.
    pub fn new<T: ?Sized + Send + Sync + 'static>(
        kind: &'static str,
        id: &'static str,
        version: &'static str,
        code: Arc<T>,
    ) -> Self {
        Self { kind, id, version, code: Arc::new(code) }
    }

    /// An event sink, which subscriptions refer to as `<id>@<version>`.
    pub fn event_sink(id: &'static str, version: &'static str, sink: Arc<dyn EventSink>) -> Self {
        Self::new(EVENT_SINK, id, version, sink)
    }

    /// An audit sink, which receives every audit record. A new version counts as a new sink, and starts with the oldest
    /// record.
    pub fn audit_sink(id: &'static str, version: &'static str, sink: Arc<dyn AuditSink>) -> Self {
        Self::new(AUDIT_SINK, id, version, sink)
    }

    /// The extension with its typed code, if that is a `T`.
    #[must_use]
    pub fn registered<T: ?Sized + 'static>(&self) -> Option<Registered<T>> {
        let code = self.code.downcast_ref::<Arc<T>>()?.clone();
        Some(Registered { id: self.id, version: self.version, code })
    }

    /// Whether its code has the type that its kind requires. Only kinds whose trait is in this crate are checked.
    pub(crate) fn is_of_its_kind(&self) -> bool {
        let is_event_sink = self.registered::<dyn EventSink>().is_some();
        let is_audit_sink = self.registered::<dyn AuditSink>().is_some();
        (self.kind == EVENT_SINK, self.kind == AUDIT_SINK) == (is_event_sink, is_audit_sink)
    }
}

impl fmt::Display for Extension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}@{}", self.kind, self.id, self.version)
    }
}

impl<T: ?Sized> Registered<T> {
    /// `<id>@<version>`.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}@{}", self.id, self.version)
    }
}

/// The extensions of one kind, in order.
pub(crate) fn of_kind<T: ?Sized + 'static>(
    all: &[Extension],
    kind: &str,
) -> Result<Vec<Registered<T>>> {
    let typed = |one: &Extension| {
        one.registered().ok_or_else(|| {
            let wanted = std::any::type_name::<T>();
            Error::new(Code::InvalidConfig, format!("extension {one} is not a {wanted}"))
                .hint(format!("create it with `Extension::new::<{wanted}>`"))
        })
    };
    all.iter().filter(|one| one.kind == kind).map(typed).collect()
}
