//! One run, and the search for a seed that detects a mistake.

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

/// One run. A panic counts as a broken promise.
pub fn run(seed: u64, profile: Profile, mistake: Option<&Mistake>, traced: bool) -> Ended {
    let make_core =
        mistake.map_or(make_core::<replication::NoMutations> as MakeCore, |m| m.make_core);
    let law = mistake.map_or_else(|| Law::of::<metadata::NoMutations>(true), |m| (m.law)());
    let run = || World::new(seed, profile, make_core, law, traced).run();
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let what = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()))
            .unwrap_or_default();
        Ended {
            broken: Some(format!("panicked: {what}")),
            safety: true,
            coverage: Coverage::default(),
            healed_in: 0,
        }
    })
}

/// Runs seeds one after the other until one detects the mistake.
pub fn hunt(mistake: &Mistake, from: u64, seeds: u64) -> Option<Broken> {
    (from..from.saturating_add(seeds)).find_map(|seed| {
        let ended = run(seed, mistake.profile, Some(mistake), false);
        let what = ended.broken.filter(|_| ended.safety)?;
        Some(Broken { seed, profile: mistake.profile.name, what })
    })
}
