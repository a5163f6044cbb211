//! A tablet with one replica: the real core on a disk that holds only the epochs of its entries.

use stela_meta_state::command::Register;
use stela_meta_state::observed::Report;
use stela_replica::core::{Env, Replica};
use stela_replica::epochs::Epochs;
use stela_replica::lag::Lags;
use stela_replica::lease::{Grants, Permits};
use stela_replica::message::{Identity, Stored, Timing, Write};
use stela_types::clock::Millis;
use stela_types::ids::{Epoch, Incarnation, Offset, TabletId};
use stela_types::level::Level;
use stela_types::schema::Options;

use crate::meta::KEY;

/// A log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    pub epoch: Epoch,
    /// The leader's commit offset when it wrote the entry, from which a restarted replica learns a lower bound.
    pub commit: Offset,
}

/// The contents of a disk.
#[derive(Clone, Default)]
pub struct Log {
    pub epoch: Epoch,
    pub entries: Vec<Entry>,
}

/// The volatile state of a tablet.
pub struct Process {
    pub incarnation: Incarnation,
    pub core: Replica,
    pub permits: Permits,
    pub grants: Grants,
    pub lags: Lags,
    pub is_registered: bool,
    /// The last write that awaits its sync.
    pub unsynced: Option<Write>,
    /// The end of the log at the start of the epoch in which the replica last served.
    pub served: Option<(Epoch, Offset)>,
}

/// A machine and its process.
pub struct Tablet {
    pub id: TabletId,
    pub written: Log,
    pub synced: Log,
    pub holds_syncs: bool,
    pub process: Option<Process>,
    /// The incarnations that the directory has seen.
    starts: Vec<Incarnation>,
    /// The number of processes, boots and disks that the machine has had.
    processes: u64,
    boots: u32,
    disks: u32,
}

impl Log {
    pub fn last(&self) -> Offset {
        Offset(self.entries.len() as u64)
    }

    /// Returns the epoch of the entry at `offset`, or 0 for the start of the log.
    pub fn epoch_at(&self, offset: Offset) -> Epoch {
        let index = (offset.0 as usize).checked_sub(1);
        index.map_or(Epoch(0), |index| self.entries[index].epoch)
    }
}

impl Process {
    pub fn env(&self) -> Env<'_> {
        Env { permits: &self.permits, grants: &self.grants, lags: &self.lags }
    }
}

impl Tablet {
    pub fn new(id: TabletId) -> Self {
        Self {
            id,
            written: Log::default(),
            synced: Log::default(),
            holds_syncs: false,
            process: None,
            starts: Vec::new(),
            processes: 0,
            boots: 0,
            disks: 0,
        }
    }

    /// Starts a process. Its recovery syncs the log (R24).
    pub fn start(&mut self, options: Options, now: Millis) {
        self.processes += 1;
        let incarnation = Incarnation(u64::from(self.id.0) * 100 + self.processes);
        self.starts.push(incarnation);
        self.synced = self.written.clone();

        let mut epochs = Epochs::default();
        for (offset, entry) in (1..).zip(&self.written.entries) {
            epochs.appended(entry.epoch, Offset(offset));
        }
        let commit = self.written.entries.last().map_or(Offset(0), |entry| entry.commit);
        let stored = Stored {
            epoch: self.written.epoch,
            epochs,
            last: self.written.last(),
            commit,
            ..Stored::default()
        };

        let identity = Identity {
            key: KEY,
            tablet: self.id,
            incarnation,
            options,
            timing: Timing::REAL,
            creation_time: std::time::Duration::ZERO,
        };
        self.process = Some(Process {
            incarnation,
            core: Replica::new(identity, stored, now),
            permits: Permits::default(),
            grants: Grants::new(now),
            lags: Lags::default(),
            is_registered: false,
            unsynced: None,
            served: None,
        });
    }

    /// Ends the process.
    pub fn stop(&mut self, loses_power: bool) {
        self.process = None;
        self.holds_syncs = false;
        if loses_power {
            self.written = self.synced.clone();
            self.boots += 1;
        }
    }

    pub fn wipe(&mut self) {
        assert!(self.process.is_none(), "stop the tablet first");
        self.written = Log::default();
        self.starts.clear();
        self.disks += 1;
    }

    /// Returns the registration of the running process.
    pub fn registration(&self) -> Register {
        Register {
            endpoint: format!("t{}", self.id),
            starts: self.starts.clone(),
            dir_uuid: format!("disk {} of t{}", self.disks, self.id),
            boot_id: format!("boot {}", self.boots),
            level: Level::KNOWN,
            ..Register::default()
        }
    }

    /// Returns what a heartbeat would report about the replica.
    pub fn report(&self) -> Option<Report> {
        let process = self.process.as_ref()?;
        let core = &process.core;
        let served = process.served.filter(|(epoch, _)| *epoch == core.epoch());
        Some(Report {
            incarnation: process.incarnation,
            epoch: core.epoch(),
            leading: core.leads(),
            serving: core.serving(),
            waits_for_others: core.waits_for_others(),
            quarantined: core.diverged_epoch().is_some(),
            surrendered: core.surrendered().unwrap_or_default(),
            last_epoch: self.written.epoch_at(self.written.last()),
            offset: core.last(),
            commit: core.commit(),
            start: served.map(|(_, start)| start),
            eligible_version: core.eligible_version().unwrap_or_default(),
            ..Report::default()
        })
    }
}
