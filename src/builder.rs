//! Assembles a Palisade binary from the built-in modules, followed by a third party's own.
//!
//! A third party ships its own binary with `palisade::Builder::new().plugin(AcmeWidgets).run()`. It has all built-in
//! commands.

use std::{sync::Arc, time::Duration};

#[cfg(server)]
use palisade_agent::{
    commands::{Executor, Executors},
    daemon::Extensions,
    driver::{DriverFactory, docker::DockerFactory},
    sections::Handler,
};
use palisade_backup::{Backups, Source};
pub use palisade_builtin::Assembled;
use palisade_contract::{Code, Error, Module, Result};
use palisade_iam::Bootstrap;

/// The modules, plugins and agent code that a binary adds to the built-in ones.
#[derive(Clone, Default)]
pub struct Builder {
    modules: Vec<Arc<dyn Module>>,
    plugins: Vec<Arc<dyn Module>>,
    #[cfg(server)]
    executors: Executors,
    #[cfg(server)]
    drivers: Vec<Arc<dyn DriverFactory>>,
    #[cfg(server)]
    section_handlers: Vec<Handler>,
}

/// The module that ships the container driver.
#[cfg(server)]
struct Containers;

#[cfg(server)]
impl Module for Containers {
    fn name(&self) -> &'static str {
        "container-driver"
    }

    fn extensions(&self) -> Vec<palisade_contract::Extension> {
        let code = Arc::new(DockerFactory);
        vec![palisade_contract::Extension::new::<dyn DriverFactory>(
            "driver", "docker", "builtin", code,
        )]
    }
}

/// Settings for the built-in modules.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The first admin token.
    pub bootstrap: Option<Bootstrap>,
    /// The cluster was created with its network on.
    pub starts_network: bool,
    /// How long a node without a session keeps its instances.
    pub node_lost: Duration,
    /// The keys and settings for backups. `None` disables backups in this process.
    pub backups: Option<Source>,
}

impl Settings {
    /// For modules that are inspected and never started.
    pub(crate) fn offline() -> Self {
        Self {
            bootstrap: None,
            starts_network: false,
            node_lost: palisade_inventory::LOST_GRACE,
            backups: None,
        }
    }

    fn built_in(&self) -> palisade_builtin::Settings {
        palisade_builtin::Settings {
            version: env!("CARGO_PKG_VERSION"),
            bootstrap: self.bootstrap.clone(),
            starts_network: self.starts_network,
            node_lost: self.node_lost,
        }
    }
}

impl Builder {
    /// The built-in modules alone.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a module of the operator's.
    #[must_use]
    pub fn module(mut self, module: impl Module + 'static) -> Self {
        self.modules.push(Arc::new(module));
        self
    }

    /// Adds a plugin.
    #[must_use]
    pub fn plugin(mut self, plugin: impl Module + 'static) -> Self {
        self.plugins.push(Arc::new(plugin));
        self
    }

    /// Adds an executor to this binary's `palisade agent run`. It runs a kind of node command that a module declares.
    #[cfg(server)]
    #[must_use]
    pub fn on_agent(mut self, executor: impl Executor) -> Self {
        self.executors.add(Arc::new(executor));
        self
    }

    /// Makes this binary's `palisade agent run` call `apply` with the section that a module's `node_spec` puts under
    /// `key` in `host_config`. [`Handler::new`] describes the calls.
    #[cfg(server)]
    #[must_use]
    pub fn on_section<T: serde::de::DeserializeOwned + 'static>(
        mut self,
        key: &'static str,
        apply: impl Fn(Option<T>, &std::path::Path) -> std::io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.section_handlers.push(Handler::new(key, apply));
        self
    }

    /// Adds a driver to this binary's `palisade agent run`. Workloads select it with `driver: NAME`.
    #[cfg(server)]
    #[must_use]
    pub fn driver(mut self, factory: impl DriverFactory) -> Self {
        self.drivers.push(Arc::new(factory));
        self
    }

    /// The agent's drivers in addition to `process`.
    #[cfg(server)]
    pub(crate) fn drivers(&self) -> Vec<Arc<dyn DriverFactory>> {
        let extensions = self.added().flat_map(|module| module.extensions());
        let extensions = Containers.extensions().into_iter().chain(extensions);
        let of_modules = extensions.filter(|one| one.kind == "driver");
        let of_modules = of_modules.filter_map(|one| one.registered()).map(|one| one.code);
        of_modules.chain(self.drivers.iter().cloned()).collect()
    }

    #[cfg(server)]
    pub(crate) fn agent_extensions(&self) -> Extensions {
        let mut extensions = Extensions::default();
        extensions.drivers.extend(self.drivers());
        extensions.section_handlers.clone_from(&self.section_handlers);
        extensions
    }

    /// What was added: modules, then plugins.
    pub(crate) fn added(&self) -> impl Iterator<Item = &Arc<dyn Module>> {
        self.modules.iter().chain(&self.plugins)
    }

    #[cfg(server)]
    pub(crate) fn executors(&self) -> Executors {
        self.executors.clone()
    }

    /// All modules, for reading their declarations. Much faster than [`Builder::assemble`].
    pub(crate) fn unchecked(&self) -> Vec<Arc<dyn Module>> {
        let mut all = palisade_builtin::unchecked(Settings::offline().built_in());
        all.extend(self.added().cloned());
        all
    }

    /// Puts the modules together in registration order, which is also the order of migrations, of
    /// starting and of merging NodeSpecs. Opens nothing.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, naming the module and the rule that it breaks.
    pub fn assemble(&self, settings: Settings) -> Result<Assembled> {
        let refuse = |module: &Arc<dyn Module>, rule: &str| {
            Err(Error::new(Code::InvalidConfig, format!("module {}: {rule}", module.name())))
        };
        if let Some(module) = self.plugins.iter().find(|plugin| plugin.plugin().is_none()) {
            return refuse(module, "was added as a plugin but has no plugin id");
        }
        if let Some(module) = self.modules.iter().find(|module| module.plugin().is_some()) {
            return refuse(module, "has a plugin id but was not added as a plugin");
        }
        let built_in = settings.built_in();
        let backup: Arc<dyn Module> = Arc::new(Backups::new(settings.backups));
        let mut more = vec![backup];
        #[cfg(server)]
        more.insert(0, Arc::new(Containers));
        more.extend(self.added().cloned());
        palisade_builtin::assemble(built_in, more)
    }
}

#[cfg(test)]
mod tests {
    use palisade_capacity::CapacityModule;
    use palisade_contract::extension::Extension;

    use super::*;

    struct WithDriver;

    impl Module for WithDriver {
        fn name(&self) -> &'static str {
            "with-driver"
        }

        fn extensions(&self) -> Vec<Extension> {
            vec![Extension::new::<dyn DriverFactory>("driver", "own", "1", Arc::new(DockerFactory))]
        }
    }

    #[test]
    fn a_driver_extension_reaches_the_agent() {
        let without = Builder::new().drivers().len();
        assert_eq!(Builder::new().module(WithDriver).drivers().len(), without + 1);
    }

    /// `tests/product` checks the modules without this crate, and generates the OpenAPI document from them.
    #[test]
    fn the_binary_adds_no_method_that_the_tests_of_the_product_lack() {
        let registry = Builder::new().assemble(Settings::offline()).unwrap().registry;
        assert_eq!(
            palisade_api::methods::table(&registry),
            include_str!("../api/server/methods.txt")
        );
    }

    #[test]
    fn a_plugin_is_not_added_as_a_module() {
        struct Acme;
        impl Module for Acme {
            fn name(&self) -> &'static str {
                "acme-pets"
            }
            fn plugin(&self) -> Option<&'static str> {
                Some("acme")
            }
        }
        let error = Builder::new().module(Acme).check().unwrap_err();
        assert_eq!(error.code, Code::InvalidConfig);
        assert_eq!(error.detail, "module acme-pets: has a plugin id but was not added as a plugin");
        assert!(Builder::new().plugin(Acme).check().is_ok());
    }

    #[test]
    fn a_module_without_an_id_is_no_plugin() {
        let error =
            Builder::new().plugin(CapacityModule).assemble(Settings::offline()).err().unwrap();
        assert_eq!(error.code, Code::InvalidConfig);
        assert!(error.detail.contains("capacity"), "{error}");
    }

    #[test]
    fn a_module_that_is_there_twice_is_refused() {
        let error =
            Builder::new().module(CapacityModule).assemble(Settings::offline()).err().unwrap();
        assert!(error.detail.contains("registered twice"), "{error}");
    }

    #[test]
    fn the_declared_commands_of_built_in_modules_are_valid() {
        Builder::new().check().unwrap();
    }
}
