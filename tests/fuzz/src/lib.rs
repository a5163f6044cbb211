//! What all fuzz targets share: a limit for memory, and a directory for files.

pub mod http;

use std::alloc::{GlobalAlloc, Layout, System};
use std::path::Path;
use std::sync::OnceLock;

use stela_common::fs::{self, Disk};
use tempfile::TempDir;

/// The most bytes that may be reserved at once. No input is longer than a small part of it.
const MOST: usize = 256 << 20;

fn check(size: usize) {
    if size > MOST {
        eprintln!("{size} bytes are reserved at once");
        std::process::abort();
    }
}

/// The allocator of the system, which ends the process if an input makes it reserve much memory.
struct Limited;

// SAFETY: all calls go to the allocator of the system unchanged.
unsafe impl GlobalAlloc for Limited {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        check(layout.size());
        // SAFETY: see above.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: see above.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        check(layout.size());
        // SAFETY: see above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        check(size);
        // SAFETY: see above.
        unsafe { System.realloc(at, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: Limited = Limited;

/// A directory for the files of this process: in memory if `TMPDIR` says so.
pub fn dir(name: &str) -> std::path::PathBuf {
    static DIR: OnceLock<TempDir> = OnceLock::new();
    let all: &Path = DIR.get_or_init(|| tempfile::tempdir().expect("a directory")).path();
    let dir = all.join(name);
    if !dir.exists() {
        fs::create_dir_all(&Disk::real(), &dir).expect("a directory");
    }
    dir
}
