//! Many fake tablets for scale tests of the nameservers. Each one has its own port, registers, reports that it serves
//! the partitions it leads, and adds its followers back to the in-sync set. They hold no data.
//!
//! An *unreachable* tablet neither sends nor reads while its connections stay open, as if the network dropped its
//! packets. Its port still accepts connections, so it looks as if the nameserver were the one that is partitioned.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use stela_test_support::member::{self, Disk, FakeTabletState};
use stela_types::level::Level;

/// A set of fake tablets.
pub struct Fleet {
    tablets: Vec<Arc<Mutex<FakeTabletState>>>,
    runtime: Option<tokio::runtime::Runtime>,
}

impl Fleet {
    /// Starts `tablets` fake tablets on `address`.
    ///
    /// # Errors
    /// Fails if no port is available.
    pub fn start(tablets: usize, address: Ipv4Addr, nameservers: &str) -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let nameservers: Vec<String> = nameservers.split(',').map(Into::into).collect();

        let start = |_| {
            let listener = TcpListener::bind((address, 0))?;
            let state =
                FakeTabletState::new("openmldb", Duration::from_millis(200), Level::KNOWN.0);
            let state = Arc::new(Mutex::new(state));
            state.lock().expands_in_sync = true;
            let disk = Disk::new(&listener.local_addr()?.to_string(), Vec::new(), "one");
            member::spawn(runtime.handle(), &nameservers, listener, disk, state.clone());
            Ok(state)
        };

        let tablets = (0..tablets).map(start).collect::<Result<_>>()?;
        Ok(Self { tablets, runtime: Some(runtime) })
    }

    /// The number of tablets.
    pub fn len(&self) -> usize {
        self.tablets.len()
    }

    /// Makes a tablet unreachable, or reachable again.
    pub fn set_unreachable(&self, tablet: usize, unreachable: bool) {
        self.tablets[tablet].lock().mute = unreachable;
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
