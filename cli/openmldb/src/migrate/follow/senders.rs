//! The addresses that may send entries and snapshots. OpenMLDB's replication has no authentication, so the nameserver's
//! list of tablets serves as an allowlist.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::push::tables::TableInfo;
use anyhow::{Result, ensure};
use parking_lot::Mutex;

/// The maximum number of rejected addresses that are reported.
const MAX_REPORTED: usize = 20;

pub(super) struct SenderAllowlist {
    /// The addresses of `--allow`.
    allowed: Vec<IpAddr>,
    tablets: Mutex<BTreeSet<IpAddr>>,
    reported: Mutex<BTreeSet<IpAddr>>,
}

fn endpoints(tables: &[TableInfo]) -> BTreeSet<&str> {
    let partitions = tables.iter().flat_map(|table| &table.partitions);
    partitions.flat_map(|partition| &partition.replicas).map(|replica| &*replica.endpoint).collect()
}

/// Rejects a cluster whose tablets have names instead of addresses.
pub(super) fn check_addresses(tables: &[TableInfo]) -> Result<()> {
    for endpoint in endpoints(tables) {
        ensure!(
            endpoint.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()),
            "OpenMLDB runs with --use_name (tablet '{endpoint}' has no address), so its tablets replicate only to its own servers: stop the writers, and use stela openmldb import"
        );
    }
    Ok(())
}

impl SenderAllowlist {
    pub(super) fn new(allowed: Vec<IpAddr>) -> Self {
        Self { allowed, tablets: Mutex::default(), reported: Mutex::default() }
    }

    /// Accepts the tablets of these tables from now on, and no others.
    pub(super) async fn update(&self, tables: &[TableInfo]) {
        let mut tablets = BTreeSet::new();
        for endpoint in endpoints(tables) {
            let addresses = tokio::net::lookup_host(endpoint).await.into_iter().flatten();
            tablets.extend(addresses.map(|address| address.ip().to_canonical()));
        }

        // A tablet on any loopback address connects from the default loopback address.
        if tablets.iter().any(IpAddr::is_loopback) {
            tablets.extend([IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()]);
        }
        *self.tablets.lock() = tablets;
    }

    pub(super) fn accepts(&self, from: IpAddr) -> bool {
        let tablets = self.tablets.lock();
        if self.allowed.contains(&from) || tablets.contains(&from) {
            return true;
        }

        let mut reported = self.reported.lock();
        if !tablets.is_empty() && reported.len() < MAX_REPORTED && reported.insert(from) {
            stela_terminal::eprint_status(&format!(
                "rejected a connection from {from}, which OpenMLDB's nameserver does not name as a tablet: if it is one behind NAT, give --allow {from}"
            ));
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use crate::push::tables::{PartitionInfo, ReplicaInfo};

    use super::*;

    fn on(endpoint: &str) -> [TableInfo; 1] {
        let replicas = vec![ReplicaInfo { endpoint: endpoint.into(), ..ReplicaInfo::default() }];
        [TableInfo {
            partitions: vec![PartitionInfo { replicas, ..PartitionInfo::default() }],
            ..TableInfo::default()
        }]
    }

    #[tokio::test]
    async fn only_current_tablets_and_allowed_addresses_are_accepted() {
        let [old, new, gateway] = [5, 6, 7].map(|host| IpAddr::from([127, 9, 9, host]));
        let senders = SenderAllowlist::new(vec![gateway]);
        senders.update(&on("127.9.9.5:10921")).await;
        assert_eq!([old, new, gateway].map(|from| senders.accepts(from)), [true, false, true]);
        senders.update(&on("127.9.9.6:10921")).await;
        assert_eq!([old, new].map(|from| senders.accepts(from)), [false, true]);
    }

    #[test]
    fn server_names_are_rejected() {
        check_addresses(&on("[::1]:10921")).unwrap();
        assert!(check_addresses(&on("tb1")).unwrap_err().to_string().contains("--use_name"));
    }
}
