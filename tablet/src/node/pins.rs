//! Pins: positions from which the log must be kept (R29).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use stela_common::log::Position;

/// The pinned positions, each with an id.
#[derive(Default)]
pub struct Pins(Arc<Mutex<BTreeMap<u64, Position>>>);

/// A guard that retains the log from a position until it is dropped.
pub struct Pin {
    pins: Arc<Mutex<BTreeMap<u64, Position>>>,
    id: u64,
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.pins.lock().remove(&self.id);
    }
}

impl Pins {
    /// Retains the log from `from` until the returned pin is dropped.
    #[must_use]
    pub fn pin(&self, from: Position) -> Pin {
        let mut pins = self.0.lock();
        let id = pins.last_key_value().map_or(0, |(last, _)| last + 1);
        pins.insert(id, from);
        Pin { pins: self.0.clone(), id }
    }

    /// Locks the pins, so that none can be added or removed.
    pub fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Position>> {
        self.0.lock()
    }
}
