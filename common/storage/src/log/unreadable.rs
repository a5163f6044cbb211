//! Pages of mapped files that the disk cannot read.
//!
//! Reading such a page raises SIGBUS. This would end the process, and again at every start. The handler here puts another
//! page in its place instead. Then the checksums show the damage, and it is dealt with like any other.
//!
//! **Invariants**
//! * The handler replaces only pages of registered maps. Every other SIGBUS goes to the handler that was there before.
//! * The other page is full of [`FILLER`], which is a length that nothing has. Zeros would be a valid value: an empty one,
//!   with its checksum.
//! * It takes no lock, allocates nothing and keeps `errno`, since it may interrupt any code.
//! * The place of a map is one word. So the handler never combines the start of one map with the length of another that
//!   is registered or removed meanwhile.
//! * A map is registered as long as its bytes can be borrowed. So the page that a thread fails to read belongs to a map
//!   that is still registered, and that nobody unmaps.
#![allow(unsafe_code)]

use std::io::{self, Write as _};
use std::ops::Range;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The most maps that are registered at a time. Linux allows a process fewer than that (`vm.max_map_count`).
const MAPS: usize = 1 << 16;
/// The place of a map is counted in units of 4 KiB, the smallest page.
const UNIT: u32 = 12;
/// The bits of a place that are the length, for maps of up to 1 TiB. The others are the start.
const LENGTH: u32 = 28;

/// The content of the pages that replace others.
const FILLER: u8 = 0xff;
/// The length of the file that has them. Neighbours in it that replace neighbours are one map for the kernel.
const FILLERS: usize = 1 << 20;

/// A place for one map.
struct Slot {
    /// See [`place`]. 0: no map.
    place: AtomicU64,
    /// The addresses from the first page to the last that could not be read. The start is above the end if there is
    /// none.
    from: AtomicUsize,
    to: AtomicUsize,
}

static SLOTS: [Slot; MAPS] = [const {
    Slot { place: AtomicU64::new(0), from: AtomicUsize::new(0), to: AtomicUsize::new(0) }
}; MAPS];
/// The number of slots that have ever been used.
static USED: AtomicUsize = AtomicUsize::new(0);
/// Those of them that are free again.
static FREE: Mutex<Vec<usize>> = Mutex::new(Vec::new());
static HANDLER: OnceLock<Option<Handler>> = OnceLock::new();

struct Handler {
    page: usize,
    /// A file in memory.
    fillers: OwnedFd,
    previous: libc::sigaction,
}

/// Start and length of a map in one word, if they fit.
fn place(map: &[u8]) -> Option<u64> {
    let start = map.as_ptr().addr() as u64 >> UNIT;
    let units = (map.len() as u64).div_ceil(1 << UNIT);
    (start < 1 << (u64::BITS - LENGTH) && units < 1 << LENGTH).then_some(start << LENGTH | units)
}

/// The addresses of a map, in whole units.
fn addresses(place: u64) -> Range<usize> {
    let start = place >> LENGTH;
    let end = start + (place & ((1 << LENGTH) - 1));
    // They come from addresses: no truncation.
    (start << UNIT) as usize..(end << UNIT) as usize
}

/// A registered map. It must be dropped before the memory is unmapped.
pub(super) struct Registered(usize);

impl Registered {
    /// Registers a map. `None`: there are too many, it is too long, or the system does not allow it.
    pub(super) fn new(map: &[u8]) -> Option<Self> {
        let installed = || {
            install().inspect_err(|error| tracing::warn!(%error, "a sector that the disk cannot read will end this process")).ok()
        };
        HANDLER.get_or_init(installed).as_ref()?;
        let place = place(map)?;
        let mut free = FREE.lock();
        let at = free.pop().unwrap_or_else(|| USED.load(Ordering::Relaxed));
        let slot = SLOTS.get(at)?;
        slot.from.store(usize::MAX, Ordering::Relaxed);
        slot.to.store(0, Ordering::Relaxed);
        slot.place.store(place, Ordering::Release);
        USED.fetch_max(at + 1, Ordering::Release);
        Some(Self(at))
    }

    /// The bytes of the map from the first page to the last that could not be read so far.
    pub(super) fn unreadable(&self) -> Option<Range<usize>> {
        let slot = &SLOTS[self.0];
        let start = addresses(slot.place.load(Ordering::Relaxed)).start;
        let (from, to) = (slot.from.load(Ordering::Acquire), slot.to.load(Ordering::Acquire));
        (from < to).then(|| from - start..to - start)
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        SLOTS[self.0].place.store(0, Ordering::Release);
        FREE.lock().push(self.0);
    }
}

fn page_size() -> usize {
    // SAFETY: `sysconf` has no preconditions.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(1 << UNIT)
}

/// Installs the handler. A signal that arrives before this returns is raised again until it has.
fn install() -> io::Result<Handler> {
    let fillers = rustix::fs::memfd_create("unreadable", rustix::fs::MemfdFlags::CLOEXEC)?;
    let mut file = std::fs::File::from(fillers);
    file.write_all(&vec![FILLER; FILLERS])?;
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
    // SAFETY: the kernel passes valid information with this signal. A code above 0 means that it raised the signal
    // itself, so that there is an address.
    let address = unsafe { ((*info).si_code > 0).then(|| (*info).si_addr().addr()) };
    if !address.is_some_and(|address| replace(address, handler)) {
        pass_on(&handler.previous, signal, info, context);
    }
}

/// Replaces a page, if it belongs to a registered map.
fn replace(address: usize, handler: &Handler) -> bool {
    let used = USED.load(Ordering::Acquire).min(MAPS);
    let here = |slot: &&Slot| addresses(slot.place.load(Ordering::Acquire)).contains(&address);
    let Some(slot) = SLOTS[..used].iter().find(here) else { return false };
    let page = handler.page;
    let start = address & !(page - 1);
    // Below FILLERS: no truncation.
    let offset = (start % FILLERS) as libc::off_t;
    // SAFETY: the page belongs to a map of a file, which is only read, and which stays mapped while the interrupted code
    // reads it. `errno` is kept because that code may be about to look at it.
    let replaced = unsafe {
        let errno = *libc::__errno_location();
        let flags = libc::MAP_SHARED | libc::MAP_FIXED;
        let (at, fillers) = (ptr::without_provenance_mut(start), handler.fillers.as_raw_fd());
        let mapped = libc::mmap(at, page, libc::PROT_READ, flags, fillers, offset);
        *libc::__errno_location() = errno;
        mapped != libc::MAP_FAILED
    };
    if replaced {
        slot.from.fetch_min(start, Ordering::AcqRel);
        slot.to.fetch_max(start + page, Ordering::AcqRel);
    }
    replaced
}

/// Calls the handler that was there before. Without one, the default action ends the process when the signal is raised
/// again.
fn pass_on(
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
        type Informed = extern "C" fn(libc::c_int, *mut libc::siginfo_t, *mut libc::c_void);
        // SAFETY: with this flag the action is such a function.
        let call = unsafe { std::mem::transmute::<usize, Informed>(previous.sa_sigaction) };
        call(signal, info, context);
    } else {
        type Plain = extern "C" fn(libc::c_int);
        // SAFETY: without the flag it is such a function.
        let call = unsafe { std::mem::transmute::<usize, Plain>(previous.sa_sigaction) };
        call(signal);
    }
}

/// A page that a file has lost raises the same signal as one that the disk cannot read.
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
        // It ends in the middle of a page.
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
    fn maps_come_and_go_while_others_are_unreadable() {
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
    fn the_place_of_a_map_is_one_word() {
        let dir = tempfile::tempdir().unwrap();
        let map = map(&dir.path().join("file"), &[7; 10_000]);
        let start = map.all().as_ptr().addr();
        assert_eq!(addresses(place(map.all()).unwrap()), start..start + 12_288);
        assert_eq!(addresses(0), 0..0);
    }
}
