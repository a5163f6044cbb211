//! Many tablets as the nameservers see them, each with a port of its own: they register, report that they serve what they
//! lead, add their followers to the in-sync set again, and hold no data.
//!
//! A tablet that is *away* sends and reads nothing while its connections stay open, like behind a network that drops
//! its packets. Its port still answers: then the nameserver is the one that is cut off.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use stela_test_support::member::{self, Disk, Known};
use stela_types::level::Level;

/// The tablets.
pub struct Fleet {
    tablets: Vec<Arc<Mutex<Known>>>,
    runtime: Option<tokio::runtime::Runtime>,
}

impl Fleet {
    /// Starts that many tablets on that address.
    ///
    /// # Errors
    /// There is no port left.
    pub fn start(tablets: usize, address: Ipv4Addr, nameservers: &str) -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let nameservers: Vec<String> = nameservers.split(',').map(Into::into).collect();
        let start = |_| {
            let listener = TcpListener::bind((address, 0))?;
            let known = Known::new("openmldb", Duration::from_millis(200), Level::KNOWN.0);
            let known = Arc::new(Mutex::new(known));
            known.lock().heals = true;
            let disk = Disk::of(&listener.local_addr()?.to_string(), Vec::new(), "one");
            member::spawn(runtime.handle(), &nameservers, listener, disk, known.clone());
            Ok(known)
        };
        let tablets = (0..tablets).map(start).collect::<Result<_>>()?;
        Ok(Self { tablets, runtime: Some(runtime) })
    }

    /// The number of tablets.
    pub fn len(&self) -> usize {
        self.tablets.len()
    }

    /// Makes a tablet go away or return.
    pub fn away(&self, tablet: usize, away: bool) {
        self.tablets[tablet].lock().mute = away;
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
