//! The failure domains of a server: its host and its optional zone.
//!
//! A zone is a group of hosts that may fail together, such as a rack or an availability zone. Zones contain hosts, so
//! equal host names in different zones denote different hosts.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use stela_proto::common as pb;

use crate::code::Malformed;

/// The maximum length of a zone name, which is that of a Kubernetes label value.
const MAX_ZONE_BYTES: usize = 63;
/// The maximum length of a host name, which is that of a DNS name.
const MAX_HOST_BYTES: usize = 253;

/// The reason why a string is not a valid name of a failure domain.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LocalityError {
    /// The zone name is invalid.
    #[error("invalid zone {0:?}: it must have at most 63 letters, digits, '-', '_' or '.'")]
    Zone(String),
    /// The host name is invalid.
    #[error("invalid host {0:?}: it must have at most 253 letters, digits, '-', '_', '.' or ':'")]
    Host(String),
}

/// The name of a zone. The empty name, which is the default, stands for no zone.
///
/// The name is stored inline, so that table options can be copied.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Zone([u8; MAX_ZONE_BYTES]);

impl Zone {
    /// The zone of a server that has none.
    pub const NONE: Self = Self([0; MAX_ZONE_BYTES]);

    /// Returns the name, which is empty for [`Self::NONE`].
    #[must_use]
    pub fn as_str(&self) -> &str {
        let length = self.0.iter().position(|byte| *byte == 0).unwrap_or(MAX_ZONE_BYTES);
        std::str::from_utf8(&self.0[..length]).unwrap_or_default()
    }

    /// Returns whether this is [`Self::NONE`].
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.0[0] == 0
    }
}

impl Default for Zone {
    fn default() -> Self {
        Self::NONE
    }
}

impl FromStr for Zone {
    type Err = LocalityError;

    fn from_str(name: &str) -> Result<Self, LocalityError> {
        if name.len() > MAX_ZONE_BYTES || !name.bytes().all(is_name_byte) {
            return Err(LocalityError::Zone(name.to_owned()));
        }

        let mut zone = Self::NONE;
        zone.0[..name.len()].copy_from_slice(name.as_bytes());
        Ok(zone)
    }
}

impl TryFrom<String> for Zone {
    type Error = LocalityError;

    fn try_from(name: String) -> Result<Self, LocalityError> {
        name.parse()
    }
}

impl From<Zone> for String {
    fn from(zone: Zone) -> Self {
        zone.as_str().to_owned()
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Zone({:?})", self.as_str())
    }
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)
}

/// The failure domains of a server.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Locality {
    /// The zone.
    pub zone: Zone,
    /// The name of the host, or an empty string if the host is that of the server's address.
    pub host: String,
}

impl Locality {
    /// Validates the names of a zone and a host. Either may be empty.
    ///
    /// # Errors
    /// Fails if a name is too long or has an invalid character.
    pub fn new(zone: &str, host: &str) -> Result<Self, LocalityError> {
        if host.len() > MAX_HOST_BYTES
            || !host.bytes().all(|byte| is_name_byte(byte) || byte == b':')
        {
            return Err(LocalityError::Host(host.to_owned()));
        }
        Ok(Self { zone: zone.parse()?, host: host.to_owned() })
    }

    /// Returns whether neither a zone nor a host is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.zone.is_none() && self.host.is_empty()
    }

    /// Returns this locality with the host filled in from the server's address, unless it is already set.
    #[must_use]
    pub fn resolve(&self, endpoint: &str) -> Self {
        let host = match self.host.as_str() {
            "" => endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host),
            host => host,
        };
        Self { zone: self.zone, host: host.trim_matches(['[', ']']).to_ascii_lowercase() }
    }
}

impl From<&Locality> for pb::Locality {
    fn from(locality: &Locality) -> Self {
        Self { zone: locality.zone.into(), host: locality.host.clone() }
    }
}

impl TryFrom<&pb::Locality> for Locality {
    type Error = Malformed;

    fn try_from(locality: &pb::Locality) -> Result<Self, Malformed> {
        Self::new(&locality.zone, &locality.host).map_err(|_| Malformed("locality"))
    }
}

/// Returns whether `endpoint` is the address `server`, or is on the host `server`.
#[must_use]
pub fn is_on_server(endpoint: &str, server: &str) -> bool {
    endpoint == server || endpoint.rsplit_once(':').is_some_and(|(host, _)| host == server)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_names_are_validated_and_stored_as_strings() {
        for name in ["", "eu-west-1a", "Rack_7.b", &"z".repeat(MAX_ZONE_BYTES)] {
            let zone: Zone = name.parse().unwrap();
            let json = serde_json::to_string(&zone).unwrap();
            assert_eq!((zone.as_str(), zone.is_none()), (name, name.is_empty()));
            assert_eq!(json, format!("\"{name}\""));
            assert_eq!(serde_json::from_str::<Zone>(&json).unwrap(), zone);
        }
        for name in ["a b", "a,b", "z\u{fc}rich", "a\0", &"z".repeat(MAX_ZONE_BYTES + 1)] {
            assert_eq!(name.parse::<Zone>(), Err(LocalityError::Zone(name.into())));
        }
    }

    #[test]
    fn the_host_defaults_to_that_of_the_address() {
        let host = |host, endpoint| Locality::new("a", host).unwrap().resolve(endpoint).host;
        assert_eq!(host("", "10.0.0.1:9527"), "10.0.0.1");
        assert_eq!(host("", "[fd00::1]:9527"), "fd00::1");
        assert_eq!(host("", "DB1.example:9527"), "db1.example");
        assert_eq!(host("node-3", "10.0.0.1:9527"), "node-3");
        assert_eq!(Locality::new("", "a b"), Err(LocalityError::Host("a b".into())));
    }
}
