//! Which of an app's containers a command means, and what its Compose files call them.

use std::collections::BTreeMap;

use palisade_client::Client;
use palisade_compose::to_app_name;
use serde::Deserialize;
use serde_json::Value;

use super::{Container, Overview};
use crate::{
    commands::{
        app::{attach::at_position, target::Target},
        responses::decode,
    },
    output::{Exit, Failure, Outcome},
};

/// A service in the Compose files.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands::app) struct Declared {
    /// Its name as it is written, which can have characters that the cluster's names cannot.
    #[serde(skip)]
    key: String,
    container_name: Option<String>,
    pub attach: Option<bool>,
}

/// It compares services by the names that the cluster makes of them, such as `my-db` for `my_db`. A sidecar and a
/// removed instance have no other.
#[derive(Default)]
pub(in crate::commands::app) struct Selection {
    pub target: Target,
    /// If it is empty, all services but the `excluded` ones are selected.
    pub services: Vec<String>,
    pub excluded: Vec<String>,
    /// Empty if no Compose files were read.
    pub declared: BTreeMap<String, Declared>,
    /// The id of the only instance.
    only: Option<String>,
}

impl Selection {
    pub fn new(target: Target, services: &[String]) -> Self {
        Self { target, services: services.to_vec(), ..Self::default() }
    }

    /// Notes the services of a Compose model.
    pub fn declare(&mut self, model: &Value) -> Outcome {
        for (key, service) in model["services"].as_object().into_iter().flatten() {
            let declared = Declared { key: key.clone(), ..decode::<Declared>(service)? };
            self.declared.insert(to_app_name(key), declared);
        }
        Ok(())
    }

    /// Reads the app. It refuses another project's, and a service that neither the files nor the app have.
    pub async fn read(&self, client: &Client) -> Outcome<Overview> {
        let record = self.target.find(client).await?.unwrap_or_default();
        self.target.check_source(&record)?;
        let overview = Overview::of(client, record).await?;

        // Without files, a service that is not deployed may still be one of the project.
        if !self.declared.is_empty() {
            self.check(&overview)?;
        }
        Ok(overview)
    }

    pub fn check(&self, overview: &Overview) -> Outcome {
        for service in &self.services {
            if !self.declared.contains_key(&to_app_name(service)) && !overview.has_service(service)
            {
                return Err(Failure::new(Exit::NotFound, format!("no such service: {service}")));
            }
        }
        Ok(())
    }

    /// Selects one container of the only service, as `--index` does.
    pub(crate) fn narrow(&mut self, overview: &Overview, index: u32) -> Outcome {
        let [service] = self.services.as_slice() else {
            return Err(Failure::usage("--index needs exactly one service"));
        };
        let all = self.among(overview);
        self.only = Some(at_position(service, &all, index)?.instance_id.clone());
        Ok(())
    }

    /// Selects only containers of the instance with this id.
    pub(crate) fn keep_instance(&mut self, id: String) {
        self.only = Some(id);
    }

    pub fn includes(&self, service: &str) -> bool {
        let name = to_app_name(service);
        let is_in = |list: &[String]| list.iter().any(|listed| to_app_name(listed) == name);
        if self.services.is_empty() { !is_in(&self.excluded) } else { is_in(&self.services) }
    }

    pub fn among<'a>(&self, overview: &'a Overview) -> Vec<&'a Container> {
        let is_selected = |container: &&Container| {
            self.includes(&container.service)
                && self.only.as_ref().is_none_or(|id| *id == container.instance_id)
        };
        overview.containers.iter().filter(is_selected).collect()
    }

    /// A container's service as the files write it.
    pub(crate) fn service_of<'a>(&'a self, container: &'a Container) -> &'a str {
        match self.declared.get(&to_app_name(&container.service)) {
            Some(declared) => &declared.key,
            None => &container.service,
        }
    }

    /// The name in lists, such as `shop-web-1`.
    pub fn full_name(&self, container: &Container) -> String {
        self.given_name(container)
            .unwrap_or_else(|| format!("{}-{}", self.target.name, container.name))
    }

    /// The name in logs, such as `web-1`.
    pub(crate) fn short_name(&self, container: &Container) -> String {
        self.given_name(container).unwrap_or_else(|| container.name.clone())
    }

    /// A command of `run` has no number, and does not get its service's `container_name`.
    fn given_name(&self, container: &Container) -> Option<String> {
        if container.number == 0 {
            return None;
        }
        self.declared.get(&to_app_name(&container.service))?.container_name.clone()
    }
}
