//! The interface of the replication state machine. It lets the same driver run the production core and the mutated
//! cores of the simulation.

use stela_replica::core::{Accepted, Env, Replica};
use stela_replica::lag::{Lags, Server};
use stela_replica::message::{Input, Output, Refusal};
use stela_replica::mutations::Mutations;
use stela_types::clock::Millis;
use stela_types::ids::{Epoch, Incarnation, Offset, TabletId, Version};
use stela_types::schema::Ack;
use stela_types::wire::View;

/// Declares the trait, and implements it for [`Replica`] and for a boxed core whose mutations are chosen at run time.
macro_rules! core {
    (
        queries { $(fn $query:ident($($query_arg:ident: $query_type:ty),*) $(-> $answer:ty)?;)* }
        changes { $(fn $change:ident($($change_arg:ident: $change_type:ty),*) $(-> $outcome:ty)?;)* }
    ) => {
        /// The replication state machine of a replica. The methods are documented on [`Replica`].
        #[allow(missing_docs)]
        pub trait Core {
            $(fn $query(&self, $($query_arg: $query_type),*) $(-> $answer)?;)*
            $(fn $change(&mut self, $($change_arg: $change_type),*) $(-> $outcome)?;)*
        }

        impl<V: Mutations> Core for Replica<V> {
            $(fn $query(&self, $($query_arg: $query_type),*) $(-> $answer)? {
                Self::$query(self, $($query_arg),*)
            })*
            $(fn $change(&mut self, $($change_arg: $change_type),*) $(-> $outcome)? {
                Self::$change(self, $($change_arg),*)
            })*
        }

        impl Core for Box<dyn Core> {
            $(fn $query(&self, $($query_arg: $query_type),*) $(-> $answer)? {
                (**self).$query($($query_arg),*)
            })*
            $(fn $change(&mut self, $($change_arg: $change_type),*) $(-> $outcome)? {
                (**self).$change($($change_arg),*)
            })*
        }
    };
}

core! {
    queries {
        fn ack_level(requested: Option<Ack>) -> Ack;
        fn leader_ack_offset(now: Millis) -> Option<Offset>;
        fn may_wait(now: Millis) -> Result<(), Refusal>;
        fn may_acknowledge(now: Millis) -> Result<(), Refusal>;
        fn report_progress(lags: &mut Lags, now: Millis);
        fn is_timed(server: Server, lags: &Lags) -> bool;
        fn may_read(since: Millis, now: Millis, env: &Env<'_>) -> Result<(), Refusal>;
        fn leads() -> bool;
        fn lacks_split_point() -> bool;
        fn serving() -> bool;
        fn waits_for_others() -> bool;
        fn wants_tick(silent: bool) -> bool;
        fn epoch() -> Epoch;
        fn commit() -> Offset;
        fn last() -> Offset;
        fn eligible_version() -> Option<Version>;
        fn view() -> Option<&View>;
        fn leader() -> Option<(TabletId, Incarnation)>;
    }
    changes {
        fn step(now: Millis, env: &Env<'_>, input: Input, outputs: &mut Vec<Output>);
        fn accept_write(level: Ack, now: Millis) -> Result<Accepted, Refusal>;
        fn revoke(accepted: Accepted);
        fn extend_lease(until: Millis) -> bool;
    }
}
