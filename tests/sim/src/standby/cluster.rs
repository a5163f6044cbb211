//! One cluster. Its metadata is the real state machine, and each of its tables has one modeled partition.

use std::collections::{BTreeMap, BTreeSet};

use stela_meta_state::command::{Batch, Command, Proposal, Register};
use stela_meta_state::divergence::Divergence;
use stela_meta_state::standby::{Membership, Site, StandbyChange};
use stela_meta_state::standby_catalog::Catalog;
use stela_meta_state::state::{CLUSTER_ID, State};
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::revisions::Revisions;
use stela_standby::role::Role;
use stela_types::ids::{Incarnation, StreamId};
use stela_types::level::Level;

use super::operator::FailoverPreview;
use super::partition::Partition;

pub(super) const GROUP: u64 = 7;
/// The number of tablets in each cluster, which is the highest replica count.
pub(super) const TABLETS: u32 = 5;

#[derive(Clone)]
pub(super) struct Cluster {
    pub state: State,
    /// The role in `state`, decoded.
    pub role: Role,
    /// The divergence in `state`, decoded.
    pub divergence: Divergence,
    /// One partition for every table that any cluster has created. It is empty while this cluster lacks the table.
    pub partitions: Vec<Partition>,
    pub controller: Controller,
    /// The failover that the operator has previewed but not confirmed.
    pub preview: Option<FailoverPreview>,
}

/// The memory of the leading nameserver.
#[derive(Clone, Default)]
pub(super) struct Controller {
    /// The seals that standbys have reported, by cluster and partition.
    pub seals: BTreeMap<(usize, usize), Generation>,
    /// The catalog that each standby has reported as applied.
    pub applied: BTreeMap<usize, (Generation, Revisions)>,
    /// The newest catalog of the primary.
    pub catalog: Option<Catalog>,
    /// Whether the tables match that catalog.
    pub is_current: bool,
    /// The tables whose entries may be fetched.
    pub followed: BTreeSet<StreamId>,
}

fn site(id: u64) -> Site {
    Site { alias: id.to_string(), ..Site::default() }
}

impl Cluster {
    /// Creates a cluster with [`TABLETS`] tablets, in a group of `count` clusters.
    pub fn new(id: u64, count: u64, first: Generation) -> Self {
        let mut cluster = Self {
            state: State::default(),
            role: Role::new(ClusterId(id), first),
            divergence: Divergence::default(),
            partitions: Vec::new(),
            controller: Controller::default(),
            preview: None,
        };

        let mut commands = vec![Command::Bootstrap { cluster: "c".into() }];
        commands
            .extend((2..=Level::KNOWN.0).map(|level| Command::SetLevel { level: Level(level) }));
        commands.push(Command::SetConfig {
            key: CLUSTER_ID.into(),
            value: ClusterId(id).to_string().repeat(2),
            by: String::new(),
        });
        commands.extend((1..=TABLETS).map(|number| Command::Register(registration(number))));
        commands.extend(group_changes(id, count, first).into_iter().map(Command::Replication));

        for command in commands {
            assert!(cluster.apply(command, 0), "cannot set up the cluster");
        }
        cluster
    }

    /// Applies a command at this time, and returns whether it succeeded.
    pub fn apply(&mut self, command: Command, now: u64) -> bool {
        let batch = Batch { commands: vec![Proposal { request: None, now, command }] };
        let replies = self.state.apply(self.state.applied + 1, &batch);
        self.decode();
        replies[0].refusal().is_none()
    }

    /// Updates the decoded parts of the state.
    pub fn decode(&mut self) {
        self.role = self.state.replication().map_or(self.role, |replication| replication.role);
        self.divergence = self.state.divergence();
    }
}

fn registration(number: u32) -> Register {
    Register {
        endpoint: format!("tablet:{number}"),
        starts: vec![Incarnation(1000)],
        dir_uuid: format!("directory-{number}"),
        boot_id: "boot".into(),
        clean: false,
        corrupt: Vec::new(),
        highest: Default::default(),
        level: Level::KNOWN,
        log_end: Default::default(),
    }
}

/// Returns the changes by which a cluster joins the group or, as its primary, adds the others.
fn group_changes(id: u64, count: u64, generation: Generation) -> Vec<StandbyChange> {
    let membership = |ids: std::ops::Range<u64>| Membership {
        sites: ids.map(|id| (ClusterId(id), site(id))).collect(),
        ..Membership::default()
    };
    if generation.primary.0 != id {
        return vec![StandbyChange::Join {
            group: GROUP,
            generation,
            membership: membership(0..count),
        }];
    }

    let add = |other| StandbyChange::AddStandby {
        group: GROUP,
        membership: membership(id..id + 1),
        cluster: ClusterId(other),
        site: site(other),
    };
    (0..count).filter(|other| *other != id).map(add).collect()
}
