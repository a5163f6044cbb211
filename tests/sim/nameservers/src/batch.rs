//! Runs many seeds, each in a child process, and summarizes their results.

use std::collections::BTreeMap;
use std::io;
use std::process::Command;

use parking_lot::Mutex;

/// The results of a batch.
#[derive(Default)]
pub struct Summary {
    /// The description of each violation, by seed.
    pub violations: BTreeMap<u64, String>,
    /// The values of each figure, with their seeds.
    figures: BTreeMap<String, Vec<(u64, u64)>>,
    passed: u64,
}

/// Runs the seeds on all cores with these further arguments. With `stops_early`, the first violation ends the batch.
pub fn run(
    seeds: impl Iterator<Item = u64> + Send,
    arguments: &[String],
    stops_early: bool,
) -> Summary {
    let summary = Mutex::new(Summary::default());
    let seeds = Mutex::new(seeds);
    let work = || {
        loop {
            let Some(seed) = seeds.lock().next() else { return };
            if stops_early && !summary.lock().violations.is_empty() {
                return;
            }
            let outcome = run_child(seed, arguments);
            summary.lock().add(seed, outcome);
        }
    };

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(work);
        }
    });
    summary.into_inner()
}

/// Lets `start` run a child process for one seed, in a temporary directory.
pub fn with_child<T>(arguments: &[String], start: fn(&mut Command) -> io::Result<T>) -> T {
    let dir = tempfile::tempdir().expect("a temporary directory can be created");
    let mut child = Command::new(std::env::current_exe().expect("the executable has a path"));
    child.arg("--in-process").args(arguments).current_dir(dir.path());
    start(&mut child).expect("the executable can be started")
}

/// Returns the output of a seed that has passed, or the description of its violation.
fn run_child(seed: u64, arguments: &[String]) -> Result<String, String> {
    let arguments = [arguments, &[format!("--seed={seed}")]].concat();
    let output = with_child(&arguments, Command::output);

    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    match output.status.code() {
        Some(0) => Ok(text),
        Some(1) => Err(text),
        _ => Err(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr))),
    }
}

impl Summary {
    fn add(&mut self, seed: u64, outcome: Result<String, String>) {
        let output = match outcome {
            Ok(output) => output,
            Err(violation) => {
                println!("seed {seed}: {violation}");
                self.violations.insert(seed, violation);
                return;
            }
        };

        self.passed += 1;
        for (name, value) in output.lines().filter_map(|line| line.split_once(": ")) {
            if let Ok(value) = value.parse() {
                self.figures.entry(name.to_owned()).or_default().push((value, seed));
            }
        }
    }

    pub fn print(&mut self) {
        println!(
            "{:<26}{:>12}{:>8}{:>8}{:>8}{:>10}",
            "", "total", "median", "p99", "max", "in seed"
        );
        for (name, values) in &mut self.figures {
            values.sort_unstable();
            let total: u64 = values.iter().map(|(value, _)| value).sum();
            let (median, _) = values[values.len() / 2];
            let (p99, _) = values[values.len() * 99 / 100];
            let (max, seed) = values[values.len() - 1];
            println!("{name:<26}{total:>12}{median:>8}{p99:>8}{max:>8}{seed:>10}");
        }
        println!("{} seeds passed, {} failed", self.passed, self.violations.len());
    }
}
