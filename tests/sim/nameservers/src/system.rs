//! Replaces what the operating system would make different in each execution: its clocks and its random numbers.
//!
//! Tokio, hyper, openraft and the standard library read both through the C library. This executable defines the two C
//! functions itself, and the linker then prefers these definitions. Some libraries also keep global counters, which is
//! why each seed runs in a process of its own.
//!
//! The standard clocks advance once per step. Within a step, only the Tokio clock of the running process advances.
#![allow(unsafe_code)]

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use stela_common::fs::{self, Handle, Hook, Op, SyncReason, Synced};
use stela_sim::random::Random;

/// The simulated time by which each process advances in turn. It is also the longest latency of a link without delay.
pub const STEP_MS: u64 = 5;

/// The reading of the monotonic clock at the start of an execution.
const BOOT_MS: u64 = 1_000_000;
/// The reading of the wall clock at the start of an execution.
const WALL_MS: u64 = 1_800_000_000_000;
/// An execution that needs more CPU time than this is stuck in a loop that never waits.
const CPU_LIMIT_SECONDS: u64 = 120;
const STACK_BYTES: usize = 16 << 20;

const NOT_STARTED: u64 = u64::MAX;
static NOW_MS: AtomicU64 = AtomicU64::new(NOT_STARTED);
static ENTROPY: Mutex<Option<Random>> = Mutex::new(None);

/// Runs an execution with the clocks and random numbers of `seed`. A process can do this only once.
pub fn simulate<T: Send + 'static>(seed: u64, execution: impl FnOnce() -> T + Send + 'static) -> T {
    let limit = Rlimit { current: Some(CPU_LIMIT_SECONDS), ..getrlimit(Resource::Cpu) };
    setrlimit(Resource::Cpu, limit).expect("a process may lower its limits");

    *ENTROPY.lock() = Some(Random::new(!seed));
    set_time(0);
    stela_types::clock::simulate(|| (BOOT_MS + now()) * 1_000_000);
    fs::install_hook(Arc::new(WithoutSyncs));

    // The random generators are thread-local, so those of a new thread depend on nothing that has happened before.
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(|| {
        let outcome = execution();
        let threads = fs::read_dir(Path::new("/proc/self/task")).expect("Linux lists the threads");
        assert_eq!(threads.len(), 2, "a server has started a thread, which no seed controls");
        outcome
    });
    thread.expect("a thread can be started").join().expect("a panic ends the process")
}

/// Returns the simulated time in ms since the start of the execution.
pub fn now() -> u64 {
    NOW_MS.load(Ordering::Relaxed)
}

pub fn set_time(time_ms: u64) {
    NOW_MS.store(time_ms, Ordering::Relaxed);
}

/// # Safety
/// `time` must be valid for writing.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    if now() == NOT_STARTED {
        // SAFETY: the system call has the same preconditions as this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as libc::c_int;
    }

    let start_ms = if clock == libc::CLOCK_REALTIME { WALL_MS } else { BOOT_MS };
    let reading_ms = (start_ms + now()).cast_signed();
    let reading =
        libc::timespec { tv_sec: reading_ms / 1000, tv_nsec: reading_ms % 1000 * 1_000_000 };
    // SAFETY: the caller guarantees that `time` is valid.
    unsafe { time.write(reading) };
    0
}

/// # Safety
/// `buffer` must be valid for writing `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: libc::c_uint) -> isize {
    let mut entropy = ENTROPY.lock();
    let Some(random) = entropy.as_mut() else {
        // SAFETY: the system call has the same preconditions as this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    };

    for index in 0..length {
        // SAFETY: the caller guarantees that the buffer has `length` bytes.
        unsafe { buffer.add(index).write(random.next_u64() as u8) };
    }
    length.cast_signed()
}

/// Skips the syncs of the small files that a nameserver keeps in a real directory. They are replaced atomically, and a
/// simulated power cut never interrupts that.
struct WithoutSyncs;

impl Hook for WithoutSyncs {
    fn handle(&self) -> Handle {
        Handle(0)
    }

    fn run(&self, _: Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        run()
    }

    fn sync(
        &self,
        _: Synced,
        _: SyncReason,
        _: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        Ok(())
    }
}
