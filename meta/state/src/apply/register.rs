//! R14: registers one run of a tablet process, with all consequences, in one command.
//!
//! Invariants: a superseded run never registers again. A trusted member is in its sets as the registered run. A member
//! that cannot prove its copy stays in the set, marked with the worst reason so far (R15), until it is removed. Nothing
//! is elected here: the planner notices that the leader's run is gone (R1).

use stela_types::code::{Code, Refusal};
use stela_types::ids::{Incarnation, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::limits;

use super::{Outcome, Step, stale};
use crate::command::{Register, Reply};
use crate::mutations::Mutations;
use crate::object::Key;
use crate::recovery::UNKNOWN_RUN;
use crate::state::{Doubt, FORMER, PAST, Tablet};

/// A higher table number cannot come from a real catalog, and does not use up the numbers that are left.
const NUMBERS: u32 = u32::MAX / 2;

/// The evidence in a registration about the copies on the tablet's disk.
struct Proof<'a> {
    /// It has the same directory, which names the run that registered last, and all of its log that is known to have been
    /// on disk: the disk was not rolled back, cloned or wiped.
    same_disk: bool,
    /// No data that was only in memory is lost: a clean stop, or the same boot of the machine.
    no_tail_lost: bool,
    /// Partitions with damage that is not proven harmless (R30).
    damaged: &'a [PartitionKey],
}

impl Proof<'_> {
    /// The doubt that remains about the copy of that partition.
    fn doubt(&self, key: PartitionKey, may_lose_tail: bool) -> Option<Doubt> {
        if !self.same_disk {
            Some(Doubt::Disk)
        } else if self.damaged.contains(&key) {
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
        let own = own_run(register)?;
        let outcome = self.admit::<R>(register, own)?;
        self.keep_numbers(register.highest);
        Ok(outcome)
    }

    /// R37: a catalog that was created again or restored does not assign a number of which copies exist (H26).
    fn keep_numbers(&mut self, highest: TableId) {
        if highest.0 <= NUMBERS {
            self.state.counters.table = self.state.counters.table.max(highest.0);
        }
    }

    fn admit<R: Mutations>(&mut self, register: &Register, own: Incarnation) -> Outcome {
        let Some((id, known)) = self.state.registered(&register.endpoint, &register.dir_uuid)
        else {
            return self.welcome(register, own);
        };
        if known.incarnation == own {
            let (moves, returns) = (known.endpoint != register.endpoint, !known.healthy);
            if moves {
                // A late registration of another tablet had taken its address.
                self.vacate(&register.endpoint);
                self.settle(id, &register.endpoint);
            }
            if returns {
                self.set_health(id, true);
                self.renew_outsiders(id);
            }
            return Ok(Reply::Registered(id));
        }
        if known.starts.contains(&own) || known.past.contains(&own) {
            return Err(stale("late registration of a run that was superseded"));
        }
        // Before level 3 neither is known.
        let older =
            !register.log_end.is_start() && register.log_end < known.synced && !R::TRUST_OLD_DISK;
        let proof = Proof {
            same_disk: known.dir_uuid == register.dir_uuid
                && !older
                && (register.starts.contains(&known.incarnation)
                    || known.incarnation == UNKNOWN_RUN),
            no_tail_lost: register.clean
                || (!register.boot_id.is_empty() && register.boot_id == known.boot_id),
            damaged: &register.damaged,
        };
        let mut past = known.past.clone();
        past.extend(known.starts.iter().filter(|run| !register.starts.contains(run)));
        past.drain(..past.len().saturating_sub(PAST));
        let sdk_endpoint = known.sdk_endpoint.clone();
        // Draining lasts until an operator ends it. At lower levels, a restart ends it.
        let leaving = known.leaving && self.state.level >= Level(4);
        if known.endpoint != register.endpoint {
            self.vacate(&register.endpoint);
        }
        self.rebind::<R>(id, own, &proof);
        let tablet = Tablet { sdk_endpoint, leaving, ..self.described(register, own, past) };
        self.state.tablets.insert(id, tablet);
        self.changed.insert(Key::Tablet(id));
        Ok(Reply::Registered(id))
    }

    /// A tablet has moved to this address. Another one that was there is gone until it registers from somewhere else.
    fn vacate(&mut self, endpoint: &str) {
        let Some((before, _)) = self.state.tablet(endpoint) else { return };
        self.set_health(before, false);
        self.settle(before, &format!("{FORMER}{before}.{endpoint}"));
    }

    fn settle(&mut self, id: TabletId, endpoint: &str) {
        let version = self.version();
        if let Some(tablet) = self.state.tablets.get_mut(&id) {
            endpoint.clone_into(&mut tablet.endpoint);
            tablet.version = version;
            self.changed.insert(Key::Tablet(id));
        }
    }

    /// Adds a tablet.
    fn welcome(&mut self, register: &Register, own: Incarnation) -> Outcome {
        let number = self.state.counters.tablet.checked_add(1).ok_or(Code::InvalidParameter)?;
        let id = TabletId(number);
        self.state.counters.tablet = number;
        self.state.tablets.insert(id, self.described(register, own, Vec::new()));
        self.changed.insert(Key::Tablet(id));
        Ok(Reply::Registered(id))
    }

    fn described(&self, register: &Register, own: Incarnation, past: Vec<Incarnation>) -> Tablet {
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
        }
    }

    /// Updates the memberships of the tablet to its new run, or marks them as untrusted. With `auto_failover` off its
    /// replicas are held until an operator recovers them (R21). Partitions in which its replica is not in sync get a
    /// new version, as proposals about the old run are stale.
    fn rebind<R: Mutations>(&mut self, id: TabletId, own: Incarnation, proof: &Proof<'_>) {
        let version = self.version();
        let hold = !self.state.acts_by_itself();
        for (key, partition) in &mut self.state.partitions {
            let Some(replica) = partition.replicas.iter_mut().find(|r| r.tablet == id) else {
                continue;
            };
            replica.held |= hold;
            if let Some(member) = partition.in_sync.iter_mut().find(|m| m.tablet == id) {
                // If a mark has no known reason, the worst one is assumed.
                let known = member.untrusted.then(|| replica.doubt.unwrap_or(Doubt::Disk));
                let doubt = known.max(proof.doubt(*key, partition.may_lose_tail));
                if doubt.is_none() || R::TRUST_ALL {
                    member.incarnation = own;
                } else {
                    member.untrusted = true;
                    replica.doubt = doubt;
                }
            }
            partition.version = version;
            self.changed.insert(Key::Partition(*key));
        }
    }
}

/// The run that registers, which is the last of its list.
fn own_run(register: &Register) -> Result<Incarnation, Refusal> {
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
