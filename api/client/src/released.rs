//! Names a replica that does not know a route or a field, if its release is older than this program's.

use palisade_values::release::{PRESENT, is_older};
use serde::Deserialize;

use crate::{Address, BASE, CONNECT_LIMIT, Client, Refusal};

#[derive(Deserialize)]
struct Version {
    replica: u64,
    version: String,
}

/// Released replicas have no code for an unknown route or field, so this reads their text.
fn is_unknown(refusal: &Refusal) -> bool {
    match refusal.status {
        404 => refusal.detail.starts_with("there is nothing at"),
        405 => true,
        _ => refusal.problems.iter().any(|(_, message)| message.starts_with("unknown field")),
    }
}

impl Client {
    /// Replaces the hint of a refusal that the replica's release may have caused.
    pub(crate) async fn name_older_replica(&self, address: &Address, refusal: &mut Refusal) {
        if !is_unknown(refusal) {
            return;
        }
        let path = format!("{BASE}/version?consistency=local");
        let Ok((_, body)) = self.text_at(address, &path, CONNECT_LIMIT).await else { return };
        let Ok(Version { replica, version }) = serde_json::from_str(&body) else { return };

        if is_older(&version, PRESENT) {
            refusal.hint = Some(format!(
                "replica {replica} runs {version}, which may lack what this CLI ({PRESENT}) has asked for; \
                 `palisade cluster upgrade` shows how to upgrade it"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use palisade_values::release::{OLDEST, PRESENT};
    use serde_json::{Value, json};

    use crate::{
        Call,
        stub::{Stub, client},
    };

    async fn hint(version: &str, status: u16, problem: Value) -> Option<String> {
        let version = json!({"replica": 2, "version": version});
        let stub = Stub::new(vec![(status, problem), (200, version)]);
        let client = client(vec![stub.address()], Duration::from_secs(5));
        let error = client.call(Call::get("/api/compute/news")).await.unwrap_err();
        error.refusal().unwrap().hint.clone()
    }

    #[tokio::test]
    async fn an_older_replica_is_named_only_for_an_unknown_route_or_field() {
        let route = json!({"detail": "there is nothing at /api/compute/news"});
        let field = json!({"errors": [{"pointer": "/a", "message": "unknown field \"a\""}]});
        let record = json!({"detail": "there is no node a"});
        let named = format!("replica 2 runs {OLDEST}");

        assert!(hint(OLDEST, 404, route.clone()).await.unwrap().starts_with(&named));
        assert!(hint(OLDEST, 400, field).await.unwrap().starts_with(&named));
        assert_eq!(hint(OLDEST, 404, record).await, None);
        assert_eq!(hint(PRESENT, 404, route).await, None);
    }
}
