//! The operations that can require approval: destructive methods and command kinds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
};

use palisade_contract::{
    Code, Error, Handler, Method, MethodKind, Registry, Result, approvals::Asked,
    effects::REMOVES_LOGS, input::nearest,
};

#[derive(Default)]
struct All {
    methods: BTreeMap<String, Method>,
    kinds: BTreeSet<String>,
}

/// The registry of operations that can require approval.
#[derive(Default)]
pub(crate) struct Known(OnceLock<All>);

impl Known {
    /// Records the available operations. Only the first call has an effect.
    pub fn bind(&self, registry: &Registry) {
        let mut all = All::default();
        for module in registry.modules() {
            let plugin = module.plugin().map(|id| format!("{id}:")).unwrap_or_default();
            for method in module.methods() {
                // Any mutation can be destructive by its effects.
                if matches!(method.kind, MethodKind::Destructive | MethodKind::Mutation) {
                    all.methods.insert(format!("{plugin}{}", method.full_name()), method);
                }
            }
            all.kinds.extend(module.command_kinds().into_iter().map(|kind| kind.kind.to_owned()));
        }
        all.kinds.extend(
            [crate::gates::DEPLOY, crate::gates::PIPELINE, REMOVES_LOGS].map(str::to_owned),
        );
        let _ = self.0.set(all);
    }

    /// The name under which a method is held. A plugin's method is prefixed with the plugin's id.
    pub fn name_of(&self, method: &Method) -> Option<&str> {
        let all = self.0.get()?;
        let is_it = |one: &Method| {
            one.action == method.action && one.group == method.group && one.name == method.name
        };
        all.methods.iter().find(|(_, one)| is_it(one)).map(|(name, _)| name.as_str())
    }

    /// All operations that a policy can cover, in order.
    pub fn kinds(&self) -> impl Iterator<Item = &str> {
        self.0.get().into_iter().flat_map(|all| {
            let held = all.methods.iter().filter(|(_, method)| {
                method.kind == MethodKind::Destructive && can_be_held(method).is_ok()
            });
            held.map(|(name, _)| name.as_str()).chain(all.kinds.iter().map(String::as_str))
        })
    }

    /// Looks up the method of a held call.
    ///
    /// # Errors
    /// `NOT_FOUND`, with the closest name as a hint.
    pub fn method(&self, name: &str) -> Result<&Method> {
        self.find(name, |_| true)
    }

    /// As [`Known::method`], for one that is destructive and can be held with every input.
    pub fn destructive(&self, name: &str) -> Result<&Method> {
        let method = self.find(name, |method| method.kind == MethodKind::Destructive)?;
        can_be_held(method).map(|()| method)
    }

    fn find(&self, name: &str, is_wanted: fn(&Method) -> bool) -> Result<&Method> {
        let all = self.0.get().map(|all| &all.methods);
        let Some(method) = all.and_then(|all| all.get(name)).filter(|one| is_wanted(one)) else {
            let error = Error::not_found("destructive method", name);
            let names = all.into_iter().flatten().filter(|(_, one)| is_wanted(one));
            let names = names.map(|(name, _)| name.as_str());
            return Err(match nearest(name, names) {
                Some(near) => error.hint(format!("did you mean {near}?")),
                None => error
                    .hint("see docs/guides/approvals.md for the methods that can require approval"),
            });
        };
        Ok(method)
    }
}

/// Checks that a method can be held: it runs as a transaction, and its input has no secret that would be stored in
/// plain text.
pub(crate) fn can_be_held(method: &Method) -> Result<()> {
    check_holdable(method, !method.secret.is_empty())
}

/// As [`can_be_held`], for one call, which may omit its method's secrets.
pub(crate) fn call_can_be_held(call: Asked<'_>) -> Result<()> {
    check_holdable(call.method, call.method.secret.iter().any(|name| !call.input[name].is_null()))
}

fn check_holdable(method: &Method, has_secret: bool) -> Result<()> {
    let why = if !matches!(method.handler, Handler::Mutation(_)) {
        "it does not run as a transaction"
    } else if has_secret {
        "its input contains a secret"
    } else {
        return Ok(());
    };
    Err(Error::new(
        Code::Unsupported,
        format!("{} cannot be held for approval: {why}", method.full_name()),
    ))
}
