//! A `SIGBUS` handler for pages of mapped files that the disk cannot read.
//!
//! Reading such a page raises `SIGBUS`, which would crash the process now and at every restart. The handler maps a
//! filler page in its place. The checksums then fail, and the page is handled like any other corruption.
//!
//! **Invariants**
//! * The handler replaces only pages of registered maps. Any other `SIGBUS` is passed to the previous handler.
//! * The filler page consists of [`FILLER`] bytes, which decode to an impossible length. Zeros would decode to an empty
//!   value with a valid checksum.
//! * The handler takes no locks, does not allocate, and preserves `errno`, because it may interrupt any code.
//! * A map's address range is packed into one atomic word, so the handler never combines the start of one map with the
//!   length of another that is being registered or removed.
//! * A map stays registered as long as its bytes can be borrowed, so a faulting page always belongs to a map that is
//!   still registered and mapped.
#![allow(unsafe_code)]

use std::io::{self, Write as _};
use std::ops::Range;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The maximum number of registered maps. It exceeds Linux's default limit per process (`vm.max_map_count`).
const MAX_MAPS: usize = 1 << 16;
/// Packed ranges count in units of 4 KiB, the smallest page size.
const UNIT_SHIFT: u32 = 12;
/// The number of low bits of a packed range that hold the length, enough for 1 TiB. The other bits hold the start.
const LENGTH_BITS: u32 = 28;

/// The byte that fills replacement pages.
const FILLER: u8 = 0xff;
/// The length of the in-memory file of filler pages. Adjacent pages are replaced by adjacent filler pages, which the
/// kernel merges into one mapping.
const FILLER_FILE_BYTES: usize = 1 << 20;

/// The registry entry of one map.
struct Slot {
    /// The map's address range as packed by [`pack_range`], or 0 if the slot is free.
    packed_range: AtomicU64,
    /// The addresses from the first to the last unreadable page. `from` is greater than `to` if there is none.
    from: AtomicUsize,
    to: AtomicUsize,
}

static SLOTS: [Slot; MAX_MAPS] = [const {
    Slot { packed_range: AtomicU64::new(0), from: AtomicUsize::new(0), to: AtomicUsize::new(0) }
}; MAX_MAPS];
/// The number of slots that have ever been used.
static USED_SLOTS: AtomicUsize = AtomicUsize::new(0);
/// The indexes of used slots that are free again.
static FREE_SLOTS: Mutex<Vec<usize>> = Mutex::new(Vec::new());
static HANDLER: OnceLock<Option<Handler>> = OnceLock::new();

struct Handler {
    page: usize,
    /// The in-memory file of filler pages.
    fillers: OwnedFd,
    previous: libc::sigaction,
}

/// Packs the start and length of a map into one word, or returns `None` if they do not fit.
fn pack_range(map: &[u8]) -> Option<u64> {
    let start = map.as_ptr().addr() as u64 >> UNIT_SHIFT;
    let units = (map.len() as u64).div_ceil(1 << UNIT_SHIFT);
    (start < 1 << (u64::BITS - LENGTH_BITS) && units < 1 << LENGTH_BITS)
        .then_some(start << LENGTH_BITS | units)
}

/// Unpacks an address range, which is rounded up to whole units.
fn unpack_range(packed: u64) -> Range<usize> {
    let start = packed >> LENGTH_BITS;
    let end = start + (packed & ((1 << LENGTH_BITS) - 1));
    // The casts are lossless, because the values came from addresses.
    (start << UNIT_SHIFT) as usize..(end << UNIT_SHIFT) as usize
}

/// The registration of a map with the handler. It must be dropped before the memory is unmapped.
pub(super) struct MapRegistration(usize);

impl MapRegistration {
    /// Registers a map. Returns `None` if there are too many maps, the map is too long, or the handler cannot be
    /// installed.
    pub(super) fn new(map: &[u8]) -> Option<Self> {
        let installed = || {
            install().inspect_err(|error| tracing::warn!(%error, "no SIGBUS handler: a sector that the disk cannot read will crash this process")).ok()
        };
        HANDLER.get_or_init(installed).as_ref()?;
        let packed = pack_range(map)?;

        let mut free_slots = FREE_SLOTS.lock();
        let index = free_slots.pop().unwrap_or_else(|| USED_SLOTS.load(Ordering::Relaxed));
        let slot = SLOTS.get(index)?;

        // The range is published after the reset, so the handler never sees the pages of the slot's previous map.
        slot.from.store(usize::MAX, Ordering::Relaxed);
        slot.to.store(0, Ordering::Relaxed);
        slot.packed_range.store(packed, Ordering::Release);
        USED_SLOTS.fetch_max(index + 1, Ordering::Release);
        Some(Self(index))
    }

    /// Returns the byte range of the map from the first to the last page that has failed to read.
    pub(super) fn unreadable(&self) -> Option<Range<usize>> {
        let slot = &SLOTS[self.0];
        let start = unpack_range(slot.packed_range.load(Ordering::Relaxed)).start;
        let from = slot.from.load(Ordering::Acquire);
        let to = slot.to.load(Ordering::Acquire);
        (from < to).then(|| from - start..to - start)
    }
}

impl Drop for MapRegistration {
    fn drop(&mut self) {
        SLOTS[self.0].packed_range.store(0, Ordering::Release);
        FREE_SLOTS.lock().push(self.0);
    }
}

fn page_size() -> usize {
    // SAFETY: `sysconf` has no preconditions.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(1 << UNIT_SHIFT)
}

/// Installs the handler. A signal that arrives before the installation completes is raised again until it has.
fn install() -> io::Result<Handler> {
    let fillers = rustix::fs::memfd_create("unreadable", rustix::fs::MemfdFlags::CLOEXEC)?;
    let mut file = std::fs::File::from(fillers);
    file.write_all(&vec![FILLER; FILLER_FILE_BYTES])?;

    let on_bus: extern "C" fn(libc::c_int, *mut libc::siginfo_t, *mut libc::c_void) = on_bus;
    // SAFETY: all zeros is a valid `sigaction`, and both pointers are valid. The handler may run at any time.
    let (previous, installed) = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        let mut previous: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_bus as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        let installed = libc::sigaction(libc::SIGBUS, &raw const action, &raw mut previous);
        (previous, installed)
    };
    if installed != 0 {
        return Err(io::Error::last_os_error());
    }

    Ok(Handler { page: page_size(), fillers: file.into(), previous })
}

extern "C" fn on_bus(signal: libc::c_int, info: *mut libc::siginfo_t, context: *mut libc::c_void) {
    let Some(Some(handler)) = HANDLER.get() else { return };
    // SAFETY: the kernel passes a valid `siginfo_t` with this signal. A code above 0 means that the kernel raised it,
    // so the address is set.
    let address = unsafe { ((*info).si_code > 0).then(|| (*info).si_addr().addr()) };
    if !address.is_some_and(|address| replace_page(address, handler)) {
        call_previous_handler(&handler.previous, signal, info, context);
    }
}

/// Maps a filler page at `address` if it belongs to a registered map. Returns whether it did.
fn replace_page(address: usize, handler: &Handler) -> bool {
    let used_slots = USED_SLOTS.load(Ordering::Acquire).min(MAX_MAPS);
    let contains_address =
        |slot: &&Slot| unpack_range(slot.packed_range.load(Ordering::Acquire)).contains(&address);
    let Some(slot) = SLOTS[..used_slots].iter().find(contains_address) else { return false };

    let page = handler.page;
    let start = address & !(page - 1);
    // The cast is lossless, because the offset is within the filler file.
    let offset = (start % FILLER_FILE_BYTES) as libc::off_t;

    // SAFETY: the page belongs to a read-only file mapping, which stays mapped while the interrupted code reads it.
    // `errno` is restored because that code may be about to read it.
    let replaced = unsafe {
        let errno = *libc::__errno_location();
        let flags = libc::MAP_SHARED | libc::MAP_FIXED;
        let target = ptr::without_provenance_mut(start);
        let fillers = handler.fillers.as_raw_fd();
        let mapped = libc::mmap(target, page, libc::PROT_READ, flags, fillers, offset);
        *libc::__errno_location() = errno;
        mapped != libc::MAP_FAILED
    };

    if replaced {
        slot.from.fetch_min(start, Ordering::AcqRel);
        slot.to.fetch_max(start + page, Ordering::AcqRel);
    }
    replaced
}

/// Calls the previous handler. If there was none, restores the default action, which kills the process when the signal
/// is raised again.
fn call_previous_handler(
    previous: &libc::sigaction,
    signal: libc::c_int,
    info: *mut libc::siginfo_t,
    context: *mut libc::c_void,
) {
    if matches!(previous.sa_sigaction, libc::SIG_DFL | libc::SIG_IGN) {
        // SAFETY: all zeros is the default action.
        unsafe {
            let default: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, &raw const default, ptr::null_mut());
        }
    } else if previous.sa_flags & libc::SA_SIGINFO != 0 {
        type InfoHandler = extern "C" fn(libc::c_int, *mut libc::siginfo_t, *mut libc::c_void);
        // SAFETY: with `SA_SIGINFO`, the handler has this signature.
        let call = unsafe { std::mem::transmute::<usize, InfoHandler>(previous.sa_sigaction) };
        call(signal, info, context);
    } else {
        type PlainHandler = extern "C" fn(libc::c_int);
        // SAFETY: without `SA_SIGINFO`, the handler has this signature.
        let call = unsafe { std::mem::transmute::<usize, PlainHandler>(previous.sa_sigaction) };
        call(signal);
    }
}

/// The tests truncate a mapped file, which raises the same signal as an unreadable page.
#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::fs::{self, Disk};
    use crate::log::Map;

    fn map(path: &Path, bytes: &[u8]) -> Map {
        fs::write(path, bytes).unwrap();
        Map::new(&Disk::real().open(path).unwrap()).unwrap()
    }

    #[test]
    fn a_page_that_cannot_be_read_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let page = page_size();
        // The file ends in the middle of a page.
        let bytes = vec![7; 5 * page - 100];
        let map = map(&path, &bytes);
        assert_eq!((map.all()[page], map.unreadable()), (7, None));
        fs::write(&path, &bytes[..page]).unwrap();
        assert_eq!((map.all()[10], map.all()[2 * page + 5]), (7, FILLER));
        assert_eq!(map.unreadable(), Some(2 * page..3 * page));
        assert!(map.all()[page..].iter().all(|byte| *byte == FILLER));
        assert_eq!(map.unreadable(), Some(page..bytes.len()));
    }

    #[test]
    fn concurrent_registration_and_page_faults() {
        let dir = tempfile::tempdir().unwrap();
        let page = page_size();
        std::thread::scope(|scope| {
            for thread in 0..4 {
                let path = dir.path().join(format!("{thread}"));
                scope.spawn(move || {
                    for turn in 1..200 {
                        let map = map(&path, &vec![7; (1 + turn % 5) * page]);
                        fs::write(&path, []).unwrap();
                        assert!(map.all().iter().all(|byte| *byte == FILLER));
                        assert_eq!(map.unreadable(), Some(0..map.len()));
                    }
                });
            }
        });
    }

    #[test]
    fn packed_range_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let map = map(&dir.path().join("file"), &[7; 10_000]);
        let start = map.all().as_ptr().addr();
        assert_eq!(unpack_range(pack_range(map.all()).unwrap()), start..start + 12_288);
        assert_eq!(unpack_range(0), 0..0);
    }
}
