//! Entry points for running one seed, and for searching for a seed that detects a mistake.

use std::panic::{AssertUnwindSafe, catch_unwind};

use stela_meta_state::mutations as metadata;
use stela_replica::mutations as replication;

use super::coverage::Coverage;
use super::mistake::Mistake;
use super::nameserver::Law;
use super::profile::Profile;
use super::report::Broken;
use super::tablet::{MakeCore, make_core};
use super::world::{Ended, World};

/// Runs one seed. A panic counts as a safety violation.
pub fn run(seed: u64, profile: Profile, mistake: Option<&Mistake>, traced: bool) -> Ended {
    let make_core =
        mistake.map_or(make_core::<replication::NoMutations> as MakeCore, |m| m.make_core);
    let logic = mistake.map_or_else(|| Law::of::<metadata::NoMutations>(true), |m| (m.law)());
    let run = || World::new(seed, profile, make_core, logic, traced).run();
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let message = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()))
            .unwrap_or_default();
        Ended {
            broken: Some(format!("panicked: {message}")),
            safety: true,
            coverage: Coverage::default(),
            healed_in: 0,
        }
    })
}

/// Runs consecutive seeds until one detects the mistake as a safety violation, and returns that violation.
pub fn hunt(mistake: &Mistake, from: u64, seeds: u64) -> Option<Broken> {
    (from..from.saturating_add(seeds)).find_map(|seed| {
        let result = run(seed, mistake.profile, Some(mistake), false);
        let description = result.broken.filter(|_| result.safety)?;
        Some(Broken { seed, profile: mistake.profile.name, what: description })
    })
}
