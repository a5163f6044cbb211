//! The drills that compare this version with recorded outputs and data.
//!
//! Tests start in alphabetical order. These two take the longest, so they come before the other drills.

use super::drills::drill;

#[test]
fn every_command_prints_its_golden_output() {
    drill(&["command-output"]);
}

#[test]
fn data_of_every_release_opens_and_frozen_programs_work() {
    drill(&["backward-compatibility"]);
}
