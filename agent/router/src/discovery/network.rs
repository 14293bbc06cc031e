//! The names of the cluster network, for the instances that are on it. There is no I/O here.

use std::net::{IpAddr, Ipv4Addr};

use super::{Plan, resolv_conf::OWN_DOMAIN};

impl Plan {
    /// The id of the instance that has this address on the cluster network. The node's rules keep others from using it.
    pub(super) fn instance_on_network(&self, address: IpAddr) -> Option<&String> {
        let mut instances = self.network.instances.iter();
        instances.find(|(_, one)| IpAddr::V4(one.address) == address).map(|(id, _)| id)
    }

    /// Whether the instance may reach nothing outside the network, not even through DNS.
    pub(super) fn is_internal(&self, id: &str) -> bool {
        let attachment = self.network.instances.get(id);
        attachment
            .and_then(|one| self.network.profiles.get(&one.profile))
            .is_some_and(|one| one.internal)
    }

    /// The name of an address for a reverse lookup by this instance. `None` if it may not know the address.
    pub(super) fn name_on_network(&self, id: &str, address: Ipv4Addr) -> Option<String> {
        self.network.name_of(&self.network.instances.get(id)?.profile, address)
    }

    /// The addresses of a name, as this instance sees it. `None` if the network does not have the name for it.
    pub(super) fn on_network(&self, id: &str, labels: &[&str]) -> Option<Vec<Ipv4Addr>> {
        let own = self.network.instances.get(id)?;
        let name = labels.strip_suffix(&OWN_DOMAIN).unwrap_or(labels).join(".");
        let key = self.network.profiles.get(&own.profile)?.names.get(&name);
        // An instance must reach itself before it is healthy, and some programs listen on their service's name.
        if let Some(service) = key.and_then(|key| self.network.services.get(key))
            && let Some(itself) = service.members.iter().find(|one| one.address == own.address)
            && (!itself.ready || service.members.len() == 1)
        {
            return Some(vec![own.address]);
        }
        self.network.resolve(&own.profile, &name)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_instance_has_the_names_of_its_profile_and_reaches_itself_before_it_is_ready() {
        let member = |number: u8, ready| json!({"number": number, "address": format!("10.0.0.{number}"), "ready": ready});
        let at = |number: u8, profile| json!({"address": format!("10.0.0.{number}"), "profile": profile});
        let plan: Plan = serde_json::from_value(json!({"network": {
            "instances": {"a": at(2, "db"), "b": at(3, "db"), "c": at(4, "other")},
            "profiles": {"db": {"names": {"db": "t/db"}}, "other": {"internal": true}},
            "services": {"t/db": {"address": "10.9.0.1", "members": [member(2, true), member(3, false)]}},
        }}))
        .unwrap();
        for (id, name, expected) in [
            ("a", "db", "Some([10.9.0.1])"),
            ("a", "db.in.instance.palisade", "Some([10.9.0.1])"),
            ("a", "db-3", "Some([10.0.0.3])"),
            ("b", "db", "Some([10.0.0.3])"),
            ("c", "db", "None"),
            ("on-node-ports", "db", "None"),
        ] {
            let labels: Vec<_> = name.split('.').collect();
            assert_eq!(format!("{:?}", plan.on_network(id, &labels)), expected, "{id} {name}");
        }
        assert!(plan.is_internal("c") && !plan.is_internal("a"));
        assert_eq!(plan.instance_on_network([10, 0, 0, 3].into()).unwrap(), "b");
    }
}
