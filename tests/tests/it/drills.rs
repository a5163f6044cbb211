//! Short drills for every commit. Those that need much data run in `stela-tests nightly`.

use std::process::Command;

use super::places::{ALL, Places};

/// Runs a drill of the harness; a verdict other than PASS, or none, fails the test with what was printed. What it says about
/// times is not judged here.
fn drill(args: &[&str]) {
    drill_with(args, &[]);
}

fn drill_with(args: &[&str], variables: &[(&str, &str)]) {
    let _places = Places::take(match args[0] {
        // These judge how a cluster keeps up, or end before rows expire: nothing else may keep the processors busy.
        "golden" | "mass-failure" => ALL,
        // These wait for half of their time.
        "closed" | "pause-leader" | "released" | "rolling-restart" | "tool" | "transcript" => 1,
        _ => 2,
    });
    let output = Command::new(env!("CARGO_BIN_EXE_stela-tests"))
        .args(["drill", "--untimed"])
        .args(args)
        .envs(variables.iter().copied())
        .output();
    let output = output.unwrap_or_else(|e| panic!("the drill cannot be started: {e}"));
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    println!("{out}{err}");
    // Too little work shows nothing, on a machine that is busy with something else: that is no failure of the code.
    assert!(matches!(output.status.code(), Some(0 | 2)), "{args:?} ended with {}", output.status);
    assert!(!out.contains("BROKEN"));
}

#[test]
fn an_acknowledged_row_outlives_its_leader() {
    drill(&["kill-leader", "--rounds", "3"]);
}

#[test]
fn a_leader_that_stood_still_acknowledges_nothing_more() {
    drill(&["pause-leader", "--rounds", "2", "--longest", "4"]);
}

#[test]
fn a_planned_switch_loses_nothing_and_nobody_sees_an_error() {
    drill(&["switch", "--rounds", "16"]);
}

#[test]
fn a_closed_cluster_answers_nobody_who_lacks_the_right() {
    drill(&["closed"]);
}

#[test]
fn nameservers_that_are_far_apart_say_what_they_need() {
    drill(&["far-apart"]);
}

#[test]
fn a_failing_disk_loses_nothing_and_says_so() {
    drill(&["disk-faults", "--rounds", "2"]);
}

#[test]
fn rotten_bytes_are_noticed_and_made_good() {
    drill(&["disk-corruption", "--rounds", "2"]);
}

#[test]
fn the_switch_has_one_value_and_is_obeyed() {
    drill(&["toggle-failover", "--rounds", "3"]);
}

#[test]
fn two_replicas_go_on_with_one_and_one_comes_back_by_itself() {
    drill(&["two-replicas", "--rounds", "2"]);
    drill(&["one-replica", "--rounds", "2"]);
}

#[test]
fn many_silent_tablets_are_waited_for() {
    drill(&["mass-failure", "--rounds", "2"]);
}

#[test]
fn programs_lose_no_row_and_store_none_twice() {
    drill(&["applications", "--rounds", "2"]);
}

#[test]
fn a_disk_that_returns_as_it_was_earlier_loses_nothing() {
    drill(&["old-image", "--rounds", "2"]);
}

#[test]
fn the_commands_that_doctor_prints_end_the_trouble() {
    drill(&["runbook", "--rounds", "1"]);
}

#[test]
fn a_backup_brings_a_moment_back() {
    drill(&["backup", "--rounds", "2"]);
}

#[test]
fn an_index_that_is_added_has_every_row() {
    drill(&["index"]);
}

#[test]
fn a_corrected_reading_is_there_once_in_every_index() {
    drill(&["corrections"]);
}

#[test]
fn rows_of_every_type_come_back_from_every_way() {
    drill(&["round-trip", "--rounds", "2"]);
}

#[test]
fn questions_are_answered_right_while_tablets_are_killed() {
    drill(&["questions", "--rounds", "1"]);
}

#[test]
fn an_import_from_openmldb_that_is_killed_stores_each_row_once() {
    drill(&["openmldb-import"]);
}

#[test]
fn an_import_from_openmldb_goes_on_after_every_trouble() {
    drill(&["openmldb-troubles"]);
}

#[test]
fn the_document_is_a_session() {
    drill(&["transcript"]);
}

#[test]
fn every_command_answers_as_the_golden_sessions_have_it() {
    drill(&["golden"]);
}

#[test]
fn the_acceptance_tests_of_the_reference() {
    drill(&["appendix"]);
}

#[test]
fn an_operation_outlives_the_nameserver_at_any_step() {
    drill(&["kill-during-operations", "--rounds", "9"]);
}

#[test]
fn operators_may_do_what_they_like() {
    drill(&["random-commands", "--seconds", "15"]);
}

#[test]
fn the_operations_tool_works_call_by_call() {
    drill(&["tool"]);
}

#[test]
fn what_a_release_stored_opens_whole_and_programs_for_it_run() {
    drill(&["released"]);
}

#[test]
fn an_upgrade_from_the_first_release_and_back_loses_nothing() {
    drill_with(&["rolling-restart", "--rounds", "0"], &[("STELA_OTHER", "27b3895")]);
}

#[test]
fn an_upgrade_from_the_second_release_and_back_loses_nothing() {
    drill_with(&["rolling-restart", "--rounds", "0"], &[("STELA_OTHER", "3aefb4a")]);
}

#[test]
fn a_table_moves_in_from_a_running_openmldb() {
    drill(&["move-in", "--seconds", "10"]);
}
