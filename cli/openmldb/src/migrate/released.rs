//! Checks that the checkpoints stored by a released `stela openmldb` are read and written unchanged
//! (`docs/internals/compatibility.md`). `follow::progress` and `follow::lease` check their own types with [`compare`].

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use stela_golden::variants;
use stela_golden::{assert_golden_round_trip, since_level};

use super::checkpoints::{ImportCheckpoint, MigrationState};

/// Compares the JSON of the samples of each level with the recorded JSON.
pub(super) fn compare<T: Serialize + DeserializeOwned + PartialEq + Debug>(
    kind: &str,
    samples: impl Fn(u32) -> Vec<(String, T)>,
) {
    let write = |value: &T| serde_json::to_vec(value).unwrap();
    assert_golden_round_trip("openmldb.txt", kind, since_level(3, samples), write, |bytes| {
        serde_json::from_slice(bytes)
    });
}

#[test]
fn the_progress_of_an_import() {
    let mark = ImportCheckpoint {
        copy: "4 300 5 70000".into(),
        read: 300,
        refused: 2,
        sum: u64::MAX,
        fingerprint: None,
    };
    compare("Mark", |_| vec![("full".into(), mark.clone())]);
    let states = [MigrationState::Begun, MigrationState::Follows, MigrationState::Complete]
        .map(|state| ("", state));
    let variants = variants!(MigrationState = State { 3: Begun Follows Complete; });
    compare("State", |level| variants.named_samples(level, states.to_vec()));
}
