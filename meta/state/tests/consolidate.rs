//! Consolidation of leaders on few tablets (`leaders_together`).

use std::collections::BTreeMap;

use stela_meta_state::command::Command;
use stela_meta_state::observed::Observed;
use stela_meta_state::placement::place;
use stela_meta_state::state::LEADERS_TOGETHER;
use stela_types::ids::TabletId;
use stela_types::level::Level;

use super::maintenance::maintained;
use super::operations::{pass_as, reports};
use super::{World, set};

/// Returns three tablets and a table whose leaders are assigned round-robin.
fn spread(partitions: usize) -> (World, [TabletId; 3]) {
    let mut w = World::new();
    let t = ["a:1", "b:1", "c:1"].map(|e| w.register(e));
    let rows: Vec<_> =
        (0..partitions).map(|n| [0, 1, 2].map(|replica| t[(n + replica) % 3])).collect();
    w.create("t", &rows.iter().map(|row| &row[..]).collect::<Vec<_>>());
    w.done(Command::SetLevel { level: Level(3) });
    w.done(set(LEADERS_TOGETHER, "true"));
    (w, t)
}

fn observed(w: &World, loads: [(TabletId, u32); 3]) -> Observed {
    Observed { settled: true, loads: loads.into(), ..reports(w) }
}

fn led(w: &World) -> BTreeMap<TabletId, usize> {
    let mut led = BTreeMap::new();
    w.state
        .partitions
        .values()
        .for_each(|partition| *led.entry(partition.leader).or_default() += 1);
    led
}

/// Runs the planner until it is idle. `load` maps a tablet's leader count to its load.
fn settle(w: &mut World, tablets: [TabletId; 3], load: impl Fn(usize) -> u32) -> Vec<usize> {
    for passes in 0.. {
        assert!(passes < 500, "it does not come to rest");
        let led = led(w);
        let count = |t: TabletId| led.get(&t).copied().unwrap_or(0);
        if !pass_as(w, &observed(w, tablets.map(|t| (t, load(count(t)))))) {
            let mut counts = tablets.map(count).to_vec();
            counts.sort_unstable();
            return counts;
        }
    }
    unreachable!()
}

#[test]
fn one_tablet_leads_everything_until_it_is_overloaded() {
    let (mut w, tablets) = spread(12);
    // `each` is the load that one partition adds to its leader, in percent.
    for (each, expected) in
        [(1, [0, 0, 12]), (7, [0, 6, 6]), (12, [3, 4, 5]), (30, [4, 4, 4]), (0, [0, 0, 12])]
    {
        let counts = settle(&mut w, tablets, |led| (each * led) as u32 + 5);
        assert_eq!(counts, expected, "{each} % for each partition");
    }
}

#[test]
fn leaders_stay_while_a_load_is_unknown_and_where_an_operator_put_them() {
    let (mut w, [a, b, c]) = spread(3);
    let calm = observed(&w, [(a, 5), (b, 5), (c, 5)]);
    assert_eq!(maintained(&w, &calm).len(), 1);
    let mut unknown = calm.clone();
    unknown.loads.remove(&b);
    assert_eq!(maintained(&w, &unknown), []);
    let unsettled = Observed { settled: false, ..calm.clone() };
    assert_eq!(maintained(&w, &unsettled), []);
    // The combined load would be too high for one tablet, and no tablet is overloaded.
    assert_eq!(maintained(&w, &observed(&w, [(a, 30), (b, 30), (c, 30)])), []);
    w.done(set(LEADERS_TOGETHER, "false"));
    assert_eq!(maintained(&w, &calm), []);
}

#[test]
fn small_tablet_does_not_get_back_the_leaders_that_overloaded_it() {
    let (w, [a, b, c]) = spread(3);
    let mut observed = observed(&w, [(a, 38), (b, 5), (c, 5)]);
    let taker = |observed: &Observed| maintained(&w, observed)[0].to;
    assert_eq!(taker(&observed), Some(a));
    observed.threads = [(a, 2), (b, 16), (c, 16)].into();
    assert_eq!(taker(&observed), Some(b));
}

#[test]
fn placement_and_failover_keep_leaders_on_one_tablet() {
    let (mut w, [a, b, c]) = spread(1);
    let rows = place(&w.state, &Observed::default(), &super::table("more", 5, 3)).unwrap();
    assert!(rows.iter().all(|row| row[0] == a), "{rows:?}");
    w.create("more", &rows.iter().map(|row| &row[..]).collect::<Vec<_>>());
    w.offline(a);
    loop {
        let now = reports(&w);
        if !pass_as(&mut w, &now) {
            break;
        }
    }
    let led = led(&w);
    assert!(led == [(b, 6)].into() || led == [(c, 6)].into(), "{led:?}");
    assert!(w.state.ops.values().all(|op| !op.maintains));
}
