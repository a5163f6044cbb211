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

    // Each recorded operation yields one crash state for every kind of power cut.
    let steps = |ops: &[Op]| ops.len() * Cut::ALL.len();
    let mut number = 0;
    while steps(&recorder.ops()) < states {
        number += 1;
        replace(&files, number)?;
        recorder.mark(0, number);
    }

    let no_files = super::image::Files::new();
    let mut images =
        [Image::with_files(&dir, &no_files), Image::with_files(&dir.join("tables"), &no_files)];
    let mut random = StdRng::seed_from_u64(seed);
    let mut report = Report::default();
    let mut reported = None;
    for (step, op) in recorder.ops().iter().enumerate() {
        for image in &mut images {
            image.apply(op);
        }
        if let Op::Mark { value, .. } = op {
            reported = Some(*value);
        }

        for cut in Cut::ALL {
            report.states += 1;
            let crash_dir = base.path().join("left");
            fs::create_dir_all(&Disk::real(), crash_dir.join("tables"))?;
            for (image, dir) in images.iter().zip([crash_dir.clone(), crash_dir.join("tables")]) {
                for (name, bytes) in image.cut(cut, &mut random) {
                    fs::write(dir.join(name), bytes)?;
                }
            }

            // Before the first reported replacement, the only guarantee is that no incomplete file is read.
            if let Err(e) = check_recovery(&crash_dir, reported) {
                report.failures.push(format!("step {step}, {cut:?}: {e:#}"));
            }
            fs::remove_dir_all(&crash_dir)?;
        }
    }
    Ok(report)
}

fn replace(files: &Files, number: Number) -> Result<()> {
    let starts = vec![Incarnation(number)];
    let controller = number;
    let decision = number;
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
fn check_recovery(crash_dir: &Path, reported: Option<Number>) -> Result<()> {
    let files = Files::new(Disk::real(), crash_dir.to_owned());
    let stored_identity = files.identity().context("its identity")?;
    let fences = files.fences().context("its fences")?;
    let tables = files.tables().context("its tables")?;

    let Some(number) = reported else { return Ok(()) };
    anyhow::ensure!(stored_identity == Some(identity()), "its identity is {stored_identity:?}");

    // The replacement that was in progress may have become durable too.
    let is_intact = fences.starts == [Incarnation(fences.controller)];
    let allowed = number..=number + 1;
    anyhow::ensure!(
        is_intact && allowed.contains(&fences.controller) && fences.decision == fences.controller,
        "after replacement {number} was reported its fences are {fences:?}"
    );

    let created = tables.get(&TableId(1)).map(|hosted| hosted.table.created_index);
    anyhow::ensure!(
        created.is_some_and(|created| allowed.contains(&created)),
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
