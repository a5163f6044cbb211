//! Registers an incarnation of a tablet process and applies all consequences in one command (R14).
//!
//! Invariants: a superseded incarnation never registers again. A trusted member is in its in-sync sets under the
//! registered incarnation. A member that cannot prove its replica intact stays in the set until it is removed, marked
//! with the worst doubt so far (R15). Registration elects no leader: the planner notices that the leader's incarnation
//! is gone (R1).

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Incarnation, PartitionKey, TabletId};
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

impl<'a> DiskEvidence<'a> {
    /// Compares a registration with the record of the tablet's previous incarnation.
    fn new<R: Mutations>(previous: &Tablet, register: &'a Register) -> Self {
        // Below level 3, neither log position is known.
        let is_rolled_back = !register.log_end.is_start()
            && register.log_end < previous.synced
            && !R::trust_old_disk();
        let names_predecessor = register.starts.contains(&previous.incarnation)
            || previous.incarnation == UNKNOWN_INCARNATION;
        let is_same_boot = !register.boot_id.is_empty() && register.boot_id == previous.boot_id;

        Self {
            same_disk: previous.dir_uuid == register.dir_uuid
                && !is_rolled_back
                && names_predecessor,
            no_tail_lost: register.clean || is_same_boot,
            corrupt: &register.corrupt,
        }
    }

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
        let incarnation = registering_incarnation(register)?;
        let reply = self.register_incarnation::<R>(register, incarnation)?;
        self.reserve_table_ids(register.highest);
        Ok(reply)
    }

    /// Handles the registration of a new tablet, of the current incarnation, or of a restarted tablet.
    fn register_incarnation<R: Mutations>(
        &mut self,
        register: &Register,
        incarnation: Incarnation,
    ) -> Outcome {
        let Some((id, previous)) = self.state.registered(&register.endpoint, &register.dir_uuid)
        else {
            return self.add_tablet(register, incarnation);
        };

        // The same process registers again, so its replicas need no new evidence.
        if previous.incarnation == incarnation {
            let has_moved = previous.endpoint != register.endpoint;
            let was_offline = !previous.healthy;
            if has_moved {
                // A late registration of another tablet had taken its address.
                self.vacate(&register.endpoint);
                self.set_endpoint(id, &register.endpoint);
            }
            if was_offline {
                self.set_health(id, true);
                self.bump_out_of_sync_partitions(id);
            }
            return Ok(Reply::Registered(id));
        }
        if previous.starts.contains(&incarnation) || previous.past.contains(&incarnation) {
            return Err(stale("late registration of a run that was superseded"));
        }

        // The tablet has restarted. Incarnations that its disk no longer lists are kept, so that they stay superseded.
        let evidence = DiskEvidence::new::<R>(previous, register);
        let mut past = previous.past.clone();
        past.extend(previous.starts.iter().filter(|start| !register.starts.contains(start)));
        past.drain(..past.len().saturating_sub(MAX_PAST_INCARNATIONS));

        let sdk_endpoint = previous.sdk_endpoint.clone();
        let locality = previous.locality.clone();
        // Draining lasts until an operator ends it. At lower levels, a restart ends it.
        let leaving = previous.leaving && self.state.level >= Level(4);

        if previous.endpoint != register.endpoint {
            self.vacate(&register.endpoint);
        }
        self.rebind::<R>(id, incarnation, &evidence);
        let tablet = Tablet {
            sdk_endpoint,
            leaving,
            locality,
            ..self.tablet_record(register, incarnation, past)
        };
        self.state.tablets.insert(id, tablet);
        self.changed.insert(Key::Tablet(id));
        Ok(Reply::Registered(id))
    }

    /// Frees an endpoint to which a tablet has moved. The previous tablet at that endpoint is offline until it
    /// registers from another one.
    fn vacate(&mut self, endpoint: &str) {
        let Some((displaced, _)) = self.state.tablet(endpoint) else { return };
        self.set_health(displaced, false);
        self.set_endpoint(displaced, &format!("{DISPLACED_PREFIX}{displaced}.{endpoint}"));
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
    fn add_tablet(&mut self, register: &Register, incarnation: Incarnation) -> Outcome {
        let number = self.state.counters.tablet.checked_add(1).ok_or(Code::InvalidParameter)?;
        let id = TabletId(number);
        self.state.counters.tablet = number;
        self.state.tablets.insert(id, self.tablet_record(register, incarnation, Vec::new()));
        self.changed.insert(Key::Tablet(id));
        Ok(Reply::Registered(id))
    }

    fn tablet_record(
        &self,
        register: &Register,
        incarnation: Incarnation,
        past: Vec<Incarnation>,
    ) -> Tablet {
        Tablet {
            endpoint: register.endpoint.clone(),
            incarnation,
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
            restart_is_planned: false,
        }
    }

    /// Moves the tablet's in-sync memberships to its new incarnation, or marks them as untrusted and ends its
    /// eligibility. With `auto_failover` off, its replicas are held until an operator recovers them, unless a
    /// `pre-upgrade` has announced the restart (R21). Every partition with a replica on the tablet gets a new version,
    /// because proposals about the old incarnation are stale.
    fn rebind<R: Mutations>(
        &mut self,
        id: TabletId,
        incarnation: Incarnation,
        evidence: &DiskEvidence<'_>,
    ) {
        let version = self.version();
        let is_planned =
            self.state.tablets.get(&id).is_some_and(|tablet| tablet.restart_is_planned);
        let hold = !self.state.allows_automatic_changes() && !is_planned;
        for (key, partition) in &mut self.state.partitions {
            let is_member = partition.member(id).is_some();
            let Some(replica) = partition.replicas.iter_mut().find(|replica| replica.tablet == id)
            else {
                continue;
            };
            // A copy that is under way continues, because an operator has ordered it.
            replica.held |= hold && (is_member || !replica.is_new);

            if let Some(member) = partition.in_sync.iter_mut().find(|member| member.tablet == id) {
                // If an untrusted member has no recorded doubt, assume the worst.
                let earlier_doubt = member.untrusted.then(|| replica.doubt.unwrap_or(Doubt::Disk));
                // The worse doubt remains. `None` orders before any doubt.
                let doubt = earlier_doubt.max(evidence.doubt(*key, partition.may_lose_tail));
                if doubt.is_none() || R::trust_all() {
                    member.incarnation = incarnation;
                } else {
                    member.untrusted = true;
                    replica.doubt = doubt;
                }
            }

            // Before it learns of the current epoch, the new incarnation may obey a former leader and truncate its log.
            partition.confirmed_eligible.retain(|tablet| *tablet != id);
            if evidence.doubt(*key, partition.may_lose_tail).is_some() && !R::keep_eligibility() {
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
        [earlier @ .., incarnation] if incarnation.0 != 0 && !earlier.contains(incarnation) => {
            Ok(*incarnation)
        }
        _ => Err(Refusal::new(Code::InvalidParameter, "invalid list of starts")),
    }
}
