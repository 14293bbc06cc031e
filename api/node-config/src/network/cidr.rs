//! A range of IPv4 addresses in CIDR notation.

use std::{fmt, net::Ipv4Addr, str::FromStr};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// A range of IPv4 addresses, such as `10.208.0.0/12`. Unlike an [`Ipv4Net`], it never has host bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Cidr(Ipv4Net);

impl Cidr {
    /// The range of this prefix length that contains `address`. A length above 32 counts as 32.
    #[must_use]
    pub fn new(address: Ipv4Addr, prefix: u8) -> Self {
        Self(Ipv4Net::new_assert(address, prefix.min(32)).trunc())
    }

    /// The prefix length.
    #[must_use]
    pub fn prefix(self) -> u8 {
        self.0.prefix_len()
    }

    /// Its lowest address.
    #[must_use]
    pub fn first(self) -> Ipv4Addr {
        self.0.network()
    }

    /// Its highest address.
    #[must_use]
    pub fn last(self) -> Ipv4Addr {
        self.0.broadcast()
    }

    /// Its first host, which is the gateway of a subnet.
    #[must_use]
    pub fn gateway(self) -> Ipv4Addr {
        self.first().to_bits().saturating_add(1).into()
    }

    /// Whether it contains this address.
    #[must_use]
    pub fn contains(self, address: Ipv4Addr) -> bool {
        self.0.contains(&address)
    }

    /// Whether the two have an address in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.first()) || other.contains(self.first())
    }
}

impl FromStr for Cidr {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The parser of `ipnet` would take `010` for ten, which other programs read as octal.
        let parts = text.split_once('/').and_then(|(address, prefix)| {
            Some((address.parse::<Ipv4Addr>().ok()?, prefix.parse::<u8>().ok()?))
        });
        let Some((address, prefix)) = parts.filter(|(_, prefix)| *prefix <= 32) else {
            return Err(format!("{text:?} is not an IPv4 range, such as 10.208.0.0/12"));
        };
        let range = Self::new(address, prefix);
        match range.first() == address {
            true => Ok(range),
            false => Err(format!("{text} does not start a range; did you mean {range}?")),
        }
    }
}

impl TryFrom<String> for Cidr {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Cidr> for String {
    fn from(range: Cidr) -> Self {
        range.to_string()
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_parse_and_overlap() {
        let range = |text: &str| text.parse::<Cidr>().unwrap();
        assert_eq!(range("10.208.0.0/12").last(), Ipv4Addr::new(10, 223, 255, 255));
        assert!(range("0.0.0.0/0").overlaps(range("255.255.255.255/32")));
        assert!(range("10.210.3.0/24").overlaps(range("10.208.0.0/12")));
        assert!(!range("10.224.0.0/24").overlaps(range("10.208.0.0/12")));
        for bad in ["10.0.0.0", "10.0.0.0/33", "fd00::/64", "10.0.0.1/24", "/8"] {
            assert!(bad.parse::<Cidr>().is_err(), "{bad}");
        }
    }
}
