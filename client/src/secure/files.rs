//! Values that are loaded from files and reloaded when the files change.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

/// The minimum interval between checks for changed files.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A file's length and modification time, used to detect changes. Symlinks are followed, so retargeting one is a change
/// too.
type Stamp = Option<(u64, SystemTime)>;
type ParseError = Box<dyn std::error::Error + Send + Sync>;
type Parser<T> = Box<dyn Fn(&[Vec<u8>]) -> Result<T, ParseError> + Send + Sync>;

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

/// A value that is parsed from files and reloaded when they change. An invalid change is logged, and the last valid
/// value is kept.
pub struct Reloaded<T> {
    paths: Vec<PathBuf>,
    parse: Parser<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: Arc<T>,
    stamps: Vec<Stamp>,
    last_checked: Instant,
}

impl<T> fmt::Debug for Reloaded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reloaded").field(&self.paths).finish()
    }
}

impl<T> Reloaded<T> {
    /// Loads the initial value. `make` receives the contents of the files, in order.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. The message names the file.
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
        let make: Parser<T> = Box::new(make);
        let stamps = stamps(&paths);
        let value = Arc::new(read_and_parse(&paths, &make)?);
        Ok(Self {
            paths,
            parse: make,
            state: Mutex::new(State { value, stamps, last_checked: Instant::now() }),
        })
    }

    /// Returns the current value, which lags the files by at most a second.
    pub fn get(&self) -> Arc<T> {
        let mut state = self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if state.last_checked.elapsed() >= RELOAD_CHECK_INTERVAL {
            state.last_checked = Instant::now();
            self.reload_if_changed(&mut state);
        }
        state.value.clone()
    }

    fn reload_if_changed(&self, state: &mut State<T>) {
        let current_stamps = stamps(&self.paths);
        if current_stamps == state.stamps {
            return;
        }

        // Record the stamps even if parsing fails. If the second file of a pair is updated later, that triggers another
        // reload.
        state.stamps = current_stamps;
        match read_and_parse(&self.paths, &self.parse) {
            Ok(value) => {
                tracing::info!(files = ?self.paths, "reloaded changed files");
                state.value = Arc::new(value);
            }
            Err(error) => tracing::warn!("{error}; keeping the previous contents"),
        }
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let metadata = std::fs::metadata(path).ok()?;
        Some((metadata.len(), metadata.modified().ok()?))
    };
    paths.iter().map(stamp).collect()
}

fn read_and_parse<T>(paths: &[PathBuf], parse: &Parser<T>) -> Result<T, FileError> {
    #[expect(clippy::disallowed_methods, reason = "configuration files are not cluster data")]
    let read = |path: &PathBuf| {
        std::fs::read(path).map_err(|cause| FileError::Unreadable { path: path.clone(), cause })
    };
    let bytes: Vec<_> = paths.iter().map(read).collect::<Result<_, _>>()?;
    parse(&bytes).map_err(|cause| FileError::Invalid { paths: paths.to_vec(), cause })
}
