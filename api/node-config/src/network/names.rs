//! The names that an instance on the cluster network can resolve, in both directions.
//!
//! A node's plan has the instances of many tenants, so each lookup starts from the profile of the one that asks.

use std::{collections::BTreeMap, net::Ipv4Addr};

use serde::{Deserialize, Serialize};

use super::{Member, Plan, Profile, Service};

/// Before a service's name, this gives the addresses of all its instances.
const ALL_INSTANCES_PREFIX: &str = "tasks.";

/// The names on one named network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Domain {
    /// The network's name under Compose, in lower case, such as `shop_default`.
    pub name: String,
    /// The names of its services, each with its key in [`Plan::services`].
    pub names: BTreeMap<String, String>,
}

/// The host name of a container that sets none. It holds the address, so no node has to be told of it.
#[must_use]
pub fn default_host_name(address: Ipv4Addr) -> String {
    format!("ip-{}", address.to_string().replace('.', "-"))
}

/// The names of apps and workloads have hyphens where those of a Compose file have underscores.
fn is_same_name(one: &str, other: &str) -> bool {
    one.replace('_', "-") == other.replace('_', "-")
}

fn workload_of(key: &str) -> &str {
    key.split_once('/').map_or(key, |(_, workload)| workload)
}

fn split_number(label: &str) -> Option<(&str, u64)> {
    let (stem, number) = label.rsplit_once('-')?;
    Some((stem, number.parse().ok()?))
}

impl Plan {
    /// The addresses of a name, in lower case and without a final dot, for the instances of a profile. `None` if the
    /// network does not have the name.
    ///
    /// For each of [`Profile::names`], such as `db`: `db` is the virtual address, `tasks.db` is all instances, and
    /// `db-2` is one instance. The number follows the first label, as in `db-2.shop.palisade`.
    ///
    /// As under Compose, a container also has its host name and a name such as `shop-db-1`, and the name of a network
    /// can follow.
    #[must_use]
    pub fn resolve(&self, profile: &str, name: &str) -> Option<Vec<Ipv4Addr>> {
        let profile = self.profiles.get(profile)?;
        let service = |name: &str| self.services.get(profile.names.get(name)?);
        if let Some(service) = service(name) {
            return Some(vec![service.address]);
        }
        if let Some(service) = name.strip_prefix(ALL_INSTANCES_PREFIX).and_then(service) {
            return Some(service.members.iter().map(|member| member.address).collect());
        }
        if let Some(address) = self.host(profile, name).or_else(|| self.in_domain(profile, name)) {
            return Some(vec![address]);
        }

        let (label, domain) = name.split_at(name.find('.').unwrap_or(name.len()));
        let (stem, number) = split_number(label)?;
        let members = &service(&format!("{stem}{domain}"))?.members;
        let numbered = members.iter().filter(|member| member.number == number);
        Some(numbered.map(|member| member.address).collect())
    }

    /// A name of an address that [`Plan::resolve`] leads back to it. `None` if the profile may not know the address.
    #[must_use]
    pub fn name_of(&self, profile: &str, address: Ipv4Addr) -> Option<String> {
        let profile = self.profiles.get(profile)?;
        for domain in self.domains_of(profile) {
            for (key, service) in self.services_in(domain) {
                let workload = workload_of(key);
                if let Some(member) = service.members.iter().find(|one| one.address == address) {
                    let number = member.replica.unwrap_or(member.number);
                    return Some(format!("{workload}-{number}.{}", domain.name));
                }
            }
        }
        let mut names = profile.names.iter();
        let is_its_service = |key| self.services.get(key).is_some_and(|one| one.address == address);
        match names.find(|(_, key)| is_its_service(*key)) {
            Some((name, _)) => Some(name.clone()),
            None => self.is_known_to(profile, address).then(|| default_host_name(address)),
        }
    }

    fn domains_of<'a>(&'a self, profile: &'a Profile) -> impl Iterator<Item = &'a Domain> {
        profile.accepts.iter().filter_map(|key| self.domains.get(key))
    }

    fn services_in<'a>(
        &'a self,
        domain: &'a Domain,
    ) -> impl Iterator<Item = (&'a str, &'a Service)> {
        domain.names.values().filter_map(|key| Some((key.as_str(), self.services.get(key)?)))
    }

    /// Whether the address is of an instance that shares a network with the profile, or one of them requires the other.
    fn is_known_to(&self, profile: &Profile, address: Ipv4Addr) -> bool {
        let mut groups = profile.accepts.iter().filter_map(|key| self.groups.get(key));
        let services = profile.names.values().filter_map(|key| self.services.get(key));
        groups.any(|group| group.contains(&address))
            || services.flat_map(|service| &service.members).any(|one| one.address == address)
    }

    /// The address in a [`default_host_name`].
    fn host(&self, profile: &Profile, name: &str) -> Option<Ipv4Addr> {
        let address = name.strip_prefix("ip-")?.replace('-', ".").parse().ok()?;
        (default_host_name(address) == name && self.is_known_to(profile, address))
            .then_some(address)
    }

    /// The address of `PROJECT-SERVICE-1`, or of any name that is followed by that of a network.
    fn in_domain(&self, profile: &Profile, name: &str) -> Option<Ipv4Addr> {
        for domain in self.domains_of(profile) {
            let mut splits = name.match_indices('.').map(|(at, _)| (&name[..at], &name[at + 1..]));
            let found = match splits.find(|(_, network)| is_same_name(network, &domain.name)) {
                Some((own, _)) => match domain.names.get(own) {
                    Some(key) => self.services.get(key).map(|service| service.address),
                    None => self.container(domain, own).or_else(|| self.host(profile, own)),
                },
                None => self.container(domain, name),
            };
            if found.is_some() {
                return found;
            }
        }
        None
    }

    fn container(&self, domain: &Domain, name: &str) -> Option<Ipv4Addr> {
        let (workload, number) = split_number(name)?;
        let mut services = self.services_in(domain);
        let (_, service) = services.find(|(key, _)| is_same_name(workload_of(key), workload))?;
        let has_number =
            |member: &&Member| member.number == number || member.replica == Some(number);
        service.members.iter().find(has_number).map(|member| member.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_has_a_name_for_itself_for_all_instances_and_for_each() {
        let plan: Plan = serde_json::from_str(
            r#"{"profiles": {"p": {"names": {"db": "t/db", "db.t.palisade": "t/db"}}},
                "services": {"t/other": {"address": "10.9.0.2"}, "t/db": {"address": "10.9.0.1", "members": [
                    {"number": 1, "address": "10.0.0.2", "ready": true},
                    {"number": 2, "address": "10.0.1.2", "ready": false}]}}}"#,
        )
        .unwrap();
        let resolve = |name| format!("{:?}", plan.resolve("p", name));
        assert_eq!(resolve("db"), "Some([10.9.0.1])");
        assert_eq!(resolve("tasks.db"), "Some([10.0.0.2, 10.0.1.2])");
        assert_eq!(resolve("db-2"), "Some([10.0.1.2])");
        assert_eq!(resolve("db-1.t.palisade"), "Some([10.0.0.2])");
        assert_eq!(resolve("db-3"), "Some([])");
        for unknown in ["other", "db-x", "db-1.example.com", "", "-1"] {
            assert_eq!(resolve(unknown), "None", "{unknown}");
        }
    }

    /// The tenants `a` and `b` each have an app `my-shop` on one node. That of `a` also has the network `back`.
    fn two_tenants() -> Plan {
        let member = |address: &str| serde_json::json!([{"number": 2, "replica": 1, "address": address, "ready": true}]);
        serde_json::from_value(serde_json::json!({
            "profiles": {
                "a": {"accepts": ["a/default"], "names": {"my_web": "a/my-shop-my-web"}},
                "b": {"accepts": ["b/default"], "names": {"my_web": "b/my-shop-my-web"}},
            },
            "groups": {"a/default": ["10.0.0.2", "10.0.0.9"], "a/back": ["10.0.0.3"], "b/default": ["10.0.0.4"]},
            "domains": {
                "a/default": {"name": "my-shop_default", "names": {"my_web": "a/my-shop-my-web"}},
                "a/back": {"name": "my-shop_back", "names": {"db": "a/my-shop-db"}},
                "b/default": {"name": "my-shop_default", "names": {"my_web": "b/my-shop-my-web"}},
            },
            "services": {
                "a/my-shop-my-web": {"address": "10.9.0.1", "members": member("10.0.0.2")},
                "a/my-shop-db": {"address": "10.9.0.2", "members": member("10.0.0.3")},
                "b/my-shop-my-web": {"address": "10.9.0.3", "members": member("10.0.0.4")},
            },
        }))
        .unwrap()
    }

    #[test]
    fn the_names_of_compose_lead_only_to_the_own_networks() {
        let plan = two_tenants();
        for (profile, name, expected) in [
            ("a", "my_shop-my_web-1", "10.0.0.2"),
            ("a", "my-shop-my-web-2.my-shop_default", "10.0.0.2"),
            ("a", "my_web.my_shop_default", "10.9.0.1"),
            ("a", "ip-10-0-0-9", "10.0.0.9"),
            ("b", "my_shop-my_web-1", "10.0.0.4"),
            ("b", "my_web.my_shop_default", "10.9.0.3"),
        ] {
            let expected = vec![expected.parse::<Ipv4Addr>().unwrap()];
            assert_eq!(plan.resolve(profile, name), Some(expected), "{profile} {name}");
        }
        for name in [
            "my-shop-db-1",
            "db.my-shop_back",
            "db.my-shop_default",
            "my_web.my-shop_back",
            "my-shop-my-web-3",
            "ip-10-0-0-3",
            "ip-10-0-0-4.my-shop_default",
            "ip-10.0.0.2",
        ] {
            assert_eq!(plan.resolve("a", name), None, "{name}");
        }
    }

    #[test]
    fn an_address_has_a_name_that_leads_back_to_it_but_not_for_a_stranger() {
        let plan = two_tenants();
        for (address, name) in [
            ("10.0.0.2", "my-shop-my-web-1.my-shop_default"),
            ("10.0.0.9", "ip-10-0-0-9"),
            ("10.9.0.1", "my_web"),
        ] {
            let address = address.parse().unwrap();
            assert_eq!(plan.name_of("a", address).as_deref(), Some(name));
            assert_eq!(plan.resolve("a", name), Some(vec![address]));
            assert_eq!(plan.name_of("b", address), None);
        }
        assert_eq!(plan.name_of("a", [10, 0, 0, 3].into()), None);
    }
}
