//! Requests to the nameservers. Any nameserver can serve a request, and the client fails over to the next if one does
//! not respond.
//!
//! Invariants:
//! * No request is sent to a nameserver of another cluster.
//! * A request is retried, at another nameserver if there is one, until it has a definite outcome or its deadline has
//!   passed. Retries are identical, so writes keep their request id.
//! * Writes go to the leader if it is known and responsive, because other nameservers would have to forward them. Reads
//!   stick to the nameserver that last responded.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::RwLock;
use prost::{DecodeError, Message};
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use tonic::transport::Endpoint;

use super::attempts::{DENIED, backoff};
use super::driver::Driver;
use super::error::{ConnectError, REFUSED};
use super::link::{MESSAGE, brief, describe, is_denial};
use super::requests::Sending;
use super::secure::Channel;
use super::unary;
use stela_types::code::{Code, Refusal};
use stela_types::{endpoint, wire};

/// The timeout for the first response. It is short, so that an incorrect nameserver list is reported within two
/// seconds.
const CONNECT: Duration = Duration::from_millis(1500);
/// The timeout of the first attempt. It doubles with each unanswered attempt, so that a slow response eventually
/// arrives in time.
const ATTEMPT: Duration = Duration::from_secs(1);
const ATTEMPT_MOST: Duration = Duration::from_secs(8);

pub(super) type Client = NameserverClient<Channel>;

/// A reply with a status.
pub(super) trait Reply: Any + Send {
    /// Converts the reply's status to a result.
    fn outcome(&self) -> Result<(), Refusal>;
}

macro_rules! reply {
    ($($name:ident),*) => {
        $(impl Reply for pb::$name {
            fn outcome(&self) -> Result<(), Refusal> {
                wire::outcome(self.status.as_ref())
            }
        })*
    };
}

reply!(
    ShowTabletReply,
    ShowTableReply,
    ShowOpStatusReply,
    ConfGetReply,
    ShowDbReply,
    CandidatesReply,
    ShowJobsReply,
    ShowLevelReply,
    MembersReply,
    MetadataPart,
    ShowAccessReply,
    ChangeUserReply,
    WriteReply
);

impl Reply for pb::ClusterReply {
    fn outcome(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

/// A type-erased request, so that the retry loop is compiled once rather than for each request type.
type Request<'a> =
    dyn Fn(Channel) -> Sending<'a, Result<Box<dyn Reply>, tonic::Status>> + Send + Sync + 'a;

/// Builds a request that has a single reply message.
fn one<'a, R: Reply + Message + Default>(
    call: &'static str,
    request: &impl Message,
) -> Box<Request<'a>> {
    let decode = |reply: Bytes| Ok(Box::new(R::decode(reply)?) as Box<dyn Reply>);
    encoded(call, request.encode_to_vec().into(), decode)
}

fn encoded<'a>(
    call: &'static str,
    request: Bytes,
    decode: fn(Bytes) -> Result<Box<dyn Reply>, DecodeError>,
) -> Box<Request<'a>> {
    Box::new(move |channel| {
        let request = request.clone();
        Box::pin(async move {
            let reply = unary::call(channel, call, request).await?;
            decode(reply).map_err(|e| tonic::Status::internal(e.to_string()))
        })
    })
}

/// Downcasts a type-erased reply to the type that the request expects.
fn reply<R: Reply>(any: Box<dyn Reply>) -> Result<R, Refusal> {
    let reply = (any as Box<dyn Any>).downcast();
    reply.map(|reply| *reply).map_err(|_| Code::Malformed.into())
}

struct Peer {
    endpoint: String,
    channel: Channel,
    /// Whether the application listed this address. Such an address may forward to another, so it is never forgotten.
    given: bool,
    /// Whether the nameserver has confirmed that it belongs to this cluster.
    ours: AtomicBool,
}

impl Peer {
    /// Returns the channel, which checks the cluster ID because it may have reconnected to another process since the
    /// last request.
    fn channel(&self, driver: &Driver) -> Channel {
        self.channel.clone().for_cluster(driver.cluster_id())
    }
}

/// The known nameservers of a cluster.
pub(super) struct Nameservers {
    driver: Arc<Driver>,
    peers: RwLock<Vec<Arc<Peer>>>,
    /// The index of the peer to try next, normally the last one that responded.
    current: AtomicUsize,
    /// The leader, if it responded to the last request sent to it.
    leader: RwLock<Option<Arc<Peer>>>,
}

impl Nameservers {
    /// Finds a responding nameserver and sets the driver's cluster name.
    pub(super) async fn connect(
        driver: Arc<Driver>,
        list: &[String],
        asked: Option<&str>,
    ) -> Result<Self, ConnectError> {
        let no_answer = |last: String| ConnectError::NoAnswer { tried: list.to_vec(), last };
        let peers = list
            .iter()
            .map(|e| peer(&driver, e, true))
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| no_answer(error.to_string()))?;
        let deadline = Instant::now() + CONNECT;
        let mut last = String::from("nothing within 1.5 s");
        let mut wrong_cluster = None;
        for tries in 0.. {
            let mut probes: FuturesUnordered<_> =
                peers.iter().enumerate().map(|(at, p)| greet(&driver, at, p, deadline)).collect();
            while let Some((at, answer)) = probes.next().await {
                match answer {
                    // An access denial is more informative than any other error, so keep it.
                    Err(error)
                        if last.starts_with(REFUSED)
                            && !matches!(error, ContactError::Denied { .. }) => {}
                    Err(error) => last = error.to_string(),
                    Ok(reply) => match asked {
                        Some(asked) if asked != reply.cluster => {
                            let endpoint = peers[at].endpoint.clone();
                            wrong_cluster = Some(ConnectError::WrongCluster {
                                asked: asked.into(),
                                found: reply.cluster,
                                endpoint,
                            });
                        }
                        _ => {
                            drop(probes);
                            peers[at].ours.store(true, Ordering::Relaxed);
                            driver.set_cluster(reply.cluster.clone());
                            let this = Self {
                                driver,
                                peers: RwLock::new(peers),
                                current: AtomicUsize::new(at),
                                leader: RwLock::default(),
                            };
                            this.learn(&reply);
                            return Ok(this);
                        }
                    },
                }
            }
            if let Some(wrong_cluster) = wrong_cluster {
                return Err(wrong_cluster);
            }
            let pause = backoff(tries);
            if peers.is_empty() || Instant::now() + pause >= deadline {
                break;
            }
            driver.sleep(pause).await;
        }
        Err(no_answer(last))
    }

    /// Retries a request until it has a definite outcome. At the deadline, fails with [`Code::SetFailed`] if a write
    /// may have been applied, and otherwise with the code of the last attempt, such as [`Code::RpcFailed`]. `call` is
    /// the method name in the generated client.
    pub(super) fn ask<'a, R: Reply + Message + Default>(
        &'a self,
        write: bool,
        deadline: Instant,
        call: &'static str,
        request: &impl Message,
    ) -> Sending<'a, Result<R, Refusal>> {
        let answer = self.ask_any(write, deadline, one::<R>(call, request));
        Box::pin(async move { reply(answer.await?) })
    }

    /// Like [`ask`](Self::ask), for a read with a streamed reply.
    pub(super) async fn collect<'a, R: Reply>(
        &'a self,
        deadline: Instant,
        request: impl Fn(Client) -> Sending<'a, Result<R, tonic::Status>> + Send + Sync + 'a,
    ) -> Result<R, Refusal> {
        let request: Box<Request<'a>> = Box::new(move |channel| {
            let answer = request(client(channel));
            Box::pin(async move { Ok(Box::new(answer.await?) as Box<dyn Reply>) })
        });
        reply(self.ask_any(false, deadline, request).await?)
    }

    fn ask_any<'a>(
        &'a self,
        write: bool,
        deadline: Instant,
        request: Box<Request<'a>>,
    ) -> Sending<'a, Result<Box<dyn Reply>, Refusal>> {
        Box::pin(self.repeat(write, deadline, request))
    }

    async fn repeat(
        &self,
        write: bool,
        deadline: Instant,
        request: Box<Request<'_>>,
    ) -> Result<Box<dyn Reply>, Refusal> {
        let mut last = Refusal::new(Code::RpcFailed, "no nameserver was asked");
        let mut maybe_applied = false;
        let mut leaderless = false;
        let mut attempt_timeout = ATTEMPT;
        let mut denied_since: Option<Instant> = None;
        let mut foreign = 0;
        for tries in 0.. {
            let (peer, count) = self.pick(write);
            let until = (Instant::now() + attempt_timeout).min(deadline);
            last = match self.attempt(&peer, until, &request).await {
                Ok(reply) => match reply.outcome() {
                    Ok(()) => return Ok(reply),
                    // Stay with this nameserver, because the whole Raft group is not ready.
                    Err(refusal) if refusal.code == Code::Busy => refusal,
                    Err(refusal)
                        if refusal.code == Code::NotLeader || refusal.code == Code::SetFailed =>
                    {
                        maybe_applied |= refusal.code == Code::SetFailed;
                        leaderless |= refusal.code == Code::NotLeader;
                        self.leave(&peer);
                        refusal
                    }
                    Err(refusal) => return Err(refusal),
                },
                Err(Failed::Broken(text)) => return Err(Refusal::new(Code::Malformed, text)),
                Err(Failed::Forbidden(text)) => return Err(Refusal::new(Code::NotAllowed, text)),
                Err(Failed::Foreign(text)) => {
                    self.leave(&peer);
                    foreign += 1;
                    if foreign > count && foreign > tries {
                        return Err(Refusal::new(Code::WrongCluster, text));
                    }
                    Refusal::new(Code::RpcFailed, text)
                }
                Err(Failed::Denied(text)) => {
                    let refusal = Refusal::new(Code::NotAllowed, text);
                    if denied_since.get_or_insert_with(Instant::now).elapsed() > DENIED {
                        return Err(refusal);
                    }
                    self.leave(&peer);
                    refusal
                }
                Err(Failed::NoAnswer { sent, text }) => {
                    maybe_applied |= sent;
                    self.leave(&peer);
                    attempt_timeout = if sent {
                        (attempt_timeout * 2).min(ATTEMPT_MOST)
                    } else {
                        attempt_timeout
                    };
                    Refusal::new(Code::RpcFailed, text)
                }
            };
            // Do not back off during the first round, because only one nameserver may be down.
            let pause = if tries + 1 < count { Duration::ZERO } else { backoff(tries + 1 - count) };
            if Instant::now() + pause >= deadline {
                break;
            }
            if !pause.is_zero() {
                self.driver.sleep(pause).await;
            }
        }
        let text = if leaderless {
            format!(
                "no nameserver leads: a majority of them must be up; the last one asked: {last}"
            )
        } else {
            format!("no definite answer from the nameservers in time: {last}")
        };
        Err(match last.code {
            _ if write && maybe_applied => {
                Refusal::new(Code::SetFailed, format!("{text}; the outcome is unknown"))
            }
            code => Refusal::new(code, text),
        })
    }

    async fn attempt(
        &self,
        peer: &Peer,
        until: Instant,
        request: &Request<'_>,
    ) -> Result<Box<dyn Reply>, Failed> {
        if !peer.ours.load(Ordering::Relaxed) {
            let found = match cluster(&self.driver, peer, until).await {
                Some(Ok(reply)) => reply.cluster,
                Some(Err(status)) => return Err(Failed::unsent(peer, &brief(&status))),
                None => return Err(Failed::unsent(peer, "no answer")),
            };
            if found != self.driver.cluster() {
                return Err(Failed::unsent(peer, &format!("it is of cluster '{found}'")));
            }
            peer.ours.store(true, Ordering::Relaxed);
        }
        match self.driver.within(until, request(peer.channel(&self.driver))).await {
            Some(Ok(reply)) => Ok(reply),
            Some(Err(status)) => Err(Failed::from_status(peer, &status)),
            None => {
                Err(Failed::NoAnswer { sent: true, text: format!("{}: no answer", peer.endpoint) })
            }
        }
    }

    /// Returns the peer to try next and the number of peers.
    fn pick(&self, write: bool) -> (Arc<Peer>, u32) {
        let peers = self.peers.read();
        let leader = if write { self.leader.read().clone() } else { None };
        let next = || peers[self.current.load(Ordering::Relaxed) % peers.len()].clone();
        (leader.unwrap_or_else(next), u32::try_from(peers.len()).unwrap_or(u32::MAX))
    }

    /// Moves on to the next nameserver, unless another request has done so already.
    fn leave(&self, peer: &Arc<Peer>) {
        self.leader.write().take_if(|leader| Arc::ptr_eq(leader, peer));
        let peers = self.peers.read();
        let at = self.current.load(Ordering::Relaxed);
        if Arc::ptr_eq(&peers[at % peers.len()], peer) {
            let next = (at + 1) % peers.len();
            let _ = self.current.compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Sends a request to every known nameserver. Returns each one's endpoint and reply.
    pub(super) async fn ask_each<R: Reply + Message + Default>(
        &self,
        deadline: Instant,
        call: &'static str,
        request: &impl Message,
    ) -> Vec<(String, Result<R, Refusal>)> {
        let request = one::<R>(call, request);
        let peers = self.peers.read().clone();
        let until = deadline.min(Instant::now() + ATTEMPT_MOST);
        let answers = peers.iter().map(|peer| async {
            let answer = match self.attempt(peer, until, &request).await {
                Ok(any) => any.outcome().and_then(|()| reply(any)),
                Err(Failed::Broken(text)) => Err(Refusal::new(Code::Malformed, text)),
                Err(Failed::Denied(text) | Failed::Forbidden(text)) => {
                    Err(Refusal::new(Code::NotAllowed, text))
                }
                Err(Failed::Foreign(text)) => Err(Refusal::new(Code::WrongCluster, text)),
                Err(Failed::NoAnswer { text, .. }) => Err(Refusal::new(Code::RpcFailed, text)),
            };
            (peer.endpoint.clone(), answer)
        });
        futures::future::join_all(answers).await
    }

    /// Refreshes the list of nameservers and the leader from one peer.
    pub(super) async fn refresh(&self) {
        let (peer, _) = self.pick(false);
        let ask = one::<pb::ClusterReply>("cluster", &pb::ClusterRequest {});
        let answer = self.attempt(&peer, Instant::now() + ATTEMPT, &ask).await;
        let Some(reply) = answer.ok().and_then(|any| reply::<pb::ClusterReply>(any).ok()) else {
            return self.leave(&peer);
        };
        self.learn(&reply);
        let leader = self.peers.read().iter().find(|p| p.endpoint == reply.leader).cloned();
        let known = self.leader.read().clone();
        let is_known = |leader| known.as_ref().is_some_and(|known| Arc::ptr_eq(known, leader));
        if leader.as_ref().is_some_and(is_known) {
            return;
        }
        // Probe the new leader, which may be unreachable from this client, so that no request has to wait to find out.
        *self.leader.write() = match leader {
            Some(leader) if self.attempt(&leader, Instant::now() + ATTEMPT, &ask).await.is_ok() => {
                Some(leader)
            }
            _ => None,
        };
    }

    /// Adds the nameservers in `reply` to the known peers, and forgets discovered peers that are no longer members.
    pub(super) fn learn(&self, reply: &pb::ClusterReply) {
        self.driver.learn_cluster_id(&reply.cluster_id);
        let mut peers = self.peers.write();
        let current = peers[self.current.load(Ordering::Relaxed) % peers.len()].clone();
        let is_member =
            |endpoint: &str| reply.nameservers.iter().any(|row| row.endpoint == endpoint);
        if !reply.nameservers.is_empty() {
            peers.retain(|p| p.given || Arc::ptr_eq(p, &current) || is_member(&p.endpoint));
        }
        for row in &reply.nameservers {
            if !row.endpoint.is_empty() && !peers.iter().any(|p| p.endpoint == row.endpoint) {
                peers.extend(peer(&self.driver, &row.endpoint, false));
            }
        }
        let at = peers.iter().position(|p| Arc::ptr_eq(p, &current)).unwrap_or(0);
        self.current.store(at, Ordering::Relaxed);
    }
}

enum Failed {
    /// The message itself was rejected, so a retry would not help.
    Broken(String),
    /// Authentication failed, possibly because the nameserver does not know a new user yet.
    Denied(String),
    /// The client is not authorized for the request.
    Forbidden(String),
    /// The nameserver belongs to a cluster with another ID.
    Foreign(String),
    NoAnswer {
        sent: bool,
        text: String,
    },
}

impl Failed {
    fn unsent(peer: &Peer, text: &str) -> Self {
        Self::NoAnswer { sent: false, text: format!("{}: {text}", peer.endpoint) }
    }

    fn from_status(peer: &Peer, status: &tonic::Status) -> Self {
        let text = format!("{}: {}", peer.endpoint, brief(status));
        match status.code() {
            tonic::Code::PermissionDenied => Self::Forbidden(text),
            tonic::Code::FailedPrecondition => Self::Foreign(text),
            _ if is_denial(status) => Self::Denied(text),
            tonic::Code::InvalidArgument | tonic::Code::Unimplemented | tonic::Code::OutOfRange => {
                Self::Broken(text)
            }
            // The connection was refused: nothing was sent.
            _ => Self::NoAnswer { sent: !wire::connection_refused(status), text },
        }
    }
}

/// The reason why a nameserver cannot be contacted.
#[derive(Debug, thiserror::Error)]
enum ContactError {
    #[error(transparent)]
    InvalidEndpoint(#[from] endpoint::EndpointError),
    #[error("'{endpoint}' is not host:port: {}", describe(cause))]
    InvalidUri { endpoint: String, cause: tonic::transport::Error },
    #[error("{REFUSED}{endpoint}: {}", brief(status))]
    Denied { endpoint: String, status: Box<tonic::Status> },
    #[error("{endpoint}: {}", brief(status))]
    Failed { endpoint: String, status: Box<tonic::Status> },
    #[error("{0}: no answer")]
    TimedOut(String),
}

fn peer(driver: &Driver, endpoint: &str, given: bool) -> Result<Arc<Peer>, ContactError> {
    endpoint::check_listen(endpoint)?;
    let address = Endpoint::from_shared(format!("http://{endpoint}"))
        .map_err(|cause| ContactError::InvalidUri { endpoint: endpoint.to_owned(), cause })?
        .connect_timeout(Duration::from_millis(500))
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(1));
    let _inside = driver.handle().enter();
    let channel = driver.security().connect_lazy_from(&address, driver.source());
    let (endpoint, ours) = (endpoint.to_owned(), AtomicBool::new(false));
    Ok(Arc::new(Peer { endpoint, channel, given, ours }))
}

fn client(channel: Channel) -> Client {
    Client::new(channel).max_decoding_message_size(MESSAGE)
}

/// Requests a nameserver's cluster information. Returns `None` if there is no response by `until`.
async fn cluster(
    driver: &Driver,
    peer: &Peer,
    until: Instant,
) -> Option<Result<pb::ClusterReply, tonic::Status>> {
    let answer = unary::call(peer.channel(driver), "cluster", Bytes::new());
    let answer = driver.within(until, answer).await?;
    Some(answer.and_then(|reply| {
        pb::ClusterReply::decode(reply).map_err(|e| tonic::Status::internal(e.to_string()))
    }))
}

async fn greet(
    driver: &Driver,
    at: usize,
    peer: &Peer,
    deadline: Instant,
) -> (usize, Result<pb::ClusterReply, ContactError>) {
    let endpoint = peer.endpoint.clone();
    let answer = match cluster(driver, peer, deadline).await {
        Some(Ok(reply)) => Ok(reply),
        Some(Err(status)) if is_denial(&status) => {
            Err(ContactError::Denied { endpoint, status: status.into() })
        }
        Some(Err(status)) => Err(ContactError::Failed { endpoint, status: status.into() }),
        None => Err(ContactError::TimedOut(endpoint)),
    };
    (at, answer)
}
