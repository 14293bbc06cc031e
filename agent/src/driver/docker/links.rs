//! Puts symbolic links into a container before it starts.

use std::{io, path::Path};

use bollard::{body_full, query_parameters::UploadToContainerOptions};
use palisade_proto::agent::File;
use tar::{Builder, EntryType, Header};

use super::{api, connection::Connection};
use crate::driver::Problem;

impl Connection {
    /// Creates a link at each entry's path, to the path in its content.
    pub(super) async fn add_links(
        &self,
        container: &str,
        working_dir: &str,
        links: &[File],
    ) -> Result<(), Problem> {
        if links.is_empty() {
            return Ok(());
        }
        let what = "cannot add the files with endpoints to the container";
        let archive = archive(Path::new(working_dir), links)
            .map_err(|error| Problem::new("INVALID_SPEC", format!("{what}: {error}")))?;
        let options = UploadToContainerOptions { path: "/".to_owned(), ..Default::default() };
        let upload =
            self.docker.upload_to_container(container, Some(options), body_full(archive.into()));
        upload.await.map_err(|error| api::problem(what, &error))
    }
}

fn archive(working_dir: &Path, links: &[File]) -> io::Result<Vec<u8>> {
    let mut builder = Builder::new(Vec::new());
    for link in links {
        let path = working_dir.join(&link.path);
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Symlink);
        header.set_size(0);
        header.set_mode(0o777);
        builder.append_link(&mut header, path.strip_prefix("/").unwrap_or(&path), &link.content)?;
    }
    builder.into_inner()
}
