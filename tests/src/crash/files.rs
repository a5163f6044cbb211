//! The crash test of a tablet's metadata files. In a recorded run, a tablet repeatedly replaces its fences, its
//! incarnations and a table. The files are then read after a simulated power loss at every step.
//!
//! In each state, every file must be complete and hold the last content that was reported as written, or a newer one.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use stela_common::fs::{self, Disk, Op, Recorder};
use stela_tablet::directory::files::{Fences, Files, HostedTable, Identity};
use stela_types::ids::{Incarnation, PartitionId, TableId};
use stela_types::schema::Table;

use super::image::{Cut, Image};

/// The results.
#[derive(Debug, Default)]
pub struct Report {
    /// The number of states that were checked.
    pub states: usize,
    /// The first few errors.
    pub failures: Vec<String>,
}

/// The number of a replacement, which all files contain.
type Number = u64;

/// Runs the test with at least `states` crash states.
///
/// # Errors
/// Fails if the harness itself fails, in which case there is no verdict.
pub fn run(seed: u64, states: usize) -> Result<Report> {
    let base = tempfile::tempdir()?;
    let dir = base.path().join("run");
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let files = Files::new(Disk::recording(recorder.clone()), dir.clone());
    fs::create_dir_all(&Disk::real(), &dir)?;
    files.create(&identity())?;
    replace(&files, 0)?;
    recorder.mark(0, 0);
    let steps = |ops: &[Op]| ops.len() * Cut::ALL.len();
    let mut number = 0;
    while steps(&recorder.ops()) < states {
        number += 1;
        replace(&files, number)?;
        recorder.mark(0, number);
    }

    let nothing = super::image::Files::new();
    let mut images =
        [Image::with_files(&dir, &nothing), Image::with_files(&dir.join("tables"), &nothing)];
    let mut random = StdRng::seed_from_u64(seed);
    let (mut report, mut reported) = (Report::default(), None);
    for (step, op) in recorder.ops().iter().enumerate() {
        images.iter_mut().for_each(|image| image.apply(op));
        if let Op::Mark { value, .. } = op {
            reported = Some(*value);
        }
        for cut in Cut::ALL {
            report.states += 1;
            let left = base.path().join("left");
            fs::create_dir_all(&Disk::real(), left.join("tables"))?;
            for (image, dir) in images.iter().zip([left.clone(), left.join("tables")]) {
                for (name, bytes) in image.cut(cut, &mut random) {
                    fs::write(dir.join(name), bytes)?;
                }
            }
            // Before the first reported replacement, the only guarantee is that no incomplete file is read.
            if let Err(e) = check_recovery(&left, reported) {
                report.failures.push(format!("step {step}, {cut:?}: {e:#}"));
            }
            fs::remove_dir_all(&left)?;
        }
    }
    Ok(report)
}

fn replace(files: &Files, number: Number) -> Result<()> {
    let starts = vec![Incarnation(number)];
    let (controller, decision) = (number, number);
    let fences = Fences { starts, controller, decision, ..Fences::default() };
    files.set_fences(&fences)?;
    let table = Table {
        tid: TableId(1),
        db: "db".into(),
        created_index: number,
        ..Table::new("table", 1, 1)
    };
    files.set_table(&HostedTable { table, pids: BTreeSet::from([PartitionId(0)]) })?;
    Ok(())
}

/// Reads the files as a starting tablet does, and checks them against the last reported replacement.
fn check_recovery(left: &Path, reported: Option<Number>) -> Result<()> {
    let files = Files::new(Disk::real(), left.to_owned());
    let found = files.identity().context("its identity")?;
    let fences = files.fences().context("its fences")?;
    let tables = files.tables().context("its tables")?;
    let Some(number) = reported else { return Ok(()) };
    anyhow::ensure!(found == Some(identity()), "its identity is {found:?}");
    let whole = fences.starts == [Incarnation(fences.controller)];
    let next = number..=number + 1;
    anyhow::ensure!(
        whole && next.contains(&fences.controller) && fences.decision == fences.controller,
        "after replacement {number} was reported its fences are {fences:?}"
    );
    let created = tables.get(&TableId(1)).map(|held| held.table.created_index);
    anyhow::ensure!(
        created.is_some_and(|created| next.contains(&created)),
        "after replacement {number} was reported its table is of {created:?}"
    );
    Ok(())
}

fn identity() -> Identity {
    Identity {
        format: 1,
        cluster: "crash".into(),
        endpoint: "127.0.0.1:1".into(),
        dir_uuid: "0".repeat(32),
    }
}
