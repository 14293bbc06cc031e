//! A complete adapter for a small API, whose server names are unique.

use std::sync::Arc;

use palisade_provider::{
    Call, Class, Client, Config, CreateRequest, Definition, Error, Field, FieldKind, Kind, Machine,
    Offer, OfferQuery, Provider, ProviderContext, Result, State, async_trait,
    http::{Request, encode, items, text},
};
use serde_json::{Value, json};

pub struct Acme;

impl Provider for Acme {
    fn definition(&self) -> Definition {
        Definition {
            id: "acme-cloud",
            version: "0.1.0",
            provides: &[Kind::Vps],
            config: vec![
                Field::new("token", FieldKind::Secret, "an API token"),
                Field::new("endpoint", FieldKind::Url, "the API's URL"),
            ],
            capabilities: &[],
            requests_per_hour: 1000,
        }
    }

    fn connect(&self, config: Config, cx: ProviderContext) -> Result<Arc<dyn Client>> {
        Ok(Arc::new(AcmeClient { config, cx }))
    }
}

struct AcmeClient {
    config: Config,
    cx: ProviderContext,
}

impl AcmeClient {
    async fn send(&self, method: &str, path: &str, body: Value, call: &Call) -> Result<Value> {
        let token = self.config.secret("token", &self.cx)?;
        let request = Request::new(method, self.config.url(path)).json(&body);
        let request = request.header("authorization", format!("Bearer {token}"));
        let response = self.cx.send(request, call).await?;
        let class = match text(&response.body, "/error/code") {
            _ if response.is_success() => return Ok(response.body),
            "unauthorized" => Class::Unauthenticated,
            "not_found" => Class::NotFound,
            "uniqueness_error" => Class::Conflict,
            "locked" => Class::Locked,
            "rate_limit_exceeded" => Class::RateLimited,
            _ => Class::ProviderError,
        };
        Err(class.error(text(&response.body, "/error/message")))
    }
}

fn machine(server: &Value) -> Result<Machine> {
    Ok(Machine {
        id: server["id"].as_u64().ok_or_else(|| Error::malformed("id"))?.to_string(),
        key: text(server, "/labels/palisade-key").to_owned(),
        state: if server["status"] == "running" { State::Running } else { State::Pending },
        ..Machine::default()
    })
}

#[async_trait]
impl Client for AcmeClient {
    async fn list_offers(&self, query: &OfferQuery, _: &Call) -> Result<Vec<Offer>> {
        let small = Offer { id: "small".into(), vcpu: 2, available: true, ..Offer::default() };
        Ok([small].into_iter().filter(|offer| query.matches(offer)).collect())
    }

    async fn find(&self, call: &Call) -> Result<Option<Machine>> {
        let path = format!("/servers?label_selector=palisade-key%3D{}", call.key);
        let body = self.send("GET", &path, Value::Null, call).await?;
        let all: Result<Vec<_>> = items(&body, "/servers")?.iter().map(machine).collect();
        Ok(all?.into_iter().find(|machine| machine.key == call.key.as_str()))
    }

    async fn create(&self, request: &CreateRequest, call: &Call) -> Result<Machine> {
        if let Some(existing) = self.find(call).await? {
            return Ok(existing);
        }
        let body = json!({
            "name": request.name, "server_type": request.offer, "image": request.image,
            "user_data": request.cloud_init(&call.key), "labels": {"palisade-key": call.key.as_str()},
        });
        match self.send("POST", "/servers", body, call).await {
            Ok(body) => machine(&body["server"]),
            // A concurrent create may have won the name.
            Err(error) if error.class == Class::Conflict => self.find(call).await?.ok_or(error),
            Err(error) => Err(error),
        }
    }

    async fn get(&self, id: &str, call: &Call) -> Result<Option<Machine>> {
        match self.send("GET", &format!("/servers/{}", encode(id)), Value::Null, call).await {
            Ok(body) => Ok(Some(machine(&body["server"])?).filter(|m| m.key == call.key.as_str())),
            Err(error) if error.class == Class::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn delete(&self, id: &str, call: &Call) -> Result<()> {
        if self.get(id, call).await?.is_some() {
            self.send("DELETE", &format!("/servers/{}", encode(id)), Value::Null, call).await?;
        }
        Ok(())
    }
}
