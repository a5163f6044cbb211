//! A fake nameserver that reports the tables that a test gives it.

use std::future::pending;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use stela_openmldb::push::server::{self, Failure, Service};
use stela_openmldb::push::tables::{
    NAMESERVER, NOT_LEADER, SHOW_TABLE, ShowTableResponse, TableInfo,
};

/// A nameserver on a free local port. It stops when it is dropped.
pub struct Nameserver {
    address: String,
    tables: Arc<Tables>,
    server: JoinHandle<io::Result<()>>,
}

/// The tables to report, or `None` while the nameserver is not the leader.
#[derive(Default)]
struct Tables(Mutex<Option<Vec<TableInfo>>>);

impl Nameserver {
    /// Starts a nameserver that is not the leader.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub async fn start() -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let tables = Arc::<Tables>::default();
        let server = tokio::spawn(server::serve(listener, tables.clone(), pending()));
        Ok(Self { address, tables, server })
    }

    /// Returns the address as `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Makes this nameserver the leader, and sets the tables that it reports.
    pub fn set_tables(&self, tables: Vec<TableInfo>) {
        *self.tables.0.lock() = Some(tables);
    }
}

impl Drop for Nameserver {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Service for Tables {
    const NAME: &'static str = NAMESERVER;

    fn call(
        self: Arc<Self>,
        method: String,
        _: Bytes,
        _: Bytes,
    ) -> impl Future<Output = Result<Vec<u8>, Failure>> + Send + 'static {
        let tables = self.0.lock().clone();
        async move {
            if method != SHOW_TABLE {
                return Err(Failure::no_method(&method));
            }

            let reply = match tables {
                Some(tables) => ShowTableResponse { tables, code: 0, msg: "ok".into() },
                None => {
                    ShowTableResponse { code: NOT_LEADER, msg: "not leader".into(), tables: vec![] }
                }
            };
            Ok(reply.encode_to_vec())
        }
    }
}
