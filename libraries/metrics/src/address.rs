//! The address at which an agent serves its metrics.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

/// Where an agent serves its metrics: `off`, `PORT` or `IP:PORT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Address {
    /// Nowhere.
    #[default]
    Off,
    /// At this port of the node's address.
    Port(u16),
    /// At this IP address and port.
    Socket(SocketAddr),
}

impl Address {
    /// The `host:port` at which another machine reaches it, given the node's address. `None` if it is off or on loopback
    /// while the node is not.
    #[must_use]
    pub fn target(self, node: &str) -> Option<String> {
        let node_ip = node.parse::<IpAddr>().ok();
        let on_node = |port| match node_ip {
            Some(ip) => Some(SocketAddr::new(ip, port).to_string()),
            None => (!node.is_empty()).then(|| format!("{node}:{port}")),
        };
        match self {
            Self::Off => None,
            Self::Port(port) => on_node(port),
            Self::Socket(socket) if socket.ip().is_unspecified() => on_node(socket.port()),
            Self::Socket(socket) if socket.ip().is_loopback() && node_ip != Some(socket.ip()) => {
                None
            }
            Self::Socket(socket) => Some(socket.to_string()),
        }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text, text.parse::<u16>(), text.parse::<SocketAddr>()) {
            ("off", ..) => Ok(Self::Off),
            (_, Ok(port @ 1..), _) => Ok(Self::Port(port)),
            (.., Ok(socket)) if socket.port() > 0 => Ok(Self::Socket(socket)),
            _ => Err(format!(
                "{text:?} is not a metrics address: use a port of the node's address (7490), IP:PORT \
                 (0.0.0.0:7490) or `off`"
            )),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::Port(port) => port.fmt(f),
            Self::Socket(socket) => socket.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_leads_to_a_target() {
        for (text, node, target) in [
            ("off", "192.0.2.1", None),
            ("7490", "192.0.2.1", Some("192.0.2.1:7490")),
            ("7490", "2001:db8::1", Some("[2001:db8::1]:7490")),
            ("7490", "", None),
            ("0.0.0.0:9", "a.test", Some("a.test:9")),
            ("[::]:9", "192.0.2.1", Some("192.0.2.1:9")),
            ("192.0.2.7:9", "192.0.2.1", Some("192.0.2.7:9")),
            ("127.0.0.1:9", "192.0.2.1", None),
            ("127.0.0.1:9", "127.0.0.1", Some("127.0.0.1:9")),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!(address.to_string(), text);
            assert_eq!(address.target(node).as_deref(), target, "{text} on {node}");
        }
        for bad in ["", "0", "65536", ":7490", "0.0.0.0:0", "a.test:9", "http://192.0.2.1:9", "on"]
        {
            assert!(bad.parse::<Address>().unwrap_err().contains("IP:PORT"), "{bad}");
        }
    }
}
