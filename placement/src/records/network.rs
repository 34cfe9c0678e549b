//! IP networks, as exports and the service address name them.

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use thiserror::Error;

/// An address with the length of a prefix, as `10.0.0.0/24`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct Network {
    /// The address as it was given, with its host bits.
    pub address: IpAddr,
    /// The length of the prefix.
    pub bits: u8,
}

/// The text is no [`Network`].
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error(
    "{0:?} is not an address or network such as 10.0.0.7, 10.0.0.0/24 or fd00::/64; host names do not work here"
)]
pub struct NotANetwork(String);

impl Network {
    /// Whether an address lies in this network. An IPv4-mapped IPv6 address counts as the IPv4 address.
    pub fn contains(&self, address: IpAddr) -> bool {
        IpNet::new(self.address, self.bits).is_ok_and(|network| network.contains(&address.to_canonical()))
    }
}

/// `IpNet`'s own parser takes neither brackets nor a bare address, and takes octets with leading zeros, which are ambiguous.
fn parse_network(text: &str) -> Option<IpNet> {
    match text.split_once('/') {
        Some((address, prefix_len)) => IpNet::new(parse_address(address)?, prefix_len.parse().ok()?).ok(),
        None => parse_address(text).map(IpNet::from),
    }
}

fn parse_address(text: &str) -> Option<IpAddr> {
    text.trim_start_matches('[').trim_end_matches(']').parse().ok()
}

impl FromStr for Network {
    type Err = NotANetwork;

    fn from_str(text: &str) -> Result<Self, NotANetwork> {
        let network = parse_network(text.trim()).ok_or_else(|| NotANetwork(text.to_owned()))?;
        Ok(Self { address: network.addr(), bits: network.prefix_len() })
    }
}

impl TryFrom<String> for Network {
    type Error = NotANetwork;

    fn try_from(text: String) -> Result<Self, NotANetwork> {
        text.parse()
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.bits)
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.to_string()
    }
}
