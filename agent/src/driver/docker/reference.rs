//! Image references, and the credentials for their registries.

use base64::{
    Engine as _,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE},
};
use bollard::auth::DockerCredentials;
use serde_json::{Value, json};

use crate::driver::Problem;

const HUB: &str = "docker.io";

/// `[REGISTRY/]PATH[:TAG][@DIGEST]` with its defaults filled in. A digest wins over a tag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reference {
    pub(super) registry: String,
    path: String,
    /// A tag or a digest.
    pub(super) version: String,
}

impl Reference {
    pub(super) fn parse(text: &str) -> Result<Self, Problem> {
        let (name, digest) = text.split_once('@').map_or((text, None), |(n, d)| (n, Some(d)));
        let (registry, rest) = match name.split_once('/') {
            Some((host, rest)) if is_registry(host) => (host, rest),
            _ => (HUB, name),
        };
        let (path, tag) = rest.split_once(':').unwrap_or((rest, "latest"));
        let version = digest.unwrap_or(tag);
        // The parts go into the paths of requests.
        let is_plain = |part: &str| {
            part.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte))
        };
        if !path.split('/').chain([registry, version]).all(is_plain) {
            return Err(Problem::new(
                "INVALID_SPEC",
                format!("{text:?} is not an image reference"),
            ));
        }
        let registry = registry_host(registry);
        let library = if registry == HUB && !path.contains('/') { "library/" } else { "" };
        Ok(Self {
            registry: registry.to_owned(),
            path: format!("{library}{path}"),
            version: version.to_owned(),
        })
    }

    /// A name without a registry, with `localhost` in place of the default.
    pub(super) fn on_localhost(text: &str) -> Option<Self> {
        let has_registry = text.split_once('/').is_some_and(|(host, _)| is_registry(host));
        Self::parse(&format!("localhost/{text}"))
            .ok()
            .filter(|one| !has_registry && !one.is_digest())
    }

    pub(super) fn repository(&self) -> String {
        format!("{}/{}", self.registry, self.path)
    }

    pub(super) fn is_digest(&self) -> bool {
        self.version.contains(':')
    }

    pub(super) fn full(&self) -> String {
        format!("{}{}{}", self.repository(), if self.is_digest() { '@' } else { ':' }, self.version)
    }

    /// The credentials for its registry in a secret, which is `USER:PASSWORD` or a Docker `config.json`.
    /// `None` if the latter has no entry for the registry: the pull is then anonymous.
    pub(super) fn credentials(&self, secret: &[u8]) -> Result<Option<DockerCredentials>, Problem> {
        let unusable = || {
            let why = "the pull secret must be USER:PASSWORD, or a Docker config.json with `auths`";
            Problem::new("SECRET_NOT_USABLE", why)
        };
        let server =
            if self.registry == HUB { "https://index.docker.io/v1/" } else { &self.registry };
        let none =
            DockerCredentials { serveraddress: Some(server.to_owned()), ..Default::default() };
        let login = |pair: &[u8]| {
            let (user, password) = str::from_utf8(pair).ok()?.split_once(':')?;
            // Podman takes a login without a user for none, and then uses the node's.
            let user = Some(user).filter(|user| !user.is_empty())?;
            let (username, password) = (Some(user.to_owned()), Some(password.to_owned()));
            Some(DockerCredentials { username, password, ..none.clone() })
        };
        let secret = secret.trim_ascii();
        if !secret.starts_with(b"{") {
            return login(secret).map(Some).ok_or_else(unusable);
        }
        let config: Value = serde_json::from_slice(secret).map_err(|_| unusable())?;
        let mut entries = config["auths"].as_object().ok_or_else(unusable)?.iter();
        let Some((_, entry)) = entries.find(|(key, _)| registry_host(key) == self.registry) else {
            return Ok(None);
        };
        let text =
            |key: &str| entry[key].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        let found = match (text("identitytoken"), text("auth"), text("password")) {
            (Some(token), ..) => Some(DockerCredentials { identitytoken: Some(token), ..none }),
            (_, Some(auth), _) => BASE64_STANDARD.decode(auth).ok().and_then(|pair| login(&pair)),
            (.., Some(password)) => {
                text("username").and_then(|user| login(format!("{user}:{password}").as_bytes()))
            }
            _ => return Ok(None),
        };
        found.map(Some).ok_or_else(unusable)
    }

    /// The value of `X-Registry-Auth` for a pull. Engines decode it as base64url, which bollard does not produce.
    pub(super) fn auth_header(
        &self,
        login: Option<&DockerCredentials>,
        is_podman: bool,
    ) -> Option<String> {
        let value = match login {
            Some(login) => json!(login),
            // Podman would use the node's login. It stops searching at an entry that is not empty, and asks for an
            // anonymous token if the entry has no user. It never stores a repository's entry in a credential helper.
            None if is_podman => json!({self.repository(): {"username": "", "password": "none"}}),
            None => return None,
        };
        Some(BASE64_URL_SAFE.encode(value.to_string()))
    }
}

fn is_registry(first_part: &str) -> bool {
    first_part.contains(['.', ':']) || first_part == "localhost"
}

/// The host of a registry that may be written as a URL.
fn registry_host(server: &str) -> &str {
    let rest = server.split_once("://").map_or(server, |(_, rest)| rest);
    match rest.split('/').next().unwrap_or(rest) {
        "index.docker.io" | "registry-1.docker.io" => HUB,
        host => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_tags_and_digests_are_told_apart() {
        for (text, full) in [
            ("redis", "docker.io/library/redis:latest"),
            ("team/app:1", "docker.io/team/app:1"),
            ("host:5000/app", "host:5000/app:latest"),
            ("host:5000/app@sha256:ab", "host:5000/app@sha256:ab"),
            ("host:5000/app:1@sha256:ab", "host:5000/app@sha256:ab"),
        ] {
            assert_eq!(Reference::parse(text).unwrap().full(), full);
        }
        for bad in ["", "a/../b", "a?b", "a:", "a@"] {
            assert!(Reference::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn credentials_are_picked_by_registry() {
        let config = br#"{"credsStore": "desktop", "auths": {"helper.example.com": {},
            "https://index.docker.io/v1/": {"auth": "YTpiOmM="},
            "host:5000": {"username": "d", "password": "e"}}}"#;
        let password = |image: &str, secret: &[u8]| {
            let found = Reference::parse(image).unwrap().credentials(secret);
            found.map(|found| found.and_then(|found| found.password))
        };
        assert_eq!(password("redis", config), Ok(Some("b:c".into())));
        assert_eq!(password("host:5000/app", config), Ok(Some("e".into())));
        assert_eq!(password("host:5001/app", config), Ok(None));
        assert_eq!(password("helper.example.com/app", config), Ok(None));
        assert_eq!(password("redis", b"user:word\n"), Ok(Some("word".into())));
        for without_user in [":word", r#"{"auths": {"docker.io": {"password": "word"}}}"#] {
            assert!(password("redis", without_user.as_bytes()).is_err(), "{without_user}");
        }
        assert!(!password("redis", b"canary").unwrap_err().message.contains("canary"));
    }
}
