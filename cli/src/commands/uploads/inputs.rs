//! Collects what a node needs for a build, and computes the digest that shows whether it has changed. Everything here blocks.

use std::{
    fs::{self, File},
    io::{self, BufReader, Seek},
    path::Path,
};

use palisade_compose::Build;
use palisade_node_config::builds::Request;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{
    keys::refuse_to_build,
    pack::{Archive, pack_context},
    patterns::{Patterns, read_ignore_file},
};
use crate::output::{Failure, Outcome, say};

/// The inputs of one build.
pub(super) struct Inputs {
    pub request: Request,
    pub context: Archive,
    /// As the builder's cache does, it leaves out the values of secrets, and the times and owners of files.
    pub digest: String,
}

fn unsupported(build: &Build, what: &str) -> Failure {
    let services = build.services.join(", ");
    Failure::usage(format!("cannot build {services}: a build on a node cannot use {what}"))
        .hint("change the service's `build`, or leave out --build-on")
}

impl Inputs {
    pub fn of(build: &Build) -> Outcome<Self> {
        let root = Path::new(&build.context);
        if !root.is_dir() {
            return Err(unsupported(build, "a URL as its context"));
        }
        if !build.bases.is_empty() {
            return Err(unsupported(build, "`additional_contexts`"));
        }

        let mut request = settings(build)?;
        let usual = ["Dockerfile", "dockerfile"].into_iter().find(|name| root.join(name).exists());
        let name = build.dockerfile.as_deref().or(usual).unwrap_or("Dockerfile");
        request.dockerfile = match &build.dockerfile_inline {
            Some(text) => text.clone(),
            None => String::from_utf8_lossy(&read(&root.join(name))?).into_owned(),
        };
        let owner = if build.dockerfile_inline.is_some() { "" } else { name };
        request.ignore = read_ignore_file(root, owner).map_err(Failure::usage)?.unwrap_or_default();
        refuse_to_build(&build.services.join(", "), root, &request.ignore)?;

        let context = pack_context(root, &Patterns::new(root, request.ignore.lines()))?;
        request.context.clone_from(&context.digest);
        let digest = digest_of(&request, &context.file)
            .map_err(|error| Failure::caused("cannot read the archive", &error))?;
        Ok(Self { request, context, digest })
    }

    /// Whether the build asks to run even if its inputs are unchanged.
    pub(crate) fn is_forced(&self) -> bool {
        self.request.flags.iter().any(|flag| flag == "--pull" || flag.starts_with("--no-cache"))
    }
}

fn read(path: &Path) -> Outcome<Vec<u8>> {
    fs::read(path)
        .map_err(|error| Failure::caused(format!("cannot read {}", path.display()), &error))
}

/// A request with the build's flags and secrets.
fn settings(build: &Build) -> Outcome<Request> {
    let mut request = Request::default();
    request.flags.extend(build.target.iter().map(|target| format!("--target={target}")));
    request
        .flags
        .extend(build.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")));

    for flag in &build.flags {
        if let Some((id, source)) =
            flag.strip_prefix("--secret=id=").and_then(|rest| rest.split_once(','))
        {
            request.secrets.insert(id.to_owned(), secret(build, id, source)?);
        } else if flag.starts_with("--cache-from=") {
            say("note: `cache_from` has no effect: a node uses its own cache");
        } else {
            request.flags.push(flag.clone());
        }
    }

    request.check().map_err(|what| unsupported(build, &what))?;
    Ok(request)
}

/// `source` is `src=PATH` or `env=VARIABLE`.
fn secret(build: &Build, id: &str, source: &str) -> Outcome<String> {
    let value = match source.split_once('=') {
        Some(("src", path)) => Some(read(Path::new(path))?),
        Some(("env", name)) => build
            .secrets
            .iter()
            .find(|secret| secret.name == name)
            .map(|secret| secret.value.clone()),
        _ => None,
    };
    let text = value.and_then(|bytes| String::from_utf8(bytes).ok());
    text.ok_or_else(|| unsupported(build, &format!("the secret {id}, which is not text")))
}

/// It reads the archive and not the files, which may have changed since they were packed.
fn digest_of(request: &Request, mut context: &File) -> io::Result<String> {
    let secrets = Vec::from_iter(request.secrets.keys());
    let mut hasher = Sha256::new();
    hasher.update(json!([request.dockerfile, request.ignore, request.flags, secrets]).to_string());

    context.rewind()?;
    let mut archive = tar::Archive::new(BufReader::new(context));
    for entry in archive.entries()? {
        let mut entry = entry?;
        hasher.update([entry.header().entry_type().as_byte()]);
        hasher.update(entry.header().mode()?.to_le_bytes());
        hasher.update(entry.size().to_le_bytes());
        for name in [entry.path_bytes(), entry.link_name_bytes().unwrap_or_default()] {
            hasher.update(name);
            hasher.update(b"\0");
        }
        io::copy(&mut entry, &mut hasher)?;
    }
    Ok(format!("sha256:{}", hex::encode(hasher.finalize())))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    fn project() -> (tempfile::TempDir, Build) {
        let dir = tempfile::tempdir().unwrap();
        for name in ["Dockerfile", ".env", "src/main", "src/a.log", "docs/old/a", "docs/keep"] {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "x").unwrap();
        }
        fs::write(dir.path().join(".dockerignore"), ".*\nDockerfile\n**.log\ndocs\n!**/keep")
            .unwrap();
        let build = Build { context: dir.path().display().to_string(), ..Default::default() };
        (dir, build)
    }

    #[test]
    fn ignored_files_stay_on_this_machine() {
        let (_dir, build) = project();
        let mut file = Inputs::of(&build).unwrap().context.file;
        file.rewind().unwrap();
        let mut names = Vec::new();
        for entry in tar::Archive::new(file).entries().unwrap() {
            names.push(entry.unwrap().path().unwrap().display().to_string());
        }
        assert_eq!(names, ["data", "data/docs", "data/docs/keep", "data/src", "data/src/main"]);
    }

    #[test]
    fn the_digest_follows_content_and_settings_but_not_times() {
        let (dir, mut build) = project();
        let digest = |build: &Build| Inputs::of(build).unwrap().digest;
        let mut before = digest(&build);
        File::open(dir.path().join("src/main")).unwrap().set_modified(UNIX_EPOCH).unwrap();
        fs::write(dir.path().join(".env"), "y").unwrap();
        assert_eq!(digest(&build), before);

        for name in ["src/main", "Dockerfile"] {
            fs::write(dir.path().join(name), "y").unwrap();
            assert_ne!(digest(&build), before, "{name}");
            before = digest(&build);
        }
        build.args.insert("VERSION".to_owned(), "2".to_owned());
        assert_ne!(digest(&build), before);
    }

    #[test]
    fn a_setting_that_needs_this_machine_is_refused_by_name() {
        let (_dir, mut build) = project();
        build.flags.push("--ssh=default".to_owned());
        assert!(
            Inputs::of(&build).is_err_and(|failure| failure.detail.contains("cannot use `ssh`"))
        );
    }
}
