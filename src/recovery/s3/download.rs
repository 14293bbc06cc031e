//! Downloads a backup.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
};

use palisade_client::edge;

use super::{Result, S3Error, Scratch, Store, code_of, file_error};

impl Store {
    /// Saves a backup in a directory, and returns its path.
    pub(in crate::recovery) async fn save(&self, name: &str, directory: &Path) -> Result<PathBuf> {
        let (object, path) = (format!("{}{name}", self.prefix), directory.join(name));

        let part = Scratch(path.with_extension("backup.part"));
        self.download(&object, &part.0).await?;
        fs::rename(&part.0, &path).map_err(file_error("create", &path))?;
        Ok(path)
    }

    async fn download(&self, object: &str, path: &Path) -> Result<()> {
        let op = "get an object";
        let slow = || S3Error::Slow { op, place: self.place.clone(), limit: self.silence };
        // `S3-1`
        let failed = |error: reqwest::Error| S3Error::Send {
            op,
            place: self.place.clone(),
            source: error.without_url(),
        };

        let action = self.bucket.get_object(Some(&self.credentials), object);
        let request = self.http.get(self.signed(&action)).send();
        let mut response =
            edge::within(self.silence, request).await.ok_or_else(slow)?.map_err(failed)?;
        if !response.status().is_success() {
            let status = response.status().as_u16();
            let body = edge::within(self.silence, response.text()).await.ok_or_else(slow)?;
            let code = code_of(&body.unwrap_or_default());
            return Err(S3Error::Refused { op, place: self.place.clone(), status, code });
        }

        let mut file = fs::File::create(path).map_err(file_error("create", path))?;
        loop {
            let piece = edge::within(self.silence, response.chunk()).await.ok_or_else(slow)?;
            let Some(piece) = piece.map_err(failed)? else { return Ok(()) };
            file.write_all(&piece).map_err(file_error("write", path))?;
        }
    }
}
