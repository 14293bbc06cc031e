//! Changes DNS records with version 4 of Cloudflare's API. Each change reads the records first, so it can be repeated.

use std::net::IpAddr;

use palisade_provider::http::{Http, Request, SystemHttp, encode, text};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{CHALLENGE_PREFIX, Change, Pointed, lookup};
use crate::{owners::domains_of, records::DnsDomain};

pub(crate) const URL: &str = "https://api.cloudflare.com/client/v4";
/// The lowest that all plans allow.
pub(crate) const TTL_SECONDS: u32 = 60;
/// Stands for "automatic", which a proxied record has.
const TTL_PROXIED: u32 = 1;
const PAGE_SIZE: usize = 100;
const MESSAGE_CHARS_MAX: usize = 200;
const PERMISSIONS: &str = "the token needs the permissions Zone:Read and DNS:Edit for the zone";

#[derive(Deserialize)]
struct Zone {
    id: String,
    name: String,
    name_servers: Option<Vec<String>>,
}

impl Zone {
    fn records_path(&self) -> String {
        format!("zones/{}/dns_records", encode(&self.id))
    }

    fn path_of(&self, record: &Record) -> String {
        format!("{}/{}", self.records_path(), encode(&record.id))
    }
}

#[derive(Deserialize)]
struct Record {
    id: String,
    name: String,
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    content: String,
    #[serde(default)]
    proxied: bool,
    ttl: u32,
}

impl Record {
    fn address(&self) -> Option<IpAddr> {
        self.content.parse().ok().filter(|address| self.kind == kind_of(*address))
    }
}

/// Whether a name that Cloudflare has returned, perhaps in Unicode, is this one in ASCII.
fn is_same(returned: &str, name: &str) -> bool {
    idna::domain_to_ascii(returned).is_ok_and(|ascii| ascii.eq_ignore_ascii_case(name))
}

fn kind_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "A" } else { "AAAA" }
}

/// Names have no final dot. It has no `Debug`, because it holds the token.
pub(super) struct Api<'a> {
    http: SystemHttp,
    url: &'a str,
    token: &'a str,
}

impl<'a> Api<'a> {
    pub fn new(url: &'a str, token: &'a str) -> Self {
        Self { http: SystemHttp::default(), url: url.trim_end_matches('/'), token }
    }

    /// Adds or deletes one TXT value. Other values of the name stay: they may belong to another order.
    pub async fn change(&self, change: Change, name: &str, value: &str) -> Result<(), String> {
        let zone = self.zone_of(name).await?;
        let records = self.records(&zone, name).await?;
        let found = records
            .iter()
            .find(|record| record.kind == "TXT" && record.content.trim_matches('"') == value);

        match (change, found) {
            (Change::Add, None) => {
                refuse_alias(&records)?;
                let content = format!("\"{value}\"");
                let body =
                    json!({"type": "TXT", "name": name, "content": content, "ttl": TTL_SECONDS});
                self.call("POST", &zone.records_path(), &body).await.map(drop)
            }
            (Change::Delete, Some(record)) => self.delete(&zone, record).await,
            (Change::Add, Some(_)) | (Change::Delete, None) => Ok(()),
        }
    }

    /// Edits records in place, so that they keep their settings. It deletes last, so the name always has some.
    pub(crate) async fn set_addresses(
        &self,
        dns: &DnsDomain,
        name: &str,
        addresses: &[IpAddr],
    ) -> Result<Pointed, String> {
        let zone = self.zone_of(name).await?;
        let mut records = self.records(&zone, name).await?;
        refuse_alias(&records)?;
        records.retain(|record| record.address().is_some());
        let is_proxied = records.iter().any(|record| record.proxied);
        let ttl = if is_proxied { TTL_PROXIED } else { TTL_SECONDS };
        let (kept, mut outdated): (Vec<Record>, Vec<Record>) = records
            .into_iter()
            .partition(|record| record.address().is_some_and(|ip| addresses.contains(&ip)));

        for &address in addresses {
            let kind = kind_of(address);
            let body = json!({
                "type": kind, "name": name, "content": address, "ttl": ttl, "proxied": is_proxied,
            });
            if let Some(record) = kept.iter().find(|record| record.address() == Some(address)) {
                if record.ttl != ttl || record.proxied != is_proxied {
                    self.call("PATCH", &zone.path_of(record), &body).await?;
                }
            } else if let Some(position) = outdated.iter().position(|record| record.kind == kind) {
                self.call("PATCH", &zone.path_of(&outdated.remove(position)), &body).await?;
            } else {
                self.call("POST", &zone.records_path(), &body).await?;
            }
        }
        for record in &outdated {
            self.delete(&zone, record).await?;
        }

        if is_proxied {
            // The name servers return the proxy's addresses. Only the API shows where the proxy connects to.
            let records = self.records(&zone, name).await?;
            let found = Vec::from_iter(records.iter().filter_map(Record::address));
            return Ok(lookup::compare("Cloudflare", &found, addresses));
        }
        Ok(lookup::confirm(dns, &zone.name_servers.unwrap_or_default(), name, addresses).await)
    }

    /// The closest active zone. Any other accepts changes too, but visitors do not see them.
    async fn zone_of(&self, name: &str) -> Result<Zone, String> {
        let host = name.trim_start_matches(CHALLENGE_PREFIX);
        let domains: Vec<&str> = domains_of(host).filter(|domain| domain.contains('.')).collect();
        for domain in domains {
            // Cloudflare keeps an international name in Unicode, and does not always find it by its ASCII form.
            let mut forms = vec![domain.to_owned(), idna::domain_to_unicode(domain).0];
            forms.dedup();
            for form in forms {
                let path = format!("zones?name={}&status=active", encode(&form));
                let zones: Vec<Zone> = self.list(&path).await?;
                if let Some(zone) = zones.into_iter().find(|zone| is_same(&zone.name, domain)) {
                    return Ok(zone);
                }
            }
        }
        Err(format!("Cloudflare shows no active zone for {host}; {PERMISSIONS}"))
    }

    async fn records(&self, zone: &Zone, name: &str) -> Result<Vec<Record>, String> {
        let query = format!("name.exact={}&per_page={PAGE_SIZE}", encode(name));
        let mut records: Vec<Record> =
            self.list(&format!("{}?{query}", zone.records_path())).await?;
        if records.len() >= PAGE_SIZE {
            return Err(format!("the name has {PAGE_SIZE} or more records; delete some"));
        }
        // Callers delete from this list, so it does not rely on the filter.
        records.retain(|record| is_same(&record.name, name));
        Ok(records)
    }

    async fn delete(&self, zone: &Zone, record: &Record) -> Result<(), String> {
        self.call("DELETE", &zone.path_of(record), &Value::Null).await.map(drop)
    }

    async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, String> {
        let body = self.call("GET", path, &Value::Null).await?;
        palisade_state::json::from_value(&body["result"]).map_err(|error| {
            format!("cannot read Cloudflare's response: {}", self.quote(&error.to_string()))
        })
    }

    async fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let request = Request::new(method, format!("{}/{path}", self.url))
            .header("authorization", format!("Bearer {}", self.token))
            .json(body);
        let sent = self.http.send(request).await;
        let response =
            sent.map_err(|error| format!("cannot reach Cloudflare: {}", error.message))?;
        // The response to a deletion need not have `success`.
        if response.is_success() && response.body["success"] != false {
            return Ok(response.body);
        }

        let mut why = format!("Cloudflare responded with status {}", response.status);
        let message = text(&response.body, "/errors/0/message");
        if !message.is_empty() {
            why.push_str(&format!(": {}", self.quote(message)));
        }
        if matches!(response.status, 401 | 403) {
            why.push_str(&format!("; {PERMISSIONS}"));
        }
        Err(why)
    }

    /// Errors are stored, and tenants read them.
    fn quote(&self, message: &str) -> String {
        let message = message.replace(self.token, "(the token)");
        message.chars().filter(|letter| !letter.is_control()).take(MESSAGE_CHARS_MAX).collect()
    }
}

fn refuse_alias(records: &[Record]) -> Result<(), String> {
    if records.iter().any(|record| record.kind == "CNAME") {
        return Err(
            "the name has a CNAME record at Cloudflare; delete it, or use a hook".to_owned()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use palisade_test_support::serve_http;

    use super::*;

    #[tokio::test]
    async fn an_international_name_is_found_although_cloudflare_returns_it_in_unicode() {
        let url = serve_http(|request| {
            let result = match request.target.split_once('?') {
                Some(("/zones", "name=b%C3%BCcher.test&status=active")) => {
                    json!([{"id": "z", "name": "bücher.test"}])
                }
                Some(("/zones/z/dns_records", _)) => {
                    json!([{"id": "r", "type": "TXT", "name": "_acme-challenge.bücher.test", "ttl": 1}])
                }
                _ => json!([]),
            };
            (200, json!({"result": result}).to_string())
        });

        let (api, name) = (Api::new(&url, "token"), "_acme-challenge.xn--bcher-kva.test");
        let zone = api.zone_of(name).await.unwrap();
        assert_eq!(api.records(&zone, name).await.unwrap().len(), 1);
    }
}
