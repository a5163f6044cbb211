//! Requests to the nameservers. Any nameserver can serve a request, and the client fails over to the next if one does
//! not respond.
//!
//! A new client makes its first contact in [`connect`], where [`seed_survey`] chooses the cluster. [`primary_finder`]
//! follows failovers between clusters, and [`request_ids`] makes writes safe to retry. A [`peer`] is one nameserver,
//! and [`mod@reply`] erases the types of its messages.
//!
//! A *seed* is an address that the application has listed. The other peers are discovered from the replies.
//!
//! Invariants:
//! * No request is sent to a nameserver of another cluster.
//! * A request is retried, at another nameserver if there is one, until it has a definite outcome or its deadline has
//!   passed. Retries are identical, so writes keep their request id.
//! * A change of the access policy may lock out its own retry. Its outcome is then confirmed without a login.
//! * Writes go to the leader if it is known and responsive, because other nameservers would have to forward them. Reads
//!   stick to the nameserver that last responded.

mod connect;
mod peer;
pub(crate) mod primary_finder;
mod reply;
pub(crate) mod request_ids;
mod seed_survey;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::RwLock;
use prost::Message;
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_types::code::{Code, Refusal};

use self::peer::{AttemptError, Peer, fetch_cluster, new_peer};
use self::primary_finder::PrimaryFinder;
use self::reply::{Reply, Request, downcast_reply, unary_request};
use crate::backoff::{DENIAL_RETRY_PERIOD, backoff};
use crate::secure::{self, Channel};
use crate::sending::Sending;
use crate::status::status_message;
use crate::transport::connection::MAX_MESSAGE_BYTES;
use crate::transport::driver::Driver;
use crate::transport::unary;

/// How long a new client retries nameservers that refuse it, and waits for the others once one has responded. It is
/// short, so that an incorrect list is reported within two seconds. Silence is awaited for the caller's timeout.
const SURVEY_PERIOD: Duration = Duration::from_millis(1500);
/// The timeout of the first attempt. It doubles with each unanswered attempt, so that a slow response eventually
/// arrives in time.
const INITIAL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long an urgent read waits for one nameserver before it asks a second.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

pub(super) type Client = NameserverClient<Channel>;

/// The known nameservers of a cluster.
pub(super) struct Nameservers {
    driver: Arc<Driver>,
    peers: RwLock<Vec<Arc<Peer>>>,
    /// The index of the peer to try next, normally the last one that responded.
    current: AtomicUsize,
    /// The leader, if it responded to the last request sent to it.
    leader: RwLock<Option<Arc<Peer>>>,
    /// The addresses that the application has listed, which may belong to several clusters.
    seeds: Vec<Arc<Peer>>,
    pub(super) finder: PrimaryFinder,
}

impl Nameservers {
    /// Extends a timeout that suits a local network by the latency of the nameserver in use.
    pub(super) fn extend_timeout(&self, base: Duration) -> Duration {
        secure::extend_timeout(&self.pick(false).0.endpoint, base)
    }

    /// Retries a request until it has a definite outcome. At the deadline, fails with [`Code::SetFailed`] if a write
    /// may have been applied, and otherwise with the code of the last attempt, such as [`Code::RpcFailed`]. `call` is
    /// the method name in the generated client.
    pub(super) fn send_request<'a, R: Reply + Message + Default>(
        &'a self,
        is_write: bool,
        deadline: Instant,
        call: &'static str,
        request: &impl Message,
    ) -> Sending<'a, Result<R, Refusal>> {
        let answer = self.send_boxed(
            RetryState::new(is_write, INITIAL_ATTEMPT_TIMEOUT),
            deadline,
            unary_request::<R>(call, request),
        );
        Box::pin(async move { downcast_reply(answer.await?) })
    }

    /// Like [`send_request`](Self::send_request), for a write that takes several steps. The first attempt gets half of
    /// the time, but at most `attempt_limit`, because abandoning it interrupts the nameserver between the steps.
    pub(super) fn send_slow_write<'a, R: Reply + Message + Default>(
        &'a self,
        deadline: Instant,
        attempt_limit: Duration,
        call: &'static str,
        request: &impl Message,
    ) -> Sending<'a, Result<R, Refusal>> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let attempt_timeout = (remaining / 2).clamp(INITIAL_ATTEMPT_TIMEOUT, attempt_limit);
        let answer = self.send_boxed(
            RetryState::new(true, attempt_timeout),
            deadline,
            unary_request::<R>(call, request),
        );
        Box::pin(async move { downcast_reply(answer.await?) })
    }

    /// Like [`send_request`](Self::send_request), for a change of the access policy.
    ///
    /// Suppose that a user changes their own password, and the reply is late or lost. The retry carries the old
    /// password, and is denied precisely because the change has succeeded. After each failed retry, the client therefore
    /// asks whether the change is applied, and returns the reply `confirmed` if it is.
    pub(super) fn send_access_change<'a, R: Reply + Message + Default>(
        &'a self,
        deadline: Instant,
        call: &'static str,
        request: &impl Message,
        confirmation: &pb::ConfirmAccessChangeRequest,
        confirmed: R,
    ) -> Sending<'a, Result<R, Refusal>> {
        let confirmation = Confirmation {
            request: unary_request::<pb::WriteReply>("confirm_access_change", confirmation),
            reply: Box::new(confirmed),
        };
        let state = RetryState {
            confirmation: Some(confirmation),
            ..RetryState::new(true, INITIAL_ATTEMPT_TIMEOUT)
        };
        let answer = self.send_boxed(state, deadline, unary_request::<R>(call, request));
        Box::pin(async move { downcast_reply(answer.await?) })
    }

    /// Like [`send_request`](Self::send_request), for an urgent read. If the reply is late, the next nameserver is
    /// asked too, because this one may have failed together with the tablet that the caller is waiting for.
    pub(super) async fn send_hedged<R: Reply + Message + Default>(
        &self,
        deadline: Instant,
        call: &'static str,
        request: &impl Message,
    ) -> Result<R, Refusal> {
        let (peer, count) = self.pick(false);
        let mut first = self.send_request(false, deadline, call, request);
        if count == 1 {
            return first.await;
        }

        if let Some(reply) = self.driver.timeout_at(Instant::now() + HEDGE_DELAY, &mut first).await
        {
            return reply;
        }

        self.advance_past(&peer);
        let second = self.send_request(false, deadline, call, request);
        let (earliest_reply, _) = futures::future::select(first, second).await.factor_first();
        earliest_reply
    }

    /// Like [`send_request`](Self::send_request), for a read with a streamed reply.
    pub(super) async fn send_streaming<'a, R: Reply>(
        &'a self,
        deadline: Instant,
        request: impl Fn(Client) -> Sending<'a, Result<R, tonic::Status>> + Send + Sync + 'a,
    ) -> Result<R, Refusal> {
        let request: Box<Request<'a>> = Box::new(move |channel| {
            let answer = request(client(channel));
            Box::pin(async move { Ok(Box::new(answer.await?) as Box<dyn Reply>) })
        });
        let state = RetryState::new(false, INITIAL_ATTEMPT_TIMEOUT);
        downcast_reply(self.send_boxed(state, deadline, request).await?)
    }

    fn send_boxed<'a>(
        &'a self,
        state: RetryState,
        deadline: Instant,
        request: Box<Request<'a>>,
    ) -> Sending<'a, Result<Box<dyn Reply>, Refusal>> {
        Box::pin(self.send_with_retries(state, deadline, request))
    }

    /// Runs the retry loop of [`send_request`](Self::send_request) on a type-erased request.
    async fn send_with_retries(
        &self,
        mut state: RetryState,
        deadline: Instant,
        request: Box<Request<'_>>,
    ) -> Result<Box<dyn Reply>, Refusal> {
        let mut last_error = Refusal::new(Code::RpcFailed, "no nameserver was asked");
        for tries in 0.. {
            if state.is_write && !state.maybe_applied {
                self.finder.check_unambiguous()?;
            }

            let (peer, count) = self.pick(state.is_write);
            let until = peer.deadline(state.attempt_timeout).min(deadline);
            let error = match self.attempt(&peer, until, &request).await {
                Ok(reply) => match reply.outcome() {
                    Ok(()) => return Ok(reply),
                    Err(refusal) => self.on_rejection(&mut state, &peer, refusal)?,
                },
                Err(error) => {
                    if let Some(outcome) = self.confirm(&mut state, &peer, deadline).await {
                        return outcome;
                    }
                    self.on_failure(&mut state, &peer, error, count, tries)?
                }
            };

            // An attempt that the deadline cuts short must not hide why the previous one was rejected.
            if last_error.code != Code::Busy || Instant::now() < deadline {
                last_error = error;
            }

            // Do not back off during the first round, because only one nameserver may be down.
            let pause = if tries + 1 < count { Duration::ZERO } else { backoff(tries + 1 - count) };
            if Instant::now() + pause >= deadline {
                break;
            }
            if !pause.is_zero() {
                self.driver.sleep(pause).await;
            }
        }
        Err(state.timeout_error(&last_error))
    }

    /// Returns the outcome of an access change if `peer` confirms that an earlier attempt was applied.
    async fn confirm(
        &self,
        state: &mut RetryState,
        peer: &Peer,
        deadline: Instant,
    ) -> Option<Result<Box<dyn Reply>, Refusal>> {
        if !state.maybe_applied {
            return None;
        }

        // The peer may be unverified, because that takes a login. No other cluster knows the request id, however.
        let answer = (state.confirmation.as_ref()?.request)(peer.channel(&self.driver));
        let until = peer.deadline(state.attempt_timeout).min(deadline);
        let reply = self.driver.timeout_at(until, answer).await?.ok()?;

        match reply.outcome() {
            Ok(()) => state.confirmation.take().map(|confirmation| Ok(confirmation.reply)),
            // The change was applied, but its token is not valid.
            Err(refusal) if refusal.code == Code::UnknownOutcome => Some(Err(refusal)),
            Err(_) => None,
        }
    }

    /// Handles an error that a nameserver has replied with. Returns it as `Ok` if the request is retried.
    fn on_rejection(
        &self,
        state: &mut RetryState,
        peer: &Arc<Peer>,
        refusal: Refusal,
    ) -> Result<Refusal, Refusal> {
        match refusal.code {
            // Stay with this nameserver, because the whole Raft group is not ready.
            Code::Busy => {}
            Code::Standby if self.finder.may_know_other_clusters() => self.finder.suspect_primary(),
            Code::NotLeader => {
                state.is_leaderless = true;
                self.advance_past(peer);
            }
            Code::SetFailed => {
                state.maybe_applied = true;
                self.advance_past(peer);
            }
            _ => return Err(refusal),
        }
        Ok(refusal)
    }

    /// Handles an attempt that got no reply. Returns its error as `Ok` if the request is retried.
    fn on_failure(
        &self,
        state: &mut RetryState,
        peer: &Arc<Peer>,
        error: AttemptError,
        peer_count: u32,
        tries: u32,
    ) -> Result<Refusal, Refusal> {
        match error {
            AttemptError::InvalidRequest(text) => Err(Refusal::new(Code::Malformed, text)),
            AttemptError::Forbidden(text) => Err(state.denial(text)),

            // Give up once every attempt of more than a full round has reached another cluster.
            AttemptError::OtherCluster(text) => {
                self.advance_past(peer);
                state.foreign_replies += 1;
                if state.foreign_replies > peer_count && state.foreign_replies > tries {
                    return Err(Refusal::new(Code::WrongCluster, text));
                }
                Ok(Refusal::new(Code::RpcFailed, text))
            }

            AttemptError::Denied(text) => {
                let refusal = state.denial(text);
                let denied_since = state.denied_since.get_or_insert_with(Instant::now);
                if denied_since.elapsed() > DENIAL_RETRY_PERIOD {
                    return Err(refusal);
                }
                self.advance_past(peer);
                Ok(refusal)
            }

            AttemptError::NoAnswer { sent, text } => {
                self.advance_past(peer);
                if sent {
                    let limit = state.attempt_timeout.max(MAX_ATTEMPT_TIMEOUT);
                    state.maybe_applied = true;
                    state.attempt_timeout = (state.attempt_timeout * 2).min(limit);
                }
                Ok(Refusal::new(Code::RpcFailed, text))
            }
        }
    }

    /// Sends a request once. A peer that is used for the first time must confirm the name of its cluster before that.
    async fn attempt(
        &self,
        peer: &Peer,
        until: Instant,
        request: &Request<'_>,
    ) -> Result<Box<dyn Reply>, AttemptError> {
        if !peer.verified.load(Ordering::Relaxed) {
            let cluster = match fetch_cluster(&self.driver, peer, until).await {
                Some(Ok(reply)) => reply.cluster,
                Some(Err(status)) => {
                    return Err(AttemptError::unsent(peer, &status_message(&status)));
                }
                None => {
                    peer.measure_latency(&self.driver, None);
                    return Err(AttemptError::unsent(peer, "timed out"));
                }
            };
            if cluster != self.driver.site().identity.name {
                return Err(AttemptError::unsent(peer, &format!("it is of cluster '{cluster}'")));
            }
            peer.verified.store(true, Ordering::Relaxed);
        }

        match self.driver.timeout_at(until, request(peer.channel(&self.driver))).await {
            Some(Ok(reply)) => Ok(reply),
            Some(Err(status)) => Err(AttemptError::from_status(peer, &status)),
            None => Err(AttemptError::NoAnswer {
                sent: true,
                text: format!("{}: timed out", peer.endpoint),
            }),
        }
    }

    /// Returns the peer to try next and the number of peers.
    fn pick(&self, is_write: bool) -> (Arc<Peer>, u32) {
        let peers = self.peers.read();
        let leader = if is_write { self.leader.read().clone() } else { None };
        let next = || peers[self.current.load(Ordering::Relaxed) % peers.len()].clone();
        (leader.unwrap_or_else(next), u32::try_from(peers.len()).unwrap_or(u32::MAX))
    }

    /// Moves on to the next nameserver, unless another request has done so already.
    fn advance_past(&self, peer: &Arc<Peer>) {
        self.leader.write().take_if(|leader| Arc::ptr_eq(leader, peer));
        let peers = self.peers.read();
        let position = self.current.load(Ordering::Relaxed);
        if Arc::ptr_eq(&peers[position % peers.len()], peer) {
            let next = (position + 1) % peers.len();
            let _ =
                self.current.compare_exchange(position, next, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Sends a request to every known nameserver. Returns each one's endpoint and reply.
    pub(super) async fn broadcast<R: Reply + Message + Default>(
        &self,
        deadline: Instant,
        call: &'static str,
        request: &impl Message,
    ) -> Vec<(String, Result<R, Refusal>)> {
        let request = unary_request::<R>(call, request);
        let peers = self.peers.read().clone();
        let until = deadline.min(Instant::now() + MAX_ATTEMPT_TIMEOUT);

        let answers = peers.iter().map(|peer| async {
            let answer = match self.attempt(peer, until, &request).await {
                Ok(reply) => reply.outcome().and_then(|()| downcast_reply(reply)),
                Err(AttemptError::InvalidRequest(text)) => Err(Refusal::new(Code::Malformed, text)),
                Err(AttemptError::Denied(text) | AttemptError::Forbidden(text)) => {
                    Err(Refusal::new(Code::NotAllowed, text))
                }
                Err(AttemptError::OtherCluster(text)) => {
                    Err(Refusal::new(Code::WrongCluster, text))
                }
                Err(AttemptError::NoAnswer { text, .. }) => {
                    Err(Refusal::new(Code::RpcFailed, text))
                }
            };
            (peer.endpoint.clone(), answer)
        });
        futures::future::join_all(answers).await
    }

    /// Refreshes the list of nameservers and the leader from one peer.
    pub(super) async fn refresh(&self) {
        let (peer, _) = self.pick(false);
        let request = unary_request::<pb::ClusterReply>("cluster", &pb::ClusterRequest {});
        let answer = self.attempt(&peer, peer.deadline(INITIAL_ATTEMPT_TIMEOUT), &request).await;
        let Some(reply) =
            answer.ok().and_then(|reply| downcast_reply::<pb::ClusterReply>(reply).ok())
        else {
            return self.advance_past(&peer);
        };
        self.update_peers(&reply);

        let leader = self.peers.read().iter().find(|other| other.endpoint == reply.leader).cloned();
        let previous = self.leader.read().clone();
        let is_known =
            |leader| previous.as_ref().is_some_and(|previous| Arc::ptr_eq(previous, leader));
        if leader.as_ref().is_some_and(is_known) {
            return;
        }

        // Probe the new leader, which may be unreachable from this client, so that no request has to wait to find out.
        let mut reachable_leader = None;
        if let Some(leader) = leader {
            let deadline = leader.deadline(INITIAL_ATTEMPT_TIMEOUT);
            if self.attempt(&leader, deadline, &request).await.is_ok() {
                reachable_leader = Some(leader);
            }
        }
        *self.leader.write() = reachable_leader;
    }

    /// Asks the listed nameservers of other clusters for their roles, and moves the client to a new primary.
    pub(super) async fn follow_primary(&self) {
        let candidates = self.finder.candidates();
        let seeds: Vec<&Arc<Peer>> =
            self.seeds.iter().filter(|seed| candidates.contains(&seed.endpoint)).collect();
        let latest_deadline =
            |base| seeds.iter().map(|seed| seed.deadline(base)).max().unwrap_or_else(Instant::now);
        let until = latest_deadline(SURVEY_PERIOD);

        let ask = async |seed: &Arc<Peer>| {
            let reply = unary::call(seed.channel.clone(), "cluster", Bytes::new()).await;
            Some((seed.clone(), pb::ClusterReply::decode(reply.ok()?).ok()?))
        };
        let mut replies: FuturesUnordered<_> = seeds.iter().copied().map(ask).collect();

        // A nameserver that is down must not delay the next round for long.
        let mut deadline = until;
        let mut silent = seeds.clone();
        while let Some(Some(answer)) = self.driver.timeout_at(deadline, replies.next()).await {
            let Some((seed, reply)) = answer else { continue };
            silent.retain(|other| !Arc::ptr_eq(other, &seed));
            deadline = deadline.min(latest_deadline(HEDGE_DELAY));

            self.finder.record_seed(&seed.endpoint, &reply);
            if self.finder.is_new_primary(&reply) {
                tracing::info!(
                    cluster = reply.cluster,
                    nameserver = seed.endpoint,
                    "moving to the new primary cluster"
                );
                seed.verified.store(true, Ordering::Relaxed);
                *self.peers.write() = vec![seed];
                *self.leader.write() = None;
                self.driver.set_site(&reply.cluster, &reply.cluster_id);
                return self.update_peers(&reply);
            }
        }

        // The next round must not overlook a distant primary again.
        if !replies.is_empty() {
            for seed in silent {
                seed.measure_latency(&self.driver, None);
            }
        }
    }

    /// Adds the nameservers in `reply` to the known peers, and forgets discovered peers that are no longer members.
    pub(super) fn update_peers(&self, reply: &pb::ClusterReply) {
        if !self.driver.site().identity.learn_id(&reply.cluster_id) {
            return;
        }
        self.finder.record_current(reply);

        let mut peers = self.peers.write();
        let current = peers[self.current.load(Ordering::Relaxed) % peers.len()].clone();

        // Former members are forgotten, except for the peer in use and the listed addresses.
        let is_member =
            |endpoint: &str| reply.nameservers.iter().any(|row| row.endpoint == endpoint);
        if !reply.nameservers.is_empty() {
            let is_own_seed =
                |peer: &Peer| peer.is_seed && self.finder.is_current(&peer.endpoint) != Some(false);
            peers.retain(|peer| {
                is_own_seed(peer) || Arc::ptr_eq(peer, &current) || is_member(&peer.endpoint)
            });
        }

        // Add the seeds that are known to belong to this cluster, and then the members that are still missing.
        for seed in &self.seeds {
            let is_own = self.finder.is_current(&seed.endpoint) == Some(true);
            if is_own && !peers.iter().any(|peer| peer.endpoint == seed.endpoint) {
                peers.push(seed.clone());
            }
        }
        for row in &reply.nameservers {
            if !row.endpoint.is_empty() && !peers.iter().any(|peer| peer.endpoint == row.endpoint) {
                peers.extend(new_peer(&self.driver, &row.endpoint, false));
            }
        }

        // The peer in use may have moved within the list.
        let position = peers.iter().position(|peer| Arc::ptr_eq(peer, &current)).unwrap_or(0);
        self.current.store(position, Ordering::Relaxed);
    }
}

/// What the attempts of one request have revealed so far.
#[derive(Default)]
struct RetryState {
    is_write: bool,
    attempt_timeout: Duration,
    /// Whether a nameserver may have processed an attempt.
    maybe_applied: bool,
    /// Whether a nameserver has replied with [`Code::NotLeader`].
    is_leaderless: bool,
    denied_since: Option<Instant>,
    /// The number of attempts that have reached another cluster.
    foreign_replies: u32,
    confirmation: Option<Confirmation>,
}

/// The request that confirms an access change, and the reply that the change then returns.
struct Confirmation {
    request: Box<Request<'static>>,
    reply: Box<dyn Reply>,
}

impl RetryState {
    fn new(is_write: bool, attempt_timeout: Duration) -> Self {
        Self { is_write, attempt_timeout, ..Self::default() }
    }

    fn is_outcome_unknown(&self) -> bool {
        self.is_write && self.maybe_applied
    }

    /// Returns the error for a denied attempt.
    fn denial(&self, text: String) -> Refusal {
        if !self.is_outcome_unknown() {
            return Refusal::new(Code::NotAllowed, text);
        }

        // An access change may itself have caused the denial, which therefore says nothing about its outcome.
        let code = if self.confirmation.is_some() { Code::SetFailed } else { Code::NotAllowed };
        Refusal::new(code, format!("{text}; an earlier attempt of this request may have succeeded"))
    }

    /// Returns the error of a request that ran out of time, given that of its last attempt.
    fn timeout_error(&self, last: &Refusal) -> Refusal {
        let text = if self.is_leaderless {
            format!(
                "no nameserver leads: a majority of them must be up; the last one asked: {last}"
            )
        } else {
            format!("no definite answer from the nameservers in time: {last}")
        };

        if self.is_outcome_unknown() {
            Refusal::new(Code::SetFailed, format!("{text}; the outcome is unknown"))
        } else {
            Refusal::new(last.code, text)
        }
    }
}

fn client(channel: Channel) -> Client {
    Client::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}
