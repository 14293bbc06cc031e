//! Reads what `docker login` or `podman login` has saved. No message quotes a file's text or a helper's output.

use std::{
    env, fs,
    io::{self, Seek, Write},
    path::PathBuf,
    process::{Command, Output},
};

use serde_json::{Value, json};

use crate::output::{Exit, Failure, Outcome, text};

const HUB: &str = "docker.io";
/// The address under which Docker saves a login to it.
const HUB_SERVER: &str = "https://index.docker.io/v1/";
/// In the protocol of credential helpers, the output for an unknown registry.
const NO_LOGIN: &str = "credentials not found in native keychain";
/// In that protocol, the user of an identity token.
const TOKEN_USER: &str = "<token>";

/// The registry that an image is pulled from.
pub(super) fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => host_of(first),
        _ => HUB,
    }
}

/// The host of a registry that may be written as a URL.
fn host_of(server: &str) -> &str {
    let rest = server.split_once("://").map_or(server, |(_, rest)| rest);
    match rest.split('/').next().unwrap_or(rest) {
        "index.docker.io" | "registry-1.docker.io" => HUB,
        host => host,
    }
}

fn entry_for<'a>(by_server: &'a Value, registry: &str) -> Option<&'a Value> {
    let mut entries = by_server.as_object()?.iter();
    entries.find(|(server, _)| host_of(server) == registry).map(|(_, entry)| entry)
}

fn variable(name: &str) -> Option<PathBuf> {
    env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn below(name: &str, path: &str) -> Option<PathBuf> {
    variable(name).map(|dir| dir.join(path))
}

/// Where Docker keeps the user's logins and preferences.
pub(in crate::commands::app) fn config_path() -> Option<PathBuf> {
    below("DOCKER_CONFIG", "config.json").or(below("HOME", ".docker/config.json"))
}

/// The engines' files of logins, Docker's first.
pub(super) struct Logins(Vec<Value>);

impl Logins {
    pub(crate) fn of_user() -> Outcome<Self> {
        let paths = [
            config_path(),
            variable("REGISTRY_AUTH_FILE").or(below("XDG_RUNTIME_DIR", "containers/auth.json")),
            below("HOME", ".config/containers/auth.json"),
        ];

        let mut files = Vec::new();
        for path in paths.into_iter().flatten() {
            let what = format!("cannot read the logins in {}", path.display());
            let bytes = match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read.map_err(|error| Failure::caused(&what, &error))?,
            };
            let file = serde_json::from_slice::<Value>(&bytes);
            files.push(file.map_err(|error| Failure::caused(&what, &error))?);
        }
        Ok(Self(files))
    }

    /// The login to a registry, as an entry of `auths` in a `config.json`. This blocks.
    pub fn find(&self, registry: &str) -> Outcome<Option<Value>> {
        let has_secret = |entry: &&Value| {
            ["/auth", "/identitytoken", "/password"]
                .iter()
                .any(|field| text(entry, field).is_some())
        };
        for file in &self.0 {
            let helper = entry_for(&file["credHelpers"], registry).unwrap_or(&file["credsStore"]);
            let login = match text(helper, "") {
                Some(helper) => ask_helper(&format!("docker-credential-{helper}"), registry)?,
                None => entry_for(&file["auths"], registry).filter(has_secret).cloned(),
            };
            if login.is_some() {
                return Ok(login);
            }
        }
        Ok(None)
    }
}

fn run_helper(program: &str, server: &str) -> io::Result<Output> {
    let mut input = tempfile::tempfile()?;
    input.write_all(server.as_bytes())?;
    input.rewind()?;
    Command::new(program).arg("get").stdin(input).output()
}

fn ask_helper(program: &str, registry: &str) -> Outcome<Option<Value>> {
    let server = if registry == HUB { HUB_SERVER } else { registry };
    let ended = run_helper(program, server).map_err(|error| {
        Failure::caused(format!("cannot run the credential helper {program}"), &error)
    })?;
    if ended.stdout.trim_ascii() == NO_LOGIN.as_bytes() {
        return Ok(None);
    }

    let response = serde_json::from_slice::<Value>(&ended.stdout).ok();
    let Some(response) = response.filter(|_| ended.status.success()) else {
        let detail = format!("the credential helper {program} failed for {registry}");
        return Err(Failure::new(Exit::Error, detail)
            .hint(format!("unlock your keychain, or run `docker login {registry}`")));
    };
    Ok(match (text(&response, "/Username"), text(&response, "/Secret")) {
        (Some(TOKEN_USER), Some(token)) => Some(json!({ "identitytoken": token })),
        (Some(user), Some(password)) => Some(json!({ "username": user, "password": password })),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_gets_only_the_login_to_its_registry() {
        let docker = json!({"auths": {HUB_SERVER: {"auth": "hub"}, "ghcr.io": {}}});
        let podman = json!({"auths": {"ghcr.io": {"auth": "github"}}});
        let logins = Logins(vec![docker, podman]);
        let login = |image: &str| logins.find(registry_of(image)).unwrap();
        assert_eq!(login("team/app:1"), Some(json!({"auth": "hub"})));
        assert_eq!(login("ghcr.io/team/app"), Some(json!({"auth": "github"})));
        assert_eq!(login("ghcr.io.example/team/app"), None);
    }

    #[test]
    fn the_output_of_a_broken_helper_is_not_repeated() {
        // It prints its argument, `get`.
        let failure = ask_helper("echo", "ghcr.io").unwrap_err().to_string();
        assert!(failure.contains("failed for ghcr.io") && !failure.contains("get"), "{failure}");
    }
}
