//! Resolves host names, so that a slow DNS server costs time only at the first connection to each name.
//!
//! **Invariants**
//! * Every connection starts a lookup, or joins the one in progress. If DNS answers promptly, that answer is used, so a
//!   server that has moved is found as soon as DNS knows its address.
//! * If DNS is slow or unavailable, the last known addresses are used. The lookup replaces them when it succeeds,
//!   and a connection that is still waiting for them then tries the new ones too.
//! * A lookup continues when its caller times out, so that the caller's retry can use the result.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;

/// How long a lookup may take before the last known addresses are used instead.
const PROMPT_LOOKUP_TIMEOUT: Duration = Duration::from_millis(50);
const MAX_CACHED_NAMES: usize = 10_000;

static SYSTEM_RESOLVER: Resolver = Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.collect()));

type Addresses = Vec<SocketAddr>;

struct Resolver {
    /// The blocking lookup function. The ports of its addresses are ignored.
    look_up: fn(&str) -> io::Result<Addresses>,
    names: Mutex<BTreeMap<String, Name>>,
}

#[derive(Clone, Default)]
struct Name {
    /// The result of the last successful lookup.
    addresses: Option<Addresses>,
    running: Option<Lookup>,
}

#[derive(Clone)]
struct Lookup {
    result: Shared<oneshot::Receiver<Result<Addresses, Arc<io::Error>>>>,
    started: Instant,
    /// The process that runs the lookup. Its thread does not exist in a forked child.
    process: u32,
}

impl Lookup {
    async fn finish(self) -> io::Result<Addresses> {
        let result = self.result.await.map_err(io::Error::other)?;
        result.map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }
}

impl Resolver {
    const fn new(look_up: fn(&str) -> io::Result<Addresses>) -> Self {
        Self { look_up, names: Mutex::new(BTreeMap::new()) }
    }

    /// Returns the host's current addresses, or the last known ones if DNS is slow or unavailable.
    async fn resolve(&'static self, host: &str) -> io::Result<Addresses> {
        let (cached, lookup) = self.start_lookup(host)?;
        let Some(cached) = cached else { return lookup.finish().await };

        let deadline = lookup.started + PROMPT_LOOKUP_TIMEOUT;
        match tokio::time::timeout_at(deadline.into(), lookup.finish()).await {
            Ok(result) if !result.as_ref().is_err_and(is_dns_outage) => result,
            _ => Ok(cached),
        }
    }

    /// Calls `connect` with the host's addresses, and again if a late answer from DNS has others. Returns the first
    /// result. The former address of a server that has moved may not respond at all.
    async fn connect<T, F: Future<Output = io::Result<T>>>(
        &'static self,
        host: &str,
        connect: impl Fn(Addresses) -> F,
    ) -> io::Result<T> {
        let first = self.resolve(host).await?;
        let connect_to_new_addresses = async {
            let mut new = self.latest_addresses(host).await;
            new.retain(|address| !first.contains(address));
            if new.is_empty() { std::future::pending().await } else { connect(new).await }
        };

        tokio::select! {
            result = connect(first.clone()) => result,
            result = connect_to_new_addresses => result,
        }
    }

    /// Returns the last known addresses once the lookup in progress, if any, has ended.
    async fn latest_addresses(&self, host: &str) -> Addresses {
        let name = self.names.lock().get(host).cloned().unwrap_or_default();
        match name.running {
            Some(lookup) => lookup.finish().await.unwrap_or_default(),
            None => name.addresses.unwrap_or_default(),
        }
    }

    async fn prefetch(&'static self, host: &str) -> io::Result<()> {
        if self.names.lock().get(host).is_some_and(|name| name.addresses.is_some()) {
            return Ok(());
        }
        let (_, lookup) = self.start_lookup(host)?;
        lookup.finish().await.map(drop)
    }

    /// Starts a lookup unless one is running. Returns the last known addresses and the lookup.
    fn start_lookup(&'static self, host: &str) -> io::Result<(Option<Addresses>, Lookup)> {
        let mut names = self.names.lock();
        if names.len() >= MAX_CACHED_NAMES {
            names.retain(|_, name| name.running.is_some());
        }

        let name = names.entry(host.to_owned()).or_default();
        let process = std::process::id();
        if let Some(lookup) = name.running.clone().filter(|lookup| lookup.process == process) {
            return Ok((name.addresses.clone(), lookup));
        }

        let (sender, result) = oneshot::channel();
        let host = host.to_owned();
        // A blocking task would delay the shutdown of its runtime until DNS answers.
        std::thread::Builder::new().name("stela-dns".into()).spawn(move || {
            let outcome = (self.look_up)(&host);
            let mut names = self.names.lock();
            let name = names.entry(host).or_default();
            name.running = None;
            if let Ok(addresses) = &outcome {
                name.addresses = Some(addresses.clone());
            }
            drop(names);

            // All callers may have timed out.
            let _ = sender.send(outcome.map_err(Arc::new));
        })?;

        let lookup = Lookup { result: result.shared(), started: Instant::now(), process };
        name.running = Some(lookup.clone());
        Ok((name.addresses.clone(), lookup))
    }
}

/// Returns whether a lookup failed with `EAI_AGAIN`. The standard library exposes only its text, from glibc or musl.
fn is_dns_outage(error: &io::Error) -> bool {
    let text = error.to_string();
    text.contains("Temporary failure") || text.contains("Try again")
}

fn split_endpoint(endpoint: &str) -> io::Result<(&str, u16)> {
    if let Some((host, port)) = endpoint.rsplit_once(':')
        && let Ok(port) = port.parse::<u16>()
    {
        return Ok((host.trim_matches(['[', ']']), port));
    }
    Err(io::Error::new(io::ErrorKind::InvalidInput, format!("'{endpoint}' is not host:port")))
}

/// Returns the addresses of `host:port`.
///
/// # Errors
/// Fails if the endpoint is invalid or its name cannot be resolved.
pub async fn resolve(endpoint: &str) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = split_endpoint(endpoint)?;
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    Ok(with_port(SYSTEM_RESOLVER.resolve(host).await?, port))
}

/// Opens a connection by calling `connect` with the addresses of `host:port`; see [`Resolver::connect`].
pub(super) async fn resolve_and_connect<T, F: Future<Output = io::Result<T>>>(
    host: &str,
    port: u16,
    connect: impl Fn(Addresses) -> F,
) -> io::Result<T> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return connect(vec![SocketAddr::new(ip, port)]).await;
    }
    SYSTEM_RESOLVER.connect(host, move |addresses| connect(with_port(addresses, port))).await
}

fn with_port(mut addresses: Addresses, port: u16) -> Addresses {
    for address in &mut addresses {
        address.set_port(port);
    }
    addresses
}

/// Waits for the first lookup of an endpoint's name, so that it does not count against a connect timeout. Any executor
/// can run this function.
pub(crate) async fn prefetch(endpoint: &str) -> io::Result<()> {
    let (host, _) = split_endpoint(endpoint)?;
    if host.parse::<IpAddr>().is_ok() { Ok(()) } else { SYSTEM_RESOLVER.prefetch(host).await }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    fn address(number: u32) -> Addresses {
        vec![SocketAddr::new(std::net::Ipv4Addr::from(number).into(), 0)]
    }

    #[tokio::test]
    async fn a_stalled_lookup_is_shared_and_the_last_address_is_used_meanwhile() {
        static STALL: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        static LOOKUPS: AtomicU32 = AtomicU32::new(0);
        // Each lookup finds the next address.
        static RESOLVER: Resolver = Resolver::new(|_| {
            drop(STALL.blocking_lock());
            Ok(address(LOOKUPS.fetch_add(1, Ordering::Relaxed) + 1))
        });

        // The first caller gives up, and the second joins its lookup.
        let stall = STALL.lock().await;
        assert!(RESOLVER.resolve("tablet").now_or_never().is_none());
        let (addresses, lookup) = RESOLVER.start_lookup("tablet").unwrap();
        drop(stall);
        assert_eq!((addresses, lookup.finish().await.unwrap()), (None, address(1)));

        let stall = STALL.lock().await;
        for _ in 0..3 {
            assert_eq!(RESOLVER.resolve("tablet").await.unwrap(), address(1));
            RESOLVER.prefetch("tablet").await.unwrap();
        }
        let (_, lookup) = RESOLVER.start_lookup("tablet").unwrap();
        drop(stall);
        assert_eq!(lookup.finish().await.unwrap(), address(2));

        let _stall = STALL.lock().await;
        assert_eq!(RESOLVER.resolve("tablet").await.unwrap(), address(2));
    }

    #[tokio::test]
    async fn a_connection_to_a_silent_former_address_tries_the_late_answer_too() {
        static STALL: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        static RESOLVER: Resolver = Resolver::new(|_| {
            drop(STALL.blocking_lock());
            Ok(address(2))
        });
        let former = Name { addresses: Some(address(1)), running: None };
        RESOLVER.names.lock().insert("tablet".into(), former);

        // DNS answers only after the connection to the former address has begun.
        let stall = Mutex::new(Some(STALL.lock().await));
        let tried = Mutex::new(Vec::new());
        let connection = RESOLVER.connect("tablet", |addresses| {
            tried.lock().push(addresses.clone());
            let is_silent = stall.lock().take().is_some();
            async move { if is_silent { std::future::pending().await } else { Ok(addresses) } }
        });
        let connected = tokio::time::timeout(Duration::from_secs(30), connection).await.unwrap();

        assert_eq!(connected.unwrap(), address(2));
        assert_eq!(*tried.lock(), [address(1), address(2)]);
    }

    #[tokio::test]
    async fn an_unknown_name_is_an_error_and_an_ip_address_needs_no_lookup() {
        static RESOLVER: Resolver = Resolver::new(|_| Err(io::Error::other("no such name")));
        assert_eq!(RESOLVER.resolve("tablet").await.unwrap_err().to_string(), "no such name");
        for endpoint in ["127.0.0.1:9527", "[::1]:9527"] {
            assert_eq!(resolve(endpoint).await.unwrap(), [endpoint.parse().unwrap()]);
        }
        assert_eq!(resolve("tablet").await.unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }

    #[tokio::test]
    async fn the_last_address_is_used_while_dns_is_unavailable() {
        static RESOLVER: Resolver = Resolver::new(|_| {
            Err(io::Error::other("failed to lookup address: Temporary failure in name resolution"))
        });
        assert!(RESOLVER.resolve("tablet").await.is_err());
        let addresses: Addresses = vec!["127.0.0.1:0".parse().unwrap()];
        RESOLVER.names.lock().get_mut("tablet").unwrap().addresses = Some(addresses.clone());
        assert_eq!(RESOLVER.resolve("tablet").await.unwrap(), addresses);
    }
}
