//! Values that are made from files, and made again when these change.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

/// How often files are checked, at most.
const LOOK: Duration = Duration::from_secs(1);

/// What tells that a file has changed: its length and time. A link leads to another file with others.
type Stamp = Option<(u64, SystemTime)>;
type ParseError = Box<dyn std::error::Error + Send + Sync>;
type Make<T> = Box<dyn Fn(&[Vec<u8>]) -> Result<T, ParseError> + Send + Sync>;

/// The reason why a value cannot be loaded from its files.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// A file cannot be read.
    #[error("cannot read {}: {cause}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        cause: std::io::Error,
    },
    /// The contents of the files are invalid.
    #[error("cannot use {}: {cause}", join_paths(paths))]
    Invalid {
        /// All files that the value is loaded from.
        paths: Vec<PathBuf>,
        /// The error of the parser.
        cause: ParseError,
    },
}

fn join_paths(paths: &[PathBuf]) -> String {
    let names: Vec<_> = paths.iter().map(|path| path.display().to_string()).collect();
    names.join(" and ")
}

/// A value that is made from files. A change that cannot be used is logged, and the last value that could be stays.
pub struct Reloaded<T> {
    paths: Vec<PathBuf>,
    make: Make<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: Arc<T>,
    stamps: Vec<Stamp>,
    looked: Instant,
}

impl<T> fmt::Debug for Reloaded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reloaded").field(&self.paths).finish()
    }
}

impl<T> Reloaded<T> {
    /// Makes the value for the first time. `make` gets the bytes of the files, in order.
    ///
    /// # Errors
    /// A file cannot be read or used. The text names it.
    pub fn new(
        paths: Vec<PathBuf>,
        make: impl Fn(&[Vec<u8>]) -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Self, String> {
        Self::load(paths, move |files| Ok(make(files)?)).map_err(|error| error.to_string())
    }

    /// Like [`new`](Self::new), with typed errors.
    ///
    /// # Errors
    /// A file cannot be read, or `make` rejects the contents.
    pub fn load(
        paths: Vec<PathBuf>,
        make: impl Fn(&[Vec<u8>]) -> Result<T, ParseError> + Send + Sync + 'static,
    ) -> Result<Self, FileError> {
        let make: Make<T> = Box::new(make);
        let stamps = stamps(&paths);
        let value = Arc::new(made(&paths, &make)?);
        Ok(Self { paths, make, state: Mutex::new(State { value, stamps, looked: Instant::now() }) })
    }

    /// The value of the files as they are now, or were a second ago.
    pub fn get(&self) -> Arc<T> {
        let mut state = self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if state.looked.elapsed() >= LOOK {
            state.looked = Instant::now();
            let now = stamps(&self.paths);
            if now != state.stamps {
                // Of a pair of files, the second one may come later: it is another change.
                state.stamps = now;
                match made(&self.paths, &self.make) {
                    Ok(value) => {
                        tracing::info!(files = ?self.paths, "changed files are in use");
                        state.value = Arc::new(value);
                    }
                    Err(why) => {
                        tracing::warn!("{why}; what it had before stays in use");
                    }
                }
            }
        }
        state.value.clone()
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let found = std::fs::metadata(path).ok()?;
        Some((found.len(), found.modified().ok()?))
    };
    paths.iter().map(stamp).collect()
}

fn made<T>(paths: &[PathBuf], make: &Make<T>) -> Result<T, FileError> {
    #[expect(clippy::disallowed_methods, reason = "it is no data of the cluster")]
    let read = |path: &PathBuf| {
        std::fs::read(path).map_err(|cause| FileError::Unreadable { path: path.clone(), cause })
    };
    let bytes: Vec<_> = paths.iter().map(read).collect::<Result<_, _>>()?;
    make(&bytes).map_err(|cause| FileError::Invalid { paths: paths.to_vec(), cause })
}
