//! Registers an incarnation of a tablet process and applies all consequences in one command (R14).
//!
//! Invariants: a superseded incarnation never registers again. A trusted member is in its in-sync sets under the
//! registered incarnation. A member that cannot prove its replica intact stays in the set until it is removed, marked
//! with the worst doubt so far (R15). Registration elects no leader: the planner notices that the leader's incarnation
//! is gone (R1).

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Incarnation, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::locality::Locality;
use stela_types::schema::limits;

use super::{Outcome, Step, stale};
use crate::command::Register;
use crate::mutations::Mutations;
use crate::object::Key;
use crate::recovery::UNKNOWN_INCARNATION;
use crate::reply::Reply;
use crate::state::{DISPLACED_PREFIX, Doubt, MAX_PAST_INCARNATIONS, Tablet};

/// A higher table id cannot come from a real catalog. It is ignored so that it does not exhaust the remaining ids.
const MAX_PLAUSIBLE_TABLE_ID: u32 = u32::MAX / 2;

/// What a registration proves about the replicas on the tablet's disk.
struct DiskEvidence<'a> {
    /// Whether the disk was neither rolled back, cloned nor wiped: the directory is the same, it names the last
    /// registered incarnation, and its log reaches the position known to be synced.
    same_disk: bool,
    /// Whether all unsynced data survived, because the stop was clean or the machine has not rebooted.
    no_tail_lost: bool,
    /// The partitions with corruption that is not proven harmless (R30).
    corrupt: &'a [PartitionKey],
}

impl DiskEvidence<'_> {
    /// Returns the doubt that remains about the replica of the given partition.
    fn doubt(&self, key: PartitionKey, may_lose_tail: bool) -> Option<Doubt> {
        if !self.same_disk {
            Some(Doubt::Disk)
        } else if self.corrupt.contains(&key) {
            Some(Doubt::Damage)
        } else if may_lose_tail && !self.no_tail_lost {
            Some(Doubt::Tail)
        } else {
            None
        }
    }
}

impl Step<'_> {
    pub(super) fn register<R: Mutations>(&mut self, register: &Register) -> Outcome {
        let own = registering_incarnation(register)?;
        let outcome = self.admit::<R>(register, own)?;
        self.reserve_table_ids(register.highest);
        Ok(outcome)
    }

    /// Advances the table id counter, so that a recreated or restored catalog never assigns an id for which replicas
    /// still exist (R37, H26).
    fn reserve_table_ids(&mut self, highest: TableId) {
        if highest.0 <= MAX_PLAUSIBLE_TABLE_ID {
            self.state.counters.table = self.state.counters.table.max(highest.0);
        }
    }

    fn admit<R: Mutations>(&mut self, register: &Register, own: Incarnation) -> Outcome {
        let Some((id, known)) = self.state.registered(&register.endpoint, &register.dir_uuid)
        else {
            return self.add_tablet(register, own);
        };
        if known.incarnation == own {
            let (moves, returns) = (known.endpoint != register.endpoint, !known.healthy);
            if moves {
                // A late registration of another tablet had taken its address.
                self.vacate(&register.endpoint);
                self.set_endpoint(id, &register.endpoint);
            }
            if returns {
                self.set_health(id, true);
                self.bump_out_of_sync_partitions(id);
            }
            return Ok(Reply::Registered(id));
        }
        if known.starts.contains(&own) || known.past.contains(&own) {
            return Err(stale("late registration of a run that was superseded"));
        }
        // Below level 3, neither log position is known.
        let older =
            !register.log_end.is_start() && register.log_end < known.synced && !R::TRUST_OLD_DISK;
        let proof = DiskEvidence {
            same_disk: known.dir_uuid == register.dir_uuid
                && !older
                && (register.starts.contains(&known.incarnation)
                    || known.incarnation == UNKNOWN_INCARNATION),
            no_tail_lost: register.clean
                || (!register.boot_id.is_empty() && register.boot_id == known.boot_id),
            corrupt: &register.corrupt,
        };
        let mut past = known.past.clone();
        past.extend(known.starts.iter().filter(|run| !register.starts.contains(run)));
        past.drain(..past.len().saturating_sub(MAX_PAST_INCARNATIONS));
        let (sdk_endpoint, locality) = (known.sdk_endpoint.clone(), known.locality.clone());
        // Draining lasts until an operator ends it. At lower levels, a restart ends it.
        let leaving = known.leaving && self.state.level >= Level(4);
        if known.endpoint != register.endpoint {
            self.vacate(&register.endpoint);
        }
        self.rebind::<R>(id, own, &proof);
        let tablet =
            Tablet { sdk_endpoint, leaving, locality, ..self.tablet_record(register, own, past) };
        self.state.tablets.insert(id, tablet);
        self.changed.insert(Key::Tablet(id));
        Ok(Reply::Registered(id))
    }

    /// Frees an endpoint to which a tablet has moved. The previous tablet at that endpoint is offline until it
    /// registers from another one.
    fn vacate(&mut self, endpoint: &str) {
        let Some((before, _)) = self.state.tablet(endpoint) else { return };
        self.set_health(before, false);
        self.set_endpoint(before, &format!("{DISPLACED_PREFIX}{before}.{endpoint}"));
    }

    fn set_endpoint(&mut self, id: TabletId, endpoint: &str) {
        let version = self.version();
        if let Some(tablet) = self.state.tablets.get_mut(&id) {
            endpoint.clone_into(&mut tablet.endpoint);
            tablet.version = version;
            self.changed.insert(Key::Tablet(id));
        }
    }

    /// Adds a tablet that registers for the first time.
    fn add_tablet(&mut self, register: &Register, own: Incarnation) -> Outcome {
        let number = self.state.counters.tablet.checked_add(1).ok_or(Code::InvalidParameter)?;
        let id = TabletId(number);
        self.state.counters.tablet = number;
        self.state.tablets.insert(id, self.tablet_record(register, own, Vec::new()));
        self.changed.insert(Key::Tablet(id));
        Ok(Reply::Registered(id))
    }

    fn tablet_record(
        &self,
        register: &Register,
        own: Incarnation,
        past: Vec<Incarnation>,
    ) -> Tablet {
        Tablet {
            endpoint: register.endpoint.clone(),
            incarnation: own,
            starts: register.starts.clone(),
            dir_uuid: register.dir_uuid.clone(),
            boot_id: register.boot_id.clone(),
            healthy: true,
            since: self.now,
            version: self.version(),
            past,
            leaving: false,
            sdk_endpoint: String::new(),
            level: register.level,
            synced: register.log_end,
            locality: Locality::default(),
        }
    }

    /// Moves the tablet's in-sync memberships to its new incarnation, or marks them as untrusted and ends its
    /// eligibility. With `auto_failover` off, its replicas are held until an operator recovers them (R21). Every
    /// partition with a replica on the tablet gets a new version, because proposals about the old incarnation are
    /// stale.
    fn rebind<R: Mutations>(&mut self, id: TabletId, own: Incarnation, proof: &DiskEvidence<'_>) {
        let version = self.version();
        let hold = !self.state.allows_automatic_changes();
        for (key, partition) in &mut self.state.partitions {
            let Some(replica) = partition.replicas.iter_mut().find(|r| r.tablet == id) else {
                continue;
            };
            replica.held |= hold;
            if let Some(member) = partition.in_sync.iter_mut().find(|m| m.tablet == id) {
                // If an untrusted member has no recorded doubt, assume the worst.
                let known = member.untrusted.then(|| replica.doubt.unwrap_or(Doubt::Disk));
                let doubt = known.max(proof.doubt(*key, partition.may_lose_tail));
                if doubt.is_none() || R::TRUST_ALL {
                    member.incarnation = own;
                } else {
                    member.untrusted = true;
                    replica.doubt = doubt;
                }
            }
            // Before it learns of the current epoch, the new incarnation may obey a former leader and truncate its log.
            partition.confirmed_eligible.retain(|tablet| *tablet != id);
            if proof.doubt(*key, partition.may_lose_tail).is_some() && !R::KEEP_ELIGIBILITY {
                partition.revoke_eligibility(&[id]);
            }
            partition.version = version;
            self.changed.insert(Key::Partition(*key));
        }
    }
}

/// Validates a registration and returns its incarnation, which is the last entry of `starts`.
fn registering_incarnation(register: &Register) -> Result<Incarnation, Refusal> {
    let endpoint = &register.endpoint;
    if endpoint.is_empty()
        || endpoint.len() > limits::NAME
        || endpoint.chars().any(char::is_whitespace)
    {
        return Err(Code::InvalidParameter.into());
    }
    match register.starts.as_slice() {
        [known @ .., own] if own.0 != 0 && !known.contains(own) => Ok(*own),
        _ => Err(Refusal::new(Code::InvalidParameter, "invalid list of starts")),
    }
}
