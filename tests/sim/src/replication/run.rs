//! Entry points for running one seed, and for searching for a seed that detects a mistake.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use stela_meta_state::mutations as metadata;
use stela_replica::invariant;
use stela_replica::mutations as replication;

use super::coverage::Coverage;
use super::mistake::{ActiveMutations, Mistake};
use super::nameserver::MetaLogic;
use super::profile::Profile;
use super::replica::{MakeCore, make_core};
use super::world::{SeedResult, World};

/// An invariant violation, with the execution that produced it.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The seed of the execution.
    pub seed: u64,
    /// The profile of the execution.
    pub profile: &'static str,
    /// A description of the violation.
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {} ({}): {}", self.seed, self.profile, self.description)
    }
}

/// Runs one seed. A panic counts as a safety violation.
pub fn run(seed: u64, profile: Profile, mistake: Option<&Mistake>, traced: bool) -> SeedResult {
    invariant::set_enabled(mistake.is_none());
    let (make_core, logic): (MakeCore, MetaLogic) = match mistake {
        Some(mistake) => {
            mistake.activate();
            let check_invariants = !mistake.is_in_metadata;
            let logic = MetaLogic::with_mutations::<ActiveMutations>(check_invariants);
            (make_core::<ActiveMutations>, logic)
        }
        None => {
            Mistake::deactivate();
            let logic = MetaLogic::with_mutations::<metadata::NoMutations>(true);
            (make_core::<replication::NoMutations>, logic)
        }
    };

    let simulate = || World::new(seed, profile, make_core, logic, traced).run();
    catch_unwind(AssertUnwindSafe(simulate)).unwrap_or_else(|panic| {
        let message = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|message| (*message).to_owned()))
            .unwrap_or_default();
        SeedResult {
            violation: Some(format!("panicked: {message}")),
            is_safety_violation: true,
            coverage: Coverage::default(),
            recovery_ms: 0,
        }
    })
}

/// Runs consecutive seeds until one detects the mistake, and returns that violation. An unsafe mistake must cause a
/// safety violation.
pub fn find_detecting_seed(mistake: &Mistake, from: u64, seeds: u64) -> Option<Violation> {
    (from..from.saturating_add(seeds)).find_map(|seed| {
        let result = run(seed, mistake.profile, Some(mistake), false);
        let description =
            result.violation.filter(|_| result.is_safety_violation != mistake.is_safe)?;
        Some(Violation { seed, profile: mistake.profile.name, description })
    })
}
