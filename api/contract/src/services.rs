//! Services that modules offer to each other, looked up by type.
//!
//! A service is a trait. It lives with the module that provides it, or in a small crate beside that module, so a new
//! service changes nothing in this crate.

use std::{
    any::{Any, TypeId},
    collections::BTreeMap,
    sync::{PoisonError, RwLock},
};

use crate::ports::{Port, Ports};

/// One slot for each type of service.
#[derive(Default)]
pub(crate) struct Services(RwLock<BTreeMap<TypeId, Box<dyn Any + Send + Sync>>>);

impl Services {
    /// The slot for `T`, which is created empty on first use.
    pub(crate) fn slot<T: ?Sized + Send + Sync + 'static>(&self) -> Port<T> {
        let key = TypeId::of::<T>();
        loop {
            let slots = self.0.read().unwrap_or_else(PoisonError::into_inner);
            if let Some(slot) = slots.get(&key).and_then(|slot| slot.downcast_ref::<Port<T>>()) {
                return slot.clone();
            }
            drop(slots);
            let mut slots = self.0.write().unwrap_or_else(PoisonError::into_inner);
            slots.entry(key).or_insert_with(|| Box::new(Port::<T>::default()));
        }
    }

    /// Named fields for the services that this crate defines. They share their slots with the lookup by type.
    pub(crate) fn ports(&self) -> Ports {
        Ports {
            nodes: self.slot(),
            capacity: self.slot(),
            access: self.slot(),
            agents: self.slot(),
            commands: self.slot(),
            deliveries: self.slot(),
            members: self.slot(),
            history: self.slot(),
            seal: self.slot(),
            secret_keys: self.slot(),
            secrets: self.slot(),
            tenants: self.slot(),
            approvals: self.slot(),
            certificates: self.slot(),
            webhooks: self.slot(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::future::BoxFuture;
    use palisade_state::{memory::MemoryStore, step::StepRuntime};

    use crate::{
        Code, Context, Result,
        ports::{MemberChange, MemberChanged, Members},
    };

    trait Greeter: Send + Sync {
        fn greet(&self) -> &'static str;
    }

    struct Hello;

    impl Greeter for Hello {
        fn greet(&self) -> &'static str {
            "hello"
        }
    }

    impl Members for Hello {
        fn change(&self, _: MemberChange, _: bool) -> BoxFuture<'static, Result<MemberChanged>> {
            Box::pin(std::future::pending())
        }
    }

    fn context() -> Context {
        Context::new(StepRuntime::new(1), Arc::new(MemoryStore::default()))
    }

    #[test]
    fn a_service_is_found_by_its_trait_through_any_clone_of_the_context() {
        let cx = context();
        let earlier = cx.clone();
        let missing = earlier.service::<dyn Greeter>().err().unwrap();
        assert_eq!(missing.code, Code::InvalidConfig);
        assert!(missing.detail.contains("Greeter"), "{missing}");
        cx.provide::<dyn Greeter>(Arc::new(Hello)).unwrap();
        assert_eq!(earlier.service::<dyn Greeter>().unwrap().greet(), "hello");
        assert!(context().optional_service::<dyn Greeter>().is_none());
    }

    #[test]
    fn a_second_provider_is_refused() {
        let cx = context();
        cx.provide::<dyn Greeter>(Arc::new(Hello)).unwrap();
        let error = cx.provide::<dyn Greeter>(Arc::new(Hello)).unwrap_err();
        assert!(error.detail.contains("Greeter"), "{error}");
    }

    #[test]
    fn a_named_port_and_its_type_are_one_slot() {
        let (by_name, by_type) = (context(), context());
        by_name.ports.members.fill(Arc::new(Hello)).unwrap();
        by_type.provide::<dyn Members>(Arc::new(Hello)).unwrap();
        assert!(by_name.service::<dyn Members>().is_ok());
        assert!(by_type.ports.members.get().is_ok());
    }
}
