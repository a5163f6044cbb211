//! The role of a cluster. Each change is one entry in the cluster's own metadata log, so any nameserver can resume an
//! interrupted switchover.
//!
//! A *switchover* hands the primary role to a standby, the *successor*, without losing writes. The primary stops writes
//! and appends a marker, the *seal*, to each log, so a successor that has every seal has every write. A *failover*
//! promotes a standby without waiting for that.

use serde::{Deserialize, Serialize};

use super::generation::{ClusterId, Generation};
use crate::code::{Code, Refusal};

/// The replication mode of a cluster, which its [`Role`] determines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The cluster accepts writes.
    Primary,
    /// The cluster seals its logs, and waits until the successor has all of their entries.
    Draining {
        /// The standby that will become the primary.
        successor: ClusterId,
    },
    /// The cluster copies the logs of the primary.
    Standby,
}

/// The reason why a role cannot be changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RoleError {
    /// Only the primary can start a switchover.
    #[error("this cluster is a standby; run the command on the primary, cluster {0}")]
    NotPrimary(ClusterId),
    /// The target of a switchover or failover is the primary.
    #[error("cluster {0} is already the primary; choose a standby")]
    AlreadyPrimary(ClusterId),
    /// Another switchover has not finished.
    #[error("a switchover to cluster {0} is in progress; wait for it or abort it")]
    SwitchoverInProgress(ClusterId),
    /// There is no switchover to complete or abort.
    #[error("no switchover is in progress")]
    NoSwitchover,
    /// The successor has not confirmed the seal of every partition.
    #[error("the successor has not yet received all entries of {0} partitions; retry later")]
    NotDrained(usize),
    /// The failover was confirmed for a state that no longer holds.
    #[error("the primary has changed to cluster {0}; check the status and repeat the failover")]
    PrimaryChanged(ClusterId),
}

/// The replication state in a cluster's metadata. Its generation never decreases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Role {
    cluster: ClusterId,
    generation: Generation,
    /// The target of the running switchover. Only the primary has one.
    successor: Option<ClusterId>,
}

impl Role {
    /// Creates the role of `cluster` in a generation.
    #[must_use]
    pub fn new(cluster: ClusterId, generation: Generation) -> Self {
        Self { cluster, generation, successor: None }
    }

    /// Returns the cluster that has this role.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the highest generation that the cluster knows.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the cluster's replication mode.
    #[must_use]
    pub fn mode(&self) -> Mode {
        match self.successor {
            Some(successor) => Mode::Draining { successor },
            None if self.generation.primary == self.cluster => Mode::Primary,
            None => Mode::Standby,
        }
    }

    /// Checks that the cluster accepts writes, given the alias and the nameservers of the primary.
    ///
    /// # Errors
    /// Returns [`Code::Standby`], with the primary's address.
    pub fn check_writable(&self, alias: &str, nameservers: &[String]) -> Result<(), Refusal> {
        let text = match self.mode() {
            Mode::Primary => return Ok(()),
            Mode::Draining { .. } => {
                "a switchover is in progress, so this cluster rejects writes; retry at the new primary".to_owned()
            }
            Mode::Standby => {
                format!("{}: the primary is {alias} at {}", Code::Standby.text(), nameservers.join(","))
            }
        };
        Err(Refusal::new(Code::Standby, text))
    }

    /// Adopts a generation that another cluster has announced, if it is higher (X2). This is how a successor is
    /// promoted, and how a deposed primary becomes a standby.
    pub fn observe(&mut self, generation: Generation) {
        if generation > self.generation {
            *self = Self::new(self.cluster, generation);
        }
    }

    /// Stops writes, so that `successor` can catch up. Repeating the call has no effect.
    ///
    /// # Errors
    /// Fails on a standby, if the cluster names itself, or during a switchover to another cluster.
    pub fn begin_switchover(&mut self, successor: ClusterId) -> Result<(), RoleError> {
        match self.mode() {
            Mode::Standby => Err(RoleError::NotPrimary(self.generation.primary)),
            Mode::Draining { successor: other } if other != successor => {
                Err(RoleError::SwitchoverInProgress(other))
            }
            _ if successor == self.cluster => Err(RoleError::AlreadyPrimary(successor)),
            _ => {
                self.successor = Some(successor);
                Ok(())
            }
        }
    }

    /// Makes the successor the primary, once it has committed this generation's seal in every partition (X9). `seals`
    /// has one item per partition: the generation of the last seal that the successor has reported, if any.
    ///
    /// # Errors
    /// Fails if no switchover is in progress, or if a seal is missing or belongs to an earlier attempt.
    pub fn complete_switchover(
        &mut self,
        seals: impl IntoIterator<Item = Option<Generation>>,
    ) -> Result<(), RoleError> {
        let successor = self.successor.ok_or(RoleError::NoSwitchover)?;
        let missing = seals.into_iter().filter(|seal| *seal != Some(self.generation)).count();
        if missing > 0 {
            return Err(RoleError::NotDrained(missing));
        }

        self.observe(self.generation.after_switchover(successor));
        Ok(())
    }

    /// Resumes writes in a new generation, which invalidates the seals of this attempt (X10).
    ///
    /// # Errors
    /// Fails if no switchover is in progress. A completed switchover cannot be aborted.
    pub fn abort_switchover(&mut self) -> Result<(), RoleError> {
        self.successor.ok_or(RoleError::NoSwitchover)?;
        self.observe(self.generation.after_switchover(self.cluster));
        Ok(())
    }

    /// Promotes a standby without the primary's consent (X11). `confirmed` is the generation for which the operator saw
    /// up to what time the standby is complete.
    ///
    /// # Errors
    /// Fails on the primary, or if the generation has changed since then.
    pub fn fail_over(&mut self, confirmed: Generation) -> Result<(), RoleError> {
        if self.mode() != Mode::Standby {
            return Err(RoleError::AlreadyPrimary(self.cluster));
        }
        if confirmed != self.generation {
            return Err(RoleError::PrimaryChanged(self.generation.primary));
        }

        self.observe(self.generation.after_failover(self.cluster));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ClusterId = ClusterId(1);
    const B: ClusterId = ClusterId(2);
    const C: ClusterId = ClusterId(3);

    fn roles() -> [Role; 2] {
        [A, B].map(|cluster| Role::new(cluster, Generation::first(A)))
    }

    #[test]
    fn switchover_waits_for_every_seal_of_its_own_attempt() {
        let [mut a, mut b] = roles();
        a.begin_switchover(B).unwrap();
        let aborted = Some(a.generation());
        a.abort_switchover().unwrap();
        assert_eq!(a.mode(), Mode::Primary);

        // A seal of the aborted attempt does not count for the next one.
        a.begin_switchover(B).unwrap();
        let current = Some(a.generation());
        assert_eq!(a.complete_switchover([current, aborted, None]), Err(RoleError::NotDrained(2)));

        a.complete_switchover([current; 3]).unwrap();
        assert_eq!(a.abort_switchover(), Err(RoleError::NoSwitchover));
        b.observe(a.generation());
        assert_eq!((a.mode(), b.mode()), (Mode::Standby, Mode::Primary));
    }

    #[test]
    fn invalid_switchovers_are_rejected() {
        let [mut a, mut b] = roles();
        assert_eq!(b.begin_switchover(A), Err(RoleError::NotPrimary(A)));
        assert_eq!(a.begin_switchover(A), Err(RoleError::AlreadyPrimary(A)));
        assert_eq!(a.complete_switchover([]), Err(RoleError::NoSwitchover));
        assert_eq!([B, B].map(|to| a.begin_switchover(to)), [Ok(()), Ok(())]);
        assert_eq!(a.begin_switchover(C), Err(RoleError::SwitchoverInProgress(B)));
    }

    #[test]
    fn failover_deposes_a_draining_primary() {
        let [mut a, mut b] = roles();
        a.begin_switchover(C).unwrap();
        assert_eq!(a.fail_over(a.generation()), Err(RoleError::AlreadyPrimary(A)));
        b.fail_over(b.generation()).unwrap();
        b.observe(a.generation());
        a.observe(b.generation());
        assert_eq!((a.mode(), b.mode()), (Mode::Standby, Mode::Primary));
    }

    #[test]
    fn failover_needs_the_generation_that_the_operator_saw() {
        let [_, mut b] = roles();
        let shown = b.generation();
        b.observe(shown.after_failover(C));
        assert_eq!(b.fail_over(shown), Err(RoleError::PrimaryChanged(C)));
    }
}
