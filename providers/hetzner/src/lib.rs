//! Adapters for Hetzner's two APIs: Cloud rents virtual machines, and Robot manages dedicated servers.

mod cloud;
mod dev;
mod rescue;
mod robot;

pub use crate::{cloud::HetznerCloud, dev::DevCloud, robot::HetznerRobot};

/// The first host of an IPv6 network such as `2001:db8::/64`, which is the address that Hetzner's images take.
fn first_host(network: &str) -> Option<String> {
    let base: std::net::Ipv6Addr = network.split('/').next()?.parse().ok()?;
    Some(std::net::Ipv6Addr::from_bits(base.to_bits() | 1).to_string())
}

/// A name under which a public key is registered.
fn key_name(key: &str) -> String {
    use sha2::Digest;
    format!("palisade-{:.16x}", sha2::Sha256::digest(key))
}
