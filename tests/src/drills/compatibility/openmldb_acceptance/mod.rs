//! Runs the nameserver acceptance tests of OpenMLDB, and some additional ones, on real processes. The items are
//! numbered as in appendix D of the nameserver's description.
//!
//! An item passes if each of its conditions holds within 30 s and every acknowledged row can be read afterwards. The
//! items share a cluster of three nameservers and four tablets with a proxy on every link. The cluster is reset after
//! each item.

mod bench;
mod failures;
mod manual;
mod rejoin;

use std::time::Instant;

use anyhow::{Context as _, Result};

use self::bench::Bench;
use crate::drills::{Outcome, Plan};

macro_rules! items {
    ($($number:literal $name:ident in $file:ident;)*) => {
        /// The number and name of every item.
        const ITEMS: &[(u32, &str)] = &[$(($number, stringify!($name))),*];

        async fn item(bench: &mut Bench, name: &str) -> Result<String> {
            match name {
                $(stringify!($name) => $file::$name(bench).await,)*
                _ => anyhow::bail!("unknown item {name}"),
            }
        }
    };
}

items! {
    1 a_killed_leader_is_replaced in failures;
    1 an_isolated_leader_is_replaced in failures;
    2 a_killed_follower_does_not_interrupt_writes in failures;
    3 a_flapping_leader_stabilizes in failures;
    4 a_former_leader_with_the_complete_log_is_elected in failures;
    5 manual_commands_are_refused_while_the_switch_is_on in manual;
    6 a_restarted_follower_catches_up in rejoin;
    7 a_nameserver_and_a_tablet_die_together in failures;
    8 the_in_sync_set_never_becomes_empty in failures;
    9 the_same_tablet_restarts_twice in rejoin;
    10 a_rejoin_transfers_only_the_missed_entries in rejoin;
    11 a_single_replica_leads_again in rejoin;
    12 nameserver_failover_keeps_all_metadata in failures;
    13 the_cluster_recovers_after_all_servers_die in rejoin;
    14 changeleader_in_all_its_forms in manual;
    15 recoverendpoint_and_leadership_back in manual;
    16 offlineendpoint_of_leader_follower_and_live_tablet in manual;
    17 a_failover_wins_over_a_migration in manual;
    18 replicas_are_added_and_removed in manual;
    19 confset_takes_true_and_false in manual;
    20 every_tablet_restarts_in_turn in rejoin;
    21 a_nameserver_restart_does_not_interrupt_writes in failures;
    22 two_nameservers_fail_and_then_all in failures;
    25 a_leader_is_isolated_from_each_kind_of_peer in failures;
    26 one_name_is_created_and_dropped_concurrently in failures;
    29 a_missing_directory_is_never_loaded_as_empty in rejoin;
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    // Item 23 is the drill `kill-during-operations`.
    let mut bench = Bench::start().await?;
    let is_selected = |number: u32| plan.rounds.is_none_or(|only| only as u32 == number);

    let mut passed = 0;
    let mut failed = Vec::new();
    for (number, name) in ITEMS.iter().filter(|(number, _)| is_selected(*number)) {
        let started = Instant::now();
        let outcome = async {
            let summary = item(&mut bench, name).await?;
            bench.reset_cluster().await.context("cannot reset the cluster")?;
            bench.verify().await.context("cannot read the rows back")?;
            anyhow::Ok(summary)
        };
        match outcome.await {
            Ok(summary) => {
                passed += 1;
                println!("PASS {number:2} {name} ({:.1?}) {summary}", started.elapsed());
            }
            Err(e) => {
                println!("FAIL {number:2} {name}: {e:#}");
                failed.push(*number);
                // The next item gets a new cluster, so that this failure does not affect it.
                bench = Bench::start().await?;
            }
        }
    }

    println!(
        "{passed} passed, {} failed {failed:?}; {} rows acknowledged and read back",
        failed.len(),
        bench.acknowledged()
    );
    Ok(match (passed, failed.is_empty()) {
        (_, false) => Outcome::Fail,
        (0, true) => Outcome::Unknown,
        (_, true) => Outcome::Pass,
    })
}
