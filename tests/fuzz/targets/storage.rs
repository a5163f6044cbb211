//! Fuzzes the data that servers read from storage: the log, snapshots, manifests, runs, entries, the small files next
//! to the log, nameserver files and backups.
#![no_main]

use std::cell::OnceCell;

use stela_backup::fuzz::Backups;
use stela_common::log::fuzz as log;
use stela_tablet::fuzz::FuzzHarness;

thread_local! {
    static TABLET: OnceCell<FuzzHarness> = const { OnceCell::new() };
    static BACKUPS: OnceCell<Backups> = const { OnceCell::new() };
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((which, input)) = input.split_first() else { return };
    let on_tablet = |check: fn(&FuzzHarness, &[u8])| {
        TABLET.with(|harness| {
            check(harness.get_or_init(|| FuzzHarness::new(&stela_fuzz::dir("tablet"))), input)
        });
    };
    let backups = |check: fn(&Backups, &[u8])| {
        let new = || Backups::new(&stela_fuzz::dir("backups"));
        BACKUPS.with(|backups| check(backups.get_or_init(new), input));
    };
    match which % 14 {
        0 => log::records(input),
        1 | 2 => log::recovery(input, &stela_fuzz::dir("log")),
        3 | 4 => on_tablet(FuzzHarness::snapshot),
        5 => on_tablet(FuzzHarness::entry),
        6 => on_tablet(FuzzHarness::small),
        7 => on_tablet(FuzzHarness::tail),
        8 => stela_meta::fuzz::files(input, &stela_fuzz::dir("nameserver")),
        9 => backups(Backups::manifest),
        10 => backups(Backups::piece),
        11 => stela_backup::fuzz::url(&String::from_utf8_lossy(input)),
        12 => on_tablet(FuzzHarness::manifest),
        _ => stela_runs::fuzz::run(input),
    }
});
