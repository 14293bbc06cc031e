//! Which addresses webhooks may connect to.
//!
//! # Invariants
//! - `EVT-4` Nothing is sent to a non-public address unless the settings allow its range. The check applies to the
//!   address that is connected to, never to a host name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};

/// Parses a range of addresses, such as `10.0.0.0/8`.
///
/// # Errors
/// It is not one. Unlike the parser of `ipnet`, this refuses `010`, which other programs read as octal.
pub fn parse_range(text: &str) -> Result<IpNet, String> {
    text.split_once('/')
        .and_then(|(base, bits)| IpNet::new(base.parse().ok()?, bits.parse().ok()?).ok())
        .ok_or_else(|| format!("{text:?} is not an address range such as 10.0.0.0/8 or fd00::/8"))
}

/// The non-public IPv4 ranges (IANA Special-Purpose Address Registry; RFC 6890), including multicast.
const NOT_PUBLIC: [(Ipv4Addr, u8); 16] = [
    (Ipv4Addr::new(0, 0, 0, 0), 8),
    (Ipv4Addr::new(10, 0, 0, 0), 8),
    (Ipv4Addr::new(100, 64, 0, 0), 10),
    (Ipv4Addr::new(127, 0, 0, 0), 8),
    // Link-local, which includes cloud metadata services.
    (Ipv4Addr::new(169, 254, 0, 0), 16),
    (Ipv4Addr::new(172, 16, 0, 0), 12),
    (Ipv4Addr::new(192, 0, 0, 0), 24),
    (Ipv4Addr::new(192, 0, 2, 0), 24),
    (Ipv4Addr::new(192, 31, 196, 0), 24),
    (Ipv4Addr::new(192, 88, 99, 0), 24),
    (Ipv4Addr::new(192, 168, 0, 0), 16),
    (Ipv4Addr::new(198, 18, 0, 0), 15),
    (Ipv4Addr::new(198, 51, 100, 0), 24),
    (Ipv4Addr::new(203, 0, 113, 0), 24),
    (Ipv4Addr::new(224, 0, 0, 0), 4),
    (Ipv4Addr::new(240, 0, 0, 0), 4),
];

fn is_public_v4(address: Ipv4Addr) -> bool {
    !NOT_PUBLIC.iter().any(|&(base, bits)| Ipv4Net::new_assert(base, bits).contains(&address))
}

/// The IPv4 address that an IPv6 one leads to: NAT64 (RFC 6052) and 6to4 (RFC 3056).
fn leads_to(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let [a, b, c, d, e, f, g, h] = address.segments();
    let v4 = |high: u16, low: u16| Ipv4Addr::from_bits(u32::from(high) << 16 | u32::from(low));
    match (a, b) {
        (0x64, 0xff9b) if [c, d, e, f] == [0; 4] => Some(v4(g, h)),
        (0x2002, high) => Some(v4(high, c)),
        _ => None,
    }
}

fn is_public_v6(address: Ipv6Addr) -> bool {
    if let Some(v4) = leads_to(address) {
        return is_public_v4(v4);
    }
    let [a, b, ..] = address.segments();
    let is_global_unicast = a & 0xe000 == 0x2000;
    // 2001::/23 is for protocol assignments such as Teredo. The others are for documentation.
    let is_special = (a == 0x2001 && (b < 0x200 || b == 0xdb8)) || (a & 0xfff0 == 0x3ff0);
    is_global_unicast && !is_special
}

/// `EVT-4` Whether an address may be connected to.
#[must_use]
pub(crate) fn may_reach(address: IpAddr, allowed: &[IpNet]) -> bool {
    let address = address.to_canonical();
    let is_public = match address {
        IpAddr::V4(v4) => is_public_v4(v4),
        IpAddr::V6(v6) => is_public_v6(v6),
    };
    is_public || allowed.iter().any(|range| range.contains(&address))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn may(address: &str, allowed: &[&str]) -> bool {
        let allowed: Vec<_> = allowed.iter().map(|range| parse_range(range).unwrap()).collect();
        may_reach(address.parse().unwrap(), &allowed)
    }

    #[test]
    fn addresses_that_are_not_public_are_refused() {
        for refused in [
            "0.0.0.0",
            "10.1.2.3",
            "100.64.0.1",
            "127.0.0.1",
            "127.255.0.9",
            "169.254.169.254",
            "172.16.0.1",
            "172.31.255.255",
            "192.168.1.1",
            "198.19.0.1",
            "224.0.0.1",
            "255.255.255.255",
            "192.0.2.1",
            "::",
            "::1",
            "fe80::1",
            "fd00:ec2::254",
            "fc00::1",
            "ff02::1",
            "::ffff:127.0.0.1",
            "::ffff:10.0.0.1",
            "::127.0.0.1",
            "64:ff9b::169.254.169.254",
            "2002:7f00:1::",
            "2002:a00:101::",
            "2001:db8::1",
            "2001::1",
            "2001:1ff::1",
            "3fff::1",
            "fec0::1",
        ] {
            assert!(!may(refused, &[]), "EVT-4: {refused}");
        }
        for public in [
            "1.1.1.1",
            "172.32.0.1",
            "100.128.0.1",
            "2606:4700::1111",
            "64:ff9b::1.1.1.1",
            "2001:4860::1",
        ] {
            assert!(may(public, &[]), "{public}");
        }
    }

    /// Checks the first and last address of each range, and its boundaries.
    #[test]
    fn each_range_that_is_not_public_is_refused_from_end_to_end() {
        for (first, last) in [
            ("0.0.0.0", "0.255.255.255"),
            ("10.0.0.0", "10.255.255.255"),
            ("100.64.0.0", "100.127.255.255"),
            ("127.0.0.0", "127.255.255.255"),
            ("169.254.0.0", "169.254.255.255"),
            ("172.16.0.0", "172.31.255.255"),
            ("192.0.0.0", "192.0.0.255"),
            ("192.0.2.0", "192.0.2.255"),
            ("192.31.196.0", "192.31.196.255"),
            ("192.88.99.0", "192.88.99.255"),
            ("192.168.0.0", "192.168.255.255"),
            ("198.18.0.0", "198.19.255.255"),
            ("198.51.100.0", "198.51.100.255"),
            ("203.0.113.0", "203.0.113.255"),
            ("224.0.0.0", "255.255.255.255"),
        ] {
            let [first, last]: [Ipv4Addr; 2] = [first, last].map(|end| end.parse().unwrap());
            let may = |bits: u32| may_reach(Ipv4Addr::from_bits(bits).into(), &[]);
            assert!(!may(first.to_bits()) && !may(last.to_bits()), "EVT-4: {first} to {last}");
            if first.to_bits() > 0 {
                assert!(may(first.to_bits() - 1), "before {first}");
            }
            if last.to_bits() < u32::MAX {
                assert!(may(last.to_bits() + 1), "behind {last}");
            }
        }
    }

    #[test]
    fn a_range_that_the_settings_name_is_let_through_and_no_more() {
        assert!(may("10.1.2.3", &["10.1.0.0/16"]) && may("::ffff:10.1.2.3", &["10.1.0.0/16"]));
        assert!(!may("10.2.2.3", &["10.1.0.0/16"]) && !may("127.0.0.1", &["10.1.0.0/16", "::/0"]));
        assert!(may("fd00::1", &["fd00::/8"]) && !may("fe80::1", &["fd00::/8"]));
        for wrong in ["10.0.0.0", "10.0.0.0/33", "a/8", "::/129", "010.0.0.0/8", ""] {
            assert!(parse_range(wrong).is_err(), "{wrong}");
        }
    }
}
