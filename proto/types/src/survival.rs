//! The failures that a group of servers survives, given their failure domains.

use stela_proto::nameserver as pb;

use crate::locality::Locality;

/// The largest failure domain that may be lost, whichever one it is. Each level includes the lower ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Survival {
    /// The loss of a single server may be fatal.
    Nothing,
    /// Any one tablet or nameserver may be lost.
    Server,
    /// Any one host may be lost.
    Host,
    /// Any one zone may be lost.
    Zone,
}

impl Survival {
    /// Returns the largest failure after which the remaining `servers` are still `sufficient`. The hosts must be
    /// [resolved](Locality::resolve).
    ///
    /// A server without a zone may be in any zone, so it is assumed to fail with each of them.
    #[must_use]
    pub fn of(servers: &[&Locality], sufficient: impl Fn(&[&Locality]) -> bool) -> Self {
        if servers.is_empty() {
            return Self::Nothing;
        }

        let mut survived = Self::Nothing;
        let mut remaining = Vec::with_capacity(servers.len());
        for domain in [Self::Server, Self::Host, Self::Zone] {
            // Each server is lost in turn, together with all servers that fail with it.
            for (lost_position, lost) in servers.iter().enumerate() {
                remaining.clear();
                for (position, other) in servers.iter().enumerate() {
                    if position != lost_position && !domain.also_fails(lost, other) {
                        remaining.push(*other);
                    }
                }
                if !sufficient(&remaining) {
                    return survived;
                }
            }
            survived = domain;
        }
        survived
    }

    /// Returns whether the loss of this failure domain of the server `lost` also takes down another server.
    fn also_fails(self, lost: &Locality, other: &Locality) -> bool {
        match self {
            Self::Nothing | Self::Server => false,
            Self::Host => {
                let may_share_zone =
                    lost.zone == other.zone || lost.zone.is_none() || other.zone.is_none();
                lost.host == other.host && may_share_zone
            }
            Self::Zone => other.zone == lost.zone || other.zone.is_none(),
        }
    }

    /// Names the failure, as in "survives the loss of any zone". `server` is `tablet` or `nameserver`.
    #[must_use]
    pub fn describe(self, server: &str) -> String {
        match self {
            Self::Nothing => "nothing".into(),
            Self::Server => format!("the loss of any {server}"),
            Self::Host => "the loss of any host".into(),
            Self::Zone => "the loss of any zone".into(),
        }
    }
}

impl From<Survival> for pb::Survival {
    fn from(survival: Survival) -> Self {
        match survival {
            Survival::Nothing => Self::SurvivesNothing,
            Survival::Server => Self::SurvivesServer,
            Survival::Host => Self::SurvivesHost,
            Survival::Zone => Self::SurvivesZone,
        }
    }
}

impl From<pb::Survival> for Survival {
    fn from(survival: pb::Survival) -> Self {
        match survival {
            pb::Survival::SurvivesNothing => Self::Nothing,
            pb::Survival::SurvivesServer => Self::Server,
            pb::Survival::SurvivesHost => Self::Host,
            pb::Survival::SurvivesZone => Self::Zone,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses servers of the form `zone/host`, of which `needed` must remain.
    fn survival(servers: &str, needed: usize) -> Survival {
        let names = servers.split_whitespace().map(|server| server.split_once('/').unwrap());
        let servers: Vec<_> =
            names.map(|(zone, host)| Locality::new(zone, host).unwrap()).collect();
        Survival::of(&servers.iter().collect::<Vec<_>>(), |left| left.len() >= needed)
    }

    #[test]
    fn the_worst_failure_domain_decides() {
        for (servers, needed, expected) in [
            ("", 1, Survival::Nothing),
            ("a/1", 1, Survival::Nothing),
            ("/1 /1", 1, Survival::Server),
            ("/1 /2", 1, Survival::Host),
            ("a/1 a/2", 1, Survival::Host),
            ("a/1 b/1", 1, Survival::Zone),
            ("a/1 /1", 1, Survival::Server),
            ("a/1 /2", 1, Survival::Host),
            ("a/1 b/2 /3", 1, Survival::Zone),
            ("a/1 b/2 c/3", 2, Survival::Zone),
            ("a/1 a/2 c/3", 2, Survival::Host),
            ("a/1 a/1 c/3", 2, Survival::Server),
            ("a/1 b/2", 2, Survival::Nothing),
        ] {
            assert_eq!(survival(servers, needed), expected, "{needed} of {servers}");
        }
    }
}
