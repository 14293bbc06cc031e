//! Reads the configuration of an image that the engine does not describe.
//!
//! The containerd image store does not pull a layer that it has in another compression. Docker 28 then shows the image
//! with no platform and an empty configuration, but still applies the real one to a new container.

use bollard::{
    models::ContainerCreateBody,
    query_parameters::{CreateContainerOptions, RemoveContainerOptions},
};

use super::{
    api::{self, Image},
    connection::Connection,
};
use crate::driver::Problem;

const FAILED: &str = "cannot read the image's configuration";

impl Connection {
    /// Takes a missing configuration from a container that never runs. That has no owner label, so a sweep leaves it alone.
    pub(super) async fn complete_config(
        &self,
        image: &mut Image,
        instance_id: &str,
    ) -> Result<(), Problem> {
        if self.is_podman || image.os.as_deref() != Some("") {
            return Ok(());
        }

        let name = format!("palisade-inspect-{instance_id}");
        // An agent that ended in the middle of this has left one.
        self.remove_probe(&name).await?;

        let options = CreateContainerOptions { name: Some(name.clone()), ..Default::default() };
        let mut body = ContainerCreateBody { image: Some(image.id.clone()), ..Default::default() };
        let mut created = self.docker.create_container(Some(options.clone()), body.clone()).await;
        let lacks_command = created.as_ref().is_err_and(|error| api::status(error) == Some(400));
        if lacks_command {
            body.cmd = Some(vec!["unused".to_owned()]);
            created = self.docker.create_container(Some(options), body).await;
        }
        created.map_err(|error| api::problem(FAILED, &error))?;

        let found = self.inspect(&name).await;
        self.remove_probe(&name).await?;
        let Some(mut probe) = found? else {
            return Err(Problem::new("ENGINE_ERROR", format!("{FAILED}: {name} was removed")));
        };
        if lacks_command {
            probe.config.cmd = None;
        }
        image.config = Some(probe.config);
        Ok(())
    }

    /// Also removes its anonymous volumes, which hold only the image's files.
    async fn remove_probe(&self, name: &str) -> Result<(), Problem> {
        let options = RemoveContainerOptions { v: true, force: false, link: false };
        match self.docker.remove_container(name, Some(options)).await {
            Err(error) if api::status(&error) != Some(404) => Err(api::problem(FAILED, &error)),
            _ => Ok(()),
        }
    }
}
