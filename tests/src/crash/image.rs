//! A disk model that tracks which changes of a recorded run are durable, which are only in the page cache, and what may
//! survive a power loss.
//!
//! * An unsynced write is dropped, kept, or torn: any subset of its 512-byte sectors may survive.
//! * Creating, renaming or removing a file is durable once its directory is synced. Until then, each change may survive
//!   or not, independently of the others.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rand::RngExt as _;
use rand::rngs::StdRng;
use stela_common::fs::{Handle, Op};

const SECTOR_BYTES: usize = 512;

/// What happens to unsynced changes in a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// All unsynced changes are lost.
    Drop,
    /// All unsynced changes survive, as they do when only the process is killed.
    Keep,
    /// Each write, each sector and each directory change survives or is lost at random.
    Tear,
    /// File data survives, and directory changes are lost.
    KeepBytes,
    /// Directory changes survive, and file data is lost.
    KeepNames,
}

impl Cut {
    pub const ALL: [Self; 5] =
        [Self::Drop, Self::Keep, Self::Tear, Self::KeepBytes, Self::KeepNames];

    fn keeps_write(self, random: &mut StdRng) -> bool {
        match self {
            Self::Drop | Self::KeepNames => false,
            Self::Keep | Self::KeepBytes => true,
            Self::Tear => random.random_bool(0.6),
        }
    }

    fn keeps_name(self, random: &mut StdRng) -> bool {
        match self {
            Self::Drop | Self::KeepBytes => false,
            Self::Keep | Self::KeepNames => true,
            Self::Tear => random.random_bool(0.6),
        }
    }
}

/// Files by name.
pub type Files = BTreeMap<String, Vec<u8>>;

/// The state of the disk at one point of a run.
#[derive(Clone)]
pub struct Image {
    dir: PathBuf,
    inodes: Vec<Inode>,
    /// The durable names.
    names: BTreeMap<String, usize>,
    changes: Queue<Rename>,
    /// The names as a process sees them.
    view: BTreeMap<String, usize>,
    handles: HashMap<Handle, usize>,
    /// The syncs in progress: the inode, or `None` for the directory, and the number of changes that each covers.
    syncs: HashMap<u64, (Option<usize>, usize)>,
}

#[derive(Clone, Default)]
struct Inode {
    durable: Vec<u8>,
    changes: Queue<Change>,
}

#[derive(Clone)]
enum Change {
    Write { at: usize, bytes: Arc<[u8]> },
    Len(usize),
}

/// A directory change that removes a name, adds one, or both.
#[derive(Clone)]
struct Rename {
    from: Option<String>,
    to: Option<(String, usize)>,
}

/// The changes that are not durable yet, in order, and the number of durable changes before them.
#[derive(Clone)]
struct Queue<T> {
    done: usize,
    pending: Vec<T>,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { done: 0, pending: Vec::new() }
    }
}

impl<T> Queue<T> {
    fn len(&self) -> usize {
        self.done + self.pending.len()
    }

    /// Removes and returns the pending changes among the first `len` of all changes.
    fn upto(&mut self, len: usize) -> impl Iterator<Item = T> {
        let count = len.saturating_sub(self.done);
        self.done += count;
        self.pending.drain(..count)
    }
}

impl Image {
    /// Creates a disk that durably holds `files` in `dir`.
    pub fn with_files(dir: &Path, files: &Files) -> Self {
        let inodes = files
            .values()
            .map(|bytes| Inode { durable: bytes.clone(), ..Inode::default() })
            .collect();
        let names: BTreeMap<String, usize> = files.keys().cloned().zip(0..).collect();

        Self {
            dir: dir.to_owned(),
            inodes,
            view: names.clone(),
            names,
            changes: Queue::default(),
            handles: HashMap::new(),
            syncs: HashMap::new(),
        }
    }

    /// Returns this disk after the process was killed, relocated to `dir`. The next process sees all changes
    /// ([`Cut::Keep`]), but unsynced pages are not treated as dirty: after a failed sync the kernel marks them clean,
    /// and another sync reports no error (H7). They therefore only become durable if they are written again.
    pub fn killed(mut self, dir: &Path) -> Self {
        self.dir = dir.to_owned();
        self.handles.clear();
        self.syncs.clear();

        for inode in &mut self.inodes {
            let len = inode.changes.len();
            drop(inode.changes.upto(len));
        }
        self
    }

    fn name(&self, path: &Path) -> Option<String> {
        let ours = path.parent() == Some(&self.dir);
        ours.then(|| path.file_name().unwrap_or_default().to_string_lossy().into_owned())
    }

    fn rename(&mut self, from: Option<String>, to: Option<(String, usize)>) {
        if let Some(from) = &from {
            self.view.remove(from);
        }
        if let Some((name, inode)) = &to {
            self.view.insert(name.clone(), *inode);
        }
        self.changes.pending.push(Rename { from, to });
    }

    /// Applies the next operation of the run.
    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::Create { handle, path } => {
                let Some(name) = self.name(path) else { return };
                self.inodes.push(Inode::default());
                let inode = self.inodes.len() - 1;
                self.handles.insert(*handle, inode);
                self.rename(None, Some((name, inode)));
            }
            Op::Open { handle, path } => {
                if let Some(inode) = self.name(path).and_then(|name| self.view.get(&name)) {
                    self.handles.insert(*handle, *inode);
                }
            }
            Op::Write { handle, at, bytes, .. } => {
                let at = usize::try_from(*at).unwrap_or(usize::MAX);
                self.change(*handle, Change::Write { at, bytes: bytes.as_ref().into() });
            }
            Op::SetLen { handle, len } => {
                self.change(*handle, Change::Len(usize::try_from(*len).unwrap_or(usize::MAX)));
            }
            Op::SyncStart { sync, handle, .. } => {
                if let Some(inode) = self.handles.get(handle) {
                    self.syncs.insert(*sync, (Some(*inode), self.inodes[*inode].changes.len()));
                }
            }
            Op::SyncDirStart { sync, dir, .. } => {
                if *dir == self.dir {
                    self.syncs.insert(*sync, (None, self.changes.len()));
                }
            }
            Op::SyncDone { sync } => match self.syncs.remove(sync) {
                Some((Some(inode), upto)) => self.inodes[inode].sync(upto),
                Some((None, upto)) => {
                    for change in self.changes.upto(upto) {
                        change.apply(&mut self.names);
                    }
                }
                None => {}
            },
            Op::Rename { from, to } => {
                let Some(from) = self.name(from) else { return };
                let Some(to) = self.name(to) else { return };
                if let Some(inode) = self.view.get(&from).copied() {
                    self.rename(Some(from), Some((to, inode)));
                }
            }
            Op::Link { from, to } => {
                let Some(from) = self.name(from) else { return };
                let Some(to) = self.name(to) else { return };
                if let Some(inode) = self.view.get(&from).copied() {
                    self.rename(None, Some((to, inode)));
                }
            }
            Op::Remove { path } => {
                if let Some(name) = self.name(path) {
                    self.rename(Some(name), None);
                }
            }
            Op::Mark { .. } => {}
        }
    }

    fn change(&mut self, handle: Handle, change: Change) {
        if let Some(inode) = self.handles.get(&handle) {
            self.inodes[*inode].changes.pending.push(change);
        }
    }

    /// Returns the files that survive a power cut at this point.
    pub fn cut(&self, cut: Cut, random: &mut StdRng) -> Files {
        let mut names = self.names.clone();
        for change in &self.changes.pending {
            if cut.keeps_name(random) {
                change.apply(&mut names);
            }
        }
        names.into_iter().map(|(name, inode)| (name, self.inodes[inode].cut(cut, random))).collect()
    }
}

impl Rename {
    fn apply(&self, names: &mut BTreeMap<String, usize>) {
        if let Some(from) = &self.from {
            names.remove(from);
        }
        if let Some((name, inode)) = &self.to {
            names.insert(name.clone(), *inode);
        }
    }
}

impl Inode {
    fn sync(&mut self, upto: usize) {
        for change in self.changes.upto(upto) {
            change.apply(&mut self.durable, |_| true);
        }
    }

    fn cut(&self, cut: Cut, random: &mut StdRng) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        for change in &self.changes.pending {
            if cut == Cut::Tear && random.random_bool(0.5) {
                change.apply(&mut bytes, |_| random.random_bool(0.7));
            } else if cut.keeps_write(random) {
                change.apply(&mut bytes, |_| true);
            }
        }
        bytes
    }
}

impl Change {
    /// Applies the change to the sectors for which `survives` returns true.
    fn apply(&self, file: &mut Vec<u8>, mut survives: impl FnMut(usize) -> bool) {
        match self {
            Self::Len(len) => file.resize(*len, 0),
            Self::Write { at, bytes } => {
                let mut from = *at;
                while from < at + bytes.len() {
                    let to = ((from / SECTOR_BYTES + 1) * SECTOR_BYTES).min(at + bytes.len());
                    if survives(from / SECTOR_BYTES) {
                        if file.len() < to {
                            file.resize(to, 0);
                        }
                        file[from..to].copy_from_slice(&bytes[from - at..to - at]);
                    }
                    from = to;
                }
            }
        }
    }
}
