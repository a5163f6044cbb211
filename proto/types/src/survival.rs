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
        let may_share_zone =
            |a: &Locality, b: &Locality| a.zone == b.zone || a.zone.is_none() || b.zone.is_none();
        let fails_with_host = |lost: usize, other: usize| {
            servers[lost].host == servers[other].host
                && may_share_zone(servers[lost], servers[other])
        };
        let fails_with_zone = |lost: usize, other: usize| {
            servers[other].zone == servers[lost].zone || servers[other].zone.is_none()
        };

        // Each server is lost in turn, together with all servers that fail with it.
        let mut remaining = Vec::with_capacity(servers.len());
        let mut survives = |fails_with: &dyn Fn(usize, usize) -> bool| {
            (0..servers.len()).all(|lost| {
                remaining.clear();
                let others = (0..servers.len()).filter(|other| !fails_with(lost, *other));
                remaining.extend(others.map(|other| servers[other]));
                sufficient(&remaining)
            })
        };

        if servers.is_empty() || !survives(&|lost, other| lost == other) {
            Self::Nothing
        } else if !survives(&fails_with_host) {
            Self::Server
        } else if !survives(&fails_with_zone) {
            Self::Host
        } else {
            Self::Zone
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
