//! Tests which incarnation of a tablet is registered, and what its registration proves (R14).

use stela_meta_state::command::{Command, Register};
use stela_types::code::Code;
use stela_types::level::Level;
use stela_types::schema::{Options, Sync};

use super::{World, table, three};

#[test]
fn restart_after_a_kill_stays_in_sync_as_the_new_incarnation() {
    let (mut w, key, [a, b, _]) = three();
    let before = w.of(key).version;
    w.restart(b);
    let partition = w.of(key);
    assert_eq!(
        partition.member(b).map(|m| (m.incarnation, m.untrusted)),
        Some((w.incarnation(b), false))
    );
    assert!(partition.version > before);
    assert_eq!(partition.leader, a);
}

#[test]
fn incarnations_with_lost_registrations_count_as_superseded() {
    let (mut w, key, [_, b, _]) = three();
    // The registrations of two starts were lost. The third one arrives and lists them all.
    let registered = w.incarnation(b);
    let lost = [w.run(), w.run()];
    let mut registration = w.registration("b:1");
    registration.starts.splice(1..1, lost);
    assert_eq!(registration.starts[0], registered);
    w.register_as(registration.clone());
    assert!(!w.of(key).member(b).unwrap().untrusted);
    // The lost registrations arrive late.
    for n in 1..=2 {
        let late = Register { starts: registration.starts[..=n].to_vec(), ..registration.clone() };
        w.refused(Command::Register(late), Code::StaleEpoch);
    }
    // A retry of the current registration succeeds.
    w.done(Command::Register(registration));
}

#[test]
fn delayed_registration_of_an_old_incarnation_is_rejected() {
    let (mut w, _, [_, b, _]) = three();
    let old = w.registration("b:1");
    w.register_as(old.clone());
    for _ in 0..5 {
        w.restart(b);
    }
    w.refused(Command::Register(old), Code::StaleEpoch);
}

#[test]
fn disk_that_does_not_know_the_last_incarnation_is_untrusted() {
    let (mut w, key, [_, b, _]) = three();
    let image = w.registration("b:1");
    w.restart(b);
    // The disk is rolled back to its state before that incarnation (H4d).
    let own = w.run();
    w.register_as(Register { starts: vec![image.starts[0], own], ..image });
    let member = *w.of(key).member(b).unwrap();
    assert!(member.untrusted && member.incarnation != own);
    // Registering again does not restore trust.
    w.restart(b);
    assert!(w.of(key).member(b).unwrap().untrusted);
}

#[test]
fn wiped_or_corrupt_replica_is_untrusted_and_stays_in_the_set() {
    let (mut w, key, [_, b, c]) = three();
    let mut registration = w.registration("b:1");
    registration.dir_uuid = "wiped".into();
    w.register_as(registration);
    let mut registration = w.registration("c:1");
    registration.corrupt = vec![key];
    w.register_as(registration);
    for tablet in [b, c] {
        assert!(w.of(key).member(tablet).unwrap().untrusted);
        assert!(!w.state.is_electable(w.of(key), tablet));
    }
    assert_eq!(w.in_sync(key).len(), 3);
}

#[test]
fn power_loss_causes_distrust_only_with_sync_interval() {
    let mut w = World::new();
    let t = ["a:1", "b:1"].map(|e| w.register(e));
    let commit = w.create("commit", &[&t]);
    let options = Options { sync: Sync::Interval(100), ..Options::default() };
    let interval =
        w.create_as(stela_types::schema::Table { options, ..table("interval", 1, 2) }, &[&t]);
    let untrusted = |w: &World, tid| {
        let (_, p) = w.state.partitions_of(tid).next().unwrap();
        p.member(t[1]).unwrap().untrusted
    };

    w.restart(t[1]);
    assert!(!untrusted(&w, interval), "a kill -9 on the same boot loses nothing that was written");

    let clean = Register { boot_id: "next boot".into(), clean: true, ..w.registration("b:1") };
    w.register_as(clean);
    assert!(!untrusted(&w, interval));

    let power_cut = Register { boot_id: "third boot".into(), ..w.registration("b:1") };
    w.register_as(power_cut);
    assert!(untrusted(&w, interval) && !untrusted(&w, commit));
}

#[test]
fn a_directory_that_answers_at_another_address_is_the_same_tablet() {
    let (mut w, key, [_, b, _]) = three();
    let moved = |w: &mut World, endpoint: &str| Register {
        endpoint: endpoint.into(),
        ..w.registration("b:1")
    };
    let early = moved(&mut w, "old:1");
    assert_ne!(w.register_as(early), b, "at level 1 an address is a tablet");
    w.done(Command::SetLevel { level: Level(2) });
    w.restart(b);
    let registration = moved(&mut w, "new:1");
    assert_eq!(w.register_as(registration.clone()), b);
    assert_eq!(w.state.endpoint(b), "new:1");
    assert!(!w.of(key).member(b).unwrap().untrusted, "it has everything");
    w.done(Command::Register(registration));
}

#[test]
fn tablets_can_exchange_their_addresses() {
    let (mut w, key, [_, b, c]) = three();
    w.done(Command::SetLevel { level: Level(2) });
    let of = |w: &mut World, tablet: &str, endpoint: &str| Register {
        endpoint: endpoint.into(),
        ..w.registration(tablet)
    };
    let to = [of(&mut w, "b:1", "c:1"), of(&mut w, "c:1", "b:1")];
    let [b_at_c, c_at_b] = to;
    assert_eq!(w.register_as(b_at_c), b);
    assert!(!w.state.is_healthy(c), "nobody can reach it");
    assert_eq!(w.register_as(c_at_b), c);
    assert_eq!([b, c].map(|t| w.state.endpoint(t)), ["c:1", "b:1"]);
    assert!(w.state.is_healthy(c) && w.in_sync(key).len() == 3);
}

/// Found by the simulation: a registration from before the address swap arrived after it.
#[test]
fn a_tablet_whose_address_was_taken_by_a_late_registration_takes_it_back() {
    let (mut w, _, [_, b, c]) = three();
    w.done(Command::SetLevel { level: Level(2) });
    let late = w.registration("b:1");
    let at_b = Register { endpoint: "b:1".into(), ..w.registration("c:1") };
    w.register_as(at_b.clone());
    w.register_as(late);
    assert!(w.state.tablets[&c].is_displaced() && w.state.endpoint(b) == "b:1");
    assert_eq!(w.register_as(at_b), c);
    assert_eq!(w.state.endpoint(c), "b:1");
    assert!(w.state.is_healthy(c) && w.state.tablets[&b].is_displaced());
}

#[test]
fn invalid_registration_is_rejected() {
    let (mut w, _, _) = three();
    let good = w.registration("d:1");
    let zero = stela_types::ids::Incarnation(0);
    for bad in [
        Register { starts: Vec::new(), ..good.clone() },
        Register { starts: vec![zero], ..good.clone() },
        Register { starts: vec![good.starts[0], good.starts[0]], ..good.clone() },
        Register { endpoint: String::new(), ..good.clone() },
        Register { endpoint: "d: 1".into(), ..good.clone() },
    ] {
        w.refused(Command::Register(bad), Code::InvalidParameter);
    }
    w.register_as(good);
}

#[test]
fn an_offline_tablet_that_repeats_its_registration_is_healthy() {
    let (mut w, key, [_, b, _]) = three();
    let registration = w.registration("b:1");
    w.register_as(registration.clone());
    w.shrink(key, &[b]);
    w.offline(b);
    let before = w.of(key).version;
    w.register_as(registration);
    assert!(w.state.is_healthy(b) && w.of(key).version > before);
}

/// H26: a new catalog never assigns a table id for which a replica exists.
#[test]
fn h26_table_id_of_an_existing_replica_is_never_assigned() {
    let mut w = World::new();
    let registration = Register { highest: 7.into(), ..w.registration("a:1") };
    let a = w.register_as(registration);
    assert_eq!(w.create("t", &[&[a]]).0, 8);
    let registration = Register { highest: 3.into(), ..w.registration("b:1") };
    let b = w.register_as(registration);
    assert_eq!(w.create("u", &[&[b]]).0, 9, "it never goes back");
    let registration = Register { highest: u32::MAX.into(), ..w.registration("b:1") };
    w.register_as(registration);
    assert_eq!(w.create("v", &[&[b]]).0, 10, "what no catalog has given out is not heeded");
}
