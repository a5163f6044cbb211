//! Counts what the snapshots in recorded data directories contain, to show that a recording covers its level's formats.

use anyhow::Result;
use stela_common::fs::{self, Disk};
use stela_engine::snapshot::{IndexRuns, Snapshot};

use crate::cluster::{Cluster, Role};

/// The totals over all snapshots of a cluster.
#[derive(Default, Debug)]
pub struct Survey {
    pub runs: usize,
    pub dead_rows: u64,
    /// The number of snapshots that have markers.
    pub markers: usize,
}

/// Opens the snapshots of a cluster whose servers are down.
pub fn survey(cluster: &Cluster) -> Result<Survey> {
    let mut paths = Vec::new();
    for at in cluster.present(Role::Tablet) {
        for partition in fs::read_dir(cluster.servers[at].dir.join("snapshots"))? {
            paths.extend(fs::read_dir(partition)?);
        }
    }
    paths.retain(|path| path.extension().is_some_and(|it| it == "snap" || it == "installed"));

    let mut survey = Survey::default();
    for path in paths {
        let snapshot = Snapshot::open(&Disk::real(), &path)?;
        let layers = || snapshot.runs().iter().flat_map(IndexRuns::layers);
        survey.runs += layers().count();
        survey.dead_rows += layers().map(|layer| layer.dead.len()).sum::<u64>();
        survey.markers += usize::from(!snapshot.header().markers.is_empty());
    }
    Ok(survey)
}
