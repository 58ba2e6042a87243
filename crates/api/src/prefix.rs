//! IPv4 CIDR ranges, such as 10.42.0.0/16.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

pub use ipnet::Ipv6Net;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An IPv4 prefix whose host bits are zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ipv4Net {
    address: Ipv4Addr,
    length: u8,
}

/// Why a CIDR range is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PrefixError {
    /// Not of the form `A.B.C.D/N`.
    #[error("{0:?} is not an IPv4 prefix: write it as 10.42.0.0/16")]
    Malformed(String),
    /// More than 32 bits.
    #[error("prefix length {0} is longer than 32")]
    TooLong(u8),
}

impl Ipv4Net {
    /// The prefix of `length` bits that contains `address`.
    pub fn new(address: Ipv4Addr, length: u8) -> Result<Self, PrefixError> {
        if length > 32 {
            return Err(PrefixError::TooLong(length));
        }
        Ok(Self::around(address, length))
    }

    /// Like `new`, for a length that is known to be at most 32.
    pub const fn around(address: Ipv4Addr, length: u8) -> Self {
        Self { address: Ipv4Addr::from_bits(address.to_bits() & mask(length)), length }
    }

    /// The /32 range of a single address.
    pub const fn host(address: Ipv4Addr) -> Self {
        Self { address, length: 32 }
    }

    /// First address of the prefix.
    pub const fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Last address of the prefix.
    pub const fn last(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.address.to_bits() | !mask(self.length))
    }

    /// Length in bits.
    pub const fn length(&self) -> u8 {
        self.length
    }

    /// Whether the range contains `address`.
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        u32::from(address) & mask(self.length) == u32::from(self.address)
    }

    /// Whether the two ranges share an address.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(other.address) || other.contains(self.address)
    }
}

const fn mask(length: u8) -> u32 {
    if length == 0 { 0 } else { u32::MAX << (32 - length as u32) }
}

impl FromStr for Ipv4Net {
    type Err = PrefixError;

    fn from_str(text: &str) -> Result<Self, PrefixError> {
        let malformed = || PrefixError::Malformed(text.to_owned());
        let (address, length) = text.split_once('/').ok_or_else(malformed)?;
        Self::new(address.parse().map_err(|_| malformed())?, length.parse().map_err(|_| malformed())?)
    }
}

impl fmt::Display for Ipv4Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.length)
    }
}

impl Serialize for Ipv4Net {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Ipv4Net {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        String::deserialize(input)?.parse().map_err(serde::de::Error::custom)
    }
}

impl fmt::Debug for Ipv4Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_mask_host_bits() {
        let net: Ipv4Net = "10.42.7.9/24".parse().unwrap();
        assert_eq!(net.to_string(), "10.42.7.0/24");
        assert!(net.contains(Ipv4Addr::new(10, 42, 7, 255)));
        assert!(!net.contains(Ipv4Addr::new(10, 42, 8, 0)));
        assert!("0.0.0.0/0".parse::<Ipv4Net>().unwrap().overlaps(&net));
    }

    #[test]
    fn bad_prefixes_say_how_to_write_one() {
        for text in ["", "10.42.0.0", "10.42.0.0/33", "10.42.0/16", "a/b"] {
            assert!(text.parse::<Ipv4Net>().is_err(), "{text}");
        }
    }
}
