//! Fuzzes the data that servers read from storage: the log, snapshots, checkpoints, entries, the small files next to
//! the log, nameserver files and backups.
#![no_main]

use std::cell::OnceCell;

use stela_backup::fuzz::Backups;
use stela_common::log::fuzz as log;
use stela_tablet::fuzz::Place;

thread_local! {
    static PLACE: OnceCell<Place> = const { OnceCell::new() };
    static BACKUPS: OnceCell<Backups> = const { OnceCell::new() };
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((which, input)) = input.split_first() else { return };
    let place = |check: fn(&Place, &[u8])| {
        PLACE.with(|p| check(p.get_or_init(|| Place::new(&stela_fuzz::dir("tablet"))), input));
    };
    let backups = |check: fn(&Backups, &[u8])| {
        let new = || Backups::new(&stela_fuzz::dir("backups"));
        BACKUPS.with(|backups| check(backups.get_or_init(new), input));
    };
    match which % 12 {
        0 => log::records(input),
        1 | 2 => log::recovery(input, &stela_fuzz::dir("log")),
        3 => place(Place::snapshot),
        4 => place(Place::checkpoint),
        5 => place(Place::entry),
        6 => place(Place::small),
        7 => place(Place::tail),
        8 => stela_meta::fuzz::files(input, &stela_fuzz::dir("nameserver")),
        9 => backups(Backups::manifest),
        10 => backups(Backups::piece),
        _ => stela_backup::fuzz::url(&String::from_utf8_lossy(input)),
    }
});
