//! An address range in the router's files and messages, where it is an object and not a string.

use std::net::Ipv4Addr;

use palisade_node_config::network::Cidr;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
struct Fields {
    network: Ipv4Addr,
    prefix: u8,
}

impl Fields {
    fn of(range: &Cidr) -> Self {
        Self { network: range.first(), prefix: range.prefix() }
    }

    fn range(self) -> Cidr {
        Cidr::new(self.network, self.prefix)
    }
}

pub(crate) mod range {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(range: &Cidr, to: S) -> Result<S::Ok, S::Error> {
        Fields::of(range).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Cidr, D::Error> {
        Fields::deserialize(from).map(Fields::range)
    }
}

pub(crate) mod ranges {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(ranges: &[Cidr], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(ranges.iter().map(Fields::of))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Cidr>, D::Error> {
        Ok(Vec::deserialize(from)?.into_iter().map(Fields::range).collect())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::Config;

    #[test]
    fn a_configuration_keeps_its_stored_form() {
        let peer = json!({
            "publicKey": "k", "address": "10.208.0.2", "endpoints": [],
            "subnets": [{"network": "10.210.2.0", "prefix": 24}],
        });
        let stored = json!({
            "dir": "/d", "range": {"network": "10.208.0.0", "prefix": 12}, "address": "10.208.0.1",
            "port": 1, "mtu": 1420, "userspace": false, "check": 0, "peers": {"b": peer},
        });
        let config: Config = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(config.label(), "Palisade: 10.208.0.1 in 10.208.0.0/12, port 1, MTU 1420");
        assert_eq!(json!(config), stored);
    }
}
