//! The failure domains and disks of the servers and the survival of the tables, as the leading nameserver reports them.

use std::collections::BTreeMap;

use serde::Serialize;
use stela_proto::common::Locality;
use stela_proto::nameserver as pb;
use stela_types::schema::Table;

/// The placement of the cluster. It is empty if the leader did not report it, which an older release cannot do.
#[derive(Default, Debug)]
pub(super) struct Placement {
    /// The failure domains of the tablets and nameservers, by endpoint.
    servers: BTreeMap<String, Locality>,
    /// The survival of the tables, by database and name.
    tables: BTreeMap<(String, String), pb::Survival>,
    quorum: Option<pb::Survival>,
    /// The disks of the tablets that have reported them, by endpoint.
    disks: BTreeMap<String, DiskUsage>,
}

/// The failure domains of a server. Each is empty if it is unknown or the server has none.
#[derive(Serialize, Debug)]
pub(super) struct FailureDomains {
    zone: String,
    host: String,
}

/// The file system that holds a tablet's data.
#[derive(Clone, Copy, Serialize, Debug)]
pub(super) struct DiskUsage {
    total_bytes: u64,
    free_bytes: u64,
    /// Whether the tablet is running out of disk space or memory.
    low_on_space: bool,
    slow: bool,
}

impl Placement {
    /// Returns the failure domains of a tablet or a nameserver.
    pub fn domains(&self, endpoint: &str) -> FailureDomains {
        let Locality { zone, host } = self.servers.get(endpoint).cloned().unwrap_or_default();
        FailureDomains { zone, host }
    }

    /// Returns the disk of a tablet, if it has been reported.
    pub fn disk(&self, endpoint: &str) -> Option<DiskUsage> {
        self.disks.get(endpoint).copied()
    }

    /// Returns the largest failure domain whose loss a table survives.
    pub fn table_survival(&self, table: &Table) -> Option<&'static str> {
        self.tables.get(&(table.db.clone(), table.name.clone())).copied().map(domain_name)
    }

    /// Returns the largest failure domain whose loss the nameservers' quorum survives.
    pub fn quorum_survival(&self) -> Option<&'static str> {
        self.quorum.map(domain_name)
    }
}

fn domain_name(survival: pb::Survival) -> &'static str {
    match survival {
        pb::Survival::SurvivesNothing => "nothing",
        pb::Survival::SurvivesServer => "server",
        pb::Survival::SurvivesHost => "host",
        pb::Survival::SurvivesZone => "zone",
    }
}

impl From<pb::ShowPlacementReply> for Placement {
    fn from(reply: pb::ShowPlacementReply) -> Self {
        let quorum = Some(reply.quorum_survives());
        let disk = |tablet: &pb::TabletPlacement| {
            let resources = tablet.resources.filter(|resources| resources.disk_total > 0)?;
            let usage = DiskUsage {
                total_bytes: resources.disk_total,
                free_bytes: resources.disk_free,
                low_on_space: tablet.low_on_space,
                slow: tablet.slow_disk,
            };
            Some((tablet.endpoint.clone(), usage))
        };
        let disks = reply.tablets.iter().filter_map(disk).collect();

        let tablets = reply.tablets.into_iter().map(|tablet| (tablet.endpoint, tablet.locality));
        let nameservers =
            reply.nameservers.into_iter().map(|server| (server.endpoint, server.locality));
        let servers = tablets
            .chain(nameservers)
            .filter_map(|(endpoint, locality)| Some((endpoint, locality?)));

        let tables = reply.tables.into_iter().map(|table| {
            let survives = table.survives();
            ((table.db, table.name), survives)
        });
        Self { servers: servers.collect(), tables: tables.collect(), quorum, disks }
    }
}
