//! Cluster-wide state: the cluster name, the settings and the controller.
//!
//! Invariants: the name is set once. The controller epoch increases each time a nameserver takes over. The settings
//! `auto_failover`, `auto_balance` and `leaders_together` are stored as `true` or `false`; [`backup`](super::backup)
//! handles the backup settings.

use std::collections::BTreeSet;

use stela_types::code::{Code, Refusal};
use stela_types::drill::{DRILL, DRILL_LEVEL};
use stela_types::ids::{NodeId, OpId, PartitionKey};
use stela_types::level::Level;

use super::{Outcome, Step};
use crate::object::Key;
use crate::op::{Op, OpKind, OpStatus};
use crate::reply::Reply;
use crate::state::{
    AUTO_BALANCE, BACKUP_SETTINGS, CLUSTER_ID, DEFAULT_MIN_INSYNC, LEADERS_TOGETHER, MAJORITY,
    NEWER_BACKUP_SETTINGS, Setting,
};

impl Step<'_> {
    pub(super) fn bootstrap(&mut self, cluster: &str) -> Outcome {
        if cluster.is_empty() {
            return Err(Code::InvalidParameter.into());
        }
        if !self.state.cluster.is_empty() && self.state.cluster != cluster {
            let text = format!("{}: this is {}", Code::WrongCluster.text(), self.state.cluster);
            return Err(Refusal::new(Code::WrongCluster, text));
        }
        self.state.cluster = cluster.to_owned();
        Ok(Reply::Done)
    }

    pub(super) fn take_over(&mut self, node: NodeId) -> Outcome {
        self.state.controller.epoch += 1;
        self.state.controller.node = node;
        Ok(Reply::Controller(self.state.controller.epoch))
    }

    pub(super) fn set_config(&mut self, key: &str, value: &str, by: &str) -> Outcome {
        // A setting exists only from the format level that introduced it. Below that, its key is unknown.
        let is_one_of =
            |keys: &[&str], since: Level| keys.contains(&key) && self.state.level >= since;
        if is_one_of(&BACKUP_SETTINGS, Level(2)) || is_one_of(&NEWER_BACKUP_SETTINGS, Level(3)) {
            return self.set_backup(key, value, by);
        }
        if is_one_of(&[CLUSTER_ID], Level(4)) {
            return self.set_cluster_id(value, by);
        }
        if is_one_of(&[DRILL], DRILL_LEVEL) {
            return self.record_drill(value);
        }

        let value = value.to_ascii_lowercase();
        if is_one_of(&[DEFAULT_MIN_INSYNC], Level(5)) {
            return self.set_default_min_insync(value, by);
        }

        // The remaining settings are booleans.
        let is_known =
            key == "auto_failover" || is_one_of(&[AUTO_BALANCE, LEADERS_TOGETHER], Level(3));
        let is_boolean = value == "true" || value == "false";
        if !is_known || !is_boolean {
            return Err(Code::InvalidParameter.into());
        }

        if key == LEADERS_TOGETHER {
            // Operations in progress are harmless and may finish.
        } else if value == "false" {
            self.cancel_maintenance(key);
        } else if key == "auto_failover" {
            self.cancel_hold_ops();
            self.clear_holds();
        }

        self.state
            .config
            .insert(key.to_owned(), Setting { value, by: by.to_owned(), at: self.now });
        self.changed.insert(Key::Config(key.to_owned()));
        Ok(Reply::Done)
    }

    fn set_default_min_insync(&mut self, value: String, by: &str) -> Outcome {
        if value != MAJORITY && value != "1" {
            let text = format!("{DEFAULT_MIN_INSYNC} must be 1 or {MAJORITY}");
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let setting = Setting { value, by: by.to_owned(), at: self.now };
        self.state.config.insert(DEFAULT_MIN_INSYNC.to_owned(), setting);
        self.changed.insert(Key::Config(DEFAULT_MIN_INSYNC.to_owned()));
        Ok(Reply::Done)
    }

    fn set_cluster_id(&mut self, id: &str, by: &str) -> Outcome {
        if self.state.config.contains_key(CLUSTER_ID) {
            return Err(Refusal::new(Code::InvalidParameter, "cluster_id cannot be changed"));
        }
        if id.len() != 32 || !id.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(Refusal::new(
                Code::InvalidParameter,
                "cluster_id must have 32 hexadecimal digits",
            ));
        }

        let setting = Setting { value: id.to_owned(), by: by.to_owned(), at: self.now };
        self.state.config.insert(CLUSTER_ID.to_owned(), setting);
        self.changed.insert(Key::Config(CLUSTER_ID.to_owned()));
        Ok(Reply::Done)
    }

    /// Cancels queued maintenance operations, except on partitions where one has already started: a half-finished move
    /// would leave an extra replica. Maintenance operations exist only from level 3 on.
    fn cancel_maintenance(&mut self, setting: &str) {
        let is_running = |op: &&Op| op.maintains && op.status == OpStatus::Doing;
        let started: BTreeSet<PartitionKey> =
            self.state.ops.values().filter(is_running).map(|op| op.key).collect();

        // Turning `auto_balance` off does not stop the rebuilding of a lost tablet's replicas.
        let is_affected = |op: &Op| setting != AUTO_BALANCE || self.state.is_healthy(op.tablet);
        let waits = |op: &Op| {
            op.maintains
                && op.status == OpStatus::Inited
                && !started.contains(&op.key)
                && is_affected(op)
        };

        let waiting = self.state.ops.iter().filter(|(_, op)| waits(op));
        for op in waiting.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end_op(op, OpStatus::Canceled, &format!("{setting} was turned off"));
        }
    }

    /// Cancels queued operations that would hold a replica (H21).
    fn cancel_hold_ops(&mut self) {
        let open = self.state.partitions.values().flat_map(|partition| &partition.queue).copied();
        let holds = |id: &OpId| {
            self.state.ops.get(id).is_some_and(|op| {
                op.hold || matches!(op.kind, OpKind::OfflineReplica | OpKind::UpdatePartitionStatus)
            })
        };
        let holding: Vec<OpId> = open.filter(holds).collect();
        for op in holding {
            self.end_op(op, OpStatus::Canceled, "auto_failover was turned on");
        }
    }

    /// Releases the replicas that were held by an operator or by a restart with `auto_failover` off (R22).
    fn clear_holds(&mut self) {
        let version = self.version();
        for (key, partition) in &mut self.state.partitions {
            if !partition.replicas.iter().any(|replica| replica.held) {
                continue;
            }

            for replica in partition.replicas.iter_mut().filter(|replica| replica.held) {
                replica.held = false;
                if partition.in_sync.iter().any(|member| member.tablet == replica.tablet) {
                    replica.was_leader = false;
                }
            }
            partition.version = version;
            self.changed.insert(Key::Partition(*key));
        }
    }
}
