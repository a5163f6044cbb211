//! Runs the scripts in `scripts/`, each of which plays through one scenario of `docs/internals/interleavings.md`.
//!
//! A script consists of [commands](commands::Command), each block followed by `---` and by everything that the block
//! causes. The replicas, the metadata's state machine and the planner are the real ones. After a change of behavior,
//! this command rewrites the scripts, whose differences must then be reviewed:
//!
//! ```sh
//! UPDATE_GOLDENFILES=1 cargo test -p stela-interleavings
//! ```
//!
//! A rewrite cannot approve a stale read or a lost write, because the [`cluster`] checks every read.

mod cluster;
mod commands;
mod meta;
mod tablet;
mod text;

use std::path::Path;

use commands::ScriptRunner;

#[test]
fn every_script_shows_what_happens() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
    let mut paths: Vec<_> =
        directory.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(!paths.is_empty());

    for path in paths {
        println!("{}", path.display());
        goldenscript::run(&mut ScriptRunner::default(), &path).unwrap();
    }
}
