//! Helpers shared by all fuzz targets: an allocation limit and a scratch directory.

pub mod http;

use std::alloc::{GlobalAlloc, Layout, System};
use std::path::Path;
use std::sync::OnceLock;

use stela_common::fs::{self, Disk};
use tempfile::TempDir;

/// The size limit of a single allocation. Every input is far smaller.
const MAX_ALLOCATION_BYTES: usize = 256 << 20;

fn check_allocation_size(size: usize) {
    if size > MAX_ALLOCATION_BYTES {
        eprintln!("an allocation of {size} bytes exceeds the limit");
        std::process::abort();
    }
}

/// Wraps the system allocator, and aborts the process if an input causes an oversized allocation.
struct LimitedAllocator;

// SAFETY: All calls are forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for LimitedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        check_allocation_size(layout.size());
        // SAFETY: see above.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        // SAFETY: see above.
        unsafe { System.dealloc(ptr, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        check_allocation_size(layout.size());
        // SAFETY: see above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        check_allocation_size(size);
        // SAFETY: see above.
        unsafe { System.realloc(ptr, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

/// Returns a scratch directory for this process. It is in memory if `TMPDIR` points to a tmpfs.
pub fn dir(name: &str) -> std::path::PathBuf {
    static DIR: OnceLock<TempDir> = OnceLock::new();
    let root: &Path = DIR.get_or_init(|| tempfile::tempdir().expect("a directory")).path();
    let dir = root.join(name);
    if !dir.exists() {
        fs::create_dir_all(&Disk::real(), &dir).expect("a directory");
    }
    dir
}
