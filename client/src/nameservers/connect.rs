//! The first contact of a client: it asks the listed nameservers for their clusters, and chooses one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::RwLock;
use stela_proto::nameserver as pb;

use super::peer::{ContactError, Peer, fetch_cluster, new_peer};
use super::primary_finder::PrimaryFinder;
use super::seed_survey::SeedSurvey;
use super::{Nameservers, SURVEY_PERIOD};
use crate::backoff::backoff;
use crate::error::{ConnectError, TIMED_OUT_PREFIX};
use crate::secure;
use crate::status::{is_denial, is_timeout};
use crate::transport::driver::Driver;

/// If the first response takes longer, the nameserver's latency is measured without waiting for a timeout.
const SLOW_RESPONSE_THRESHOLD: Duration = Duration::from_millis(50);
/// How long a new client waits for the address of any nameserver. This allows for one retry by the system's resolver.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

impl Nameservers {
    /// Chooses the cluster of the listed nameservers, and sets the driver's cluster name.
    pub(crate) async fn connect(
        driver: Arc<Driver>,
        list: &[String],
        requested_name: Option<&str>,
        timeout: Duration,
    ) -> Result<Self, ConnectError> {
        // A list that was split at commas may have had spaces or a trailing comma.
        let endpoints = list.iter().map(|endpoint| endpoint.trim());
        let list: Vec<String> =
            endpoints.filter(|endpoint| !endpoint.is_empty()).map(Into::into).collect();
        let no_answer = |last: String| ConnectError::NoAnswer { tried: list.clone(), last };
        let peers: Result<Vec<_>, _> =
            list.iter().map(|endpoint| new_peer(&driver, endpoint, true)).collect();
        let peers = peers.map_err(|error| no_answer(error.to_string()))?;
        resolve_any(&driver, &list).await;

        let started_at = Instant::now();
        let timeout = timeout.max(SURVEY_PERIOD);
        let deadline = started_at + timeout;
        let mut last_error: Option<ContactError> = None;
        for tries in 0.. {
            let round_started_at = Instant::now();
            let ProbeRound { survey, errors, wrong_cluster } =
                probe_seeds(&driver, &list, &peers, requested_name, deadline).await;
            if let Some(conflict) = survey.conflict() {
                return Err(no_answer(conflict));
            }

            // A seed that denies access, and that no reply names as a member, may be the cluster that the application
            // means. The best reply is then accepted only from a primary or a standby, where other clusters are normal.
            let has_hidden_cluster = errors
                .iter()
                .any(|(seed, error)| error.is_denial() && !survey.is_identified(*seed));
            if let Some((seed, reply)) = survey.best()
                && (reply.role.is_some() || !has_hidden_cluster)
            {
                let finder = PrimaryFinder::new(&list, requested_name);
                finder.record_current(reply);
                for (seed, reply) in survey.replies() {
                    finder.record_seed(&list[*seed], reply);
                }
                return Ok(Self::new(driver, peers, finder, *seed, reply));
            }
            if let Some(wrong_cluster) = wrong_cluster {
                return Err(wrong_cluster);
            }

            // A round that the deadline has cut short says less than the previous one.
            if tries > 0
                && Instant::now() >= deadline
                && deadline - round_started_at < SURVEY_PERIOD / 2
            {
                break;
            }

            // Silent nameservers are retried until the caller's deadline. Other failures end the attempts sooner, so
            // that an incorrect list is reported quickly.
            last_error = most_informative_error(last_error, errors);
            let is_silent = last_error.as_ref().is_some_and(ContactError::is_timeout);
            let until = if is_silent { deadline } else { started_at + SURVEY_PERIOD };
            let pause = backoff(tries);
            if peers.is_empty() || Instant::now() + pause >= until {
                break;
            }
            driver.sleep(pause).await;
        }

        Err(no_answer(describe_failure(last_error, timeout)))
    }

    /// Starts to use the cluster that has sent `reply` from the address at position `chosen`.
    fn new(
        driver: Arc<Driver>,
        seeds: Vec<Arc<Peer>>,
        finder: PrimaryFinder,
        chosen: usize,
        reply: &pb::ClusterReply,
    ) -> Self {
        seeds[chosen].verified.store(true, Ordering::Relaxed);
        driver.set_site(&reply.cluster, &reply.cluster_id);

        let nameservers = Self {
            driver,
            peers: RwLock::new(seeds.clone()),
            seeds,
            finder,
            current: AtomicUsize::new(chosen),
            leader: RwLock::default(),
        };
        nameservers.update_peers(reply);
        nameservers
    }
}

/// Waits until one of the names is resolved, so that slow DNS does not use up the connect timeout. The probes report a
/// name that cannot be resolved.
async fn resolve_any(driver: &Driver, endpoints: &[String]) {
    if endpoints.is_empty() {
        return;
    }

    let lookups = endpoints.iter().map(|endpoint| Box::pin(secure::resolver::prefetch(endpoint)));
    driver.timeout_at(Instant::now() + LOOKUP_TIMEOUT, futures::future::select_ok(lookups)).await;
}

/// Chooses the error to report among those of a round and the one chosen before it.
fn most_informative_error(
    previous: Option<ContactError>,
    errors: Vec<(usize, ContactError)>,
) -> Option<ContactError> {
    // An access denial is more informative than any other error, so keep it. A TLS alert is kept too, because some
    // attempts see only that the connection was closed.
    let previous = previous.filter(|error| error.is_denial() || error.is_tls_alert());

    // A silent nameserver may still respond, so it outweighs those that have refused the connection.
    let errors = previous.into_iter().chain(errors.into_iter().map(|(_, error)| error));
    errors.max_by_key(|error| (error.is_denial(), error.is_timeout(), error.is_tls_alert()))
}

fn describe_failure(error: Option<ContactError>, timeout: Duration) -> String {
    match error {
        Some(ContactError::TimedOut(endpoint)) => format!(
            "{TIMED_OUT_PREFIX}{timeout:.1?} while connecting to nameserver {endpoint}: check the address, the network and the load of both machines, or raise the timeout"
        ),
        Some(error) => error.to_string(),
        None => String::new(),
    }
}

/// The result of asking each listed address once.
struct ProbeRound<'a> {
    survey: SeedSurvey<'a>,
    /// The failures, each with the position of its address.
    errors: Vec<(usize, ContactError)>,
    /// The error for a cluster with another name than the requested one, which takes no part in the survey.
    wrong_cluster: Option<ConnectError>,
}

/// Asks all listed addresses for their cluster, and waits for those that can affect the choice.
async fn probe_seeds<'a>(
    driver: &Driver,
    list: &'a [String],
    peers: &[Arc<Peer>],
    requested_name: Option<&str>,
    deadline: Instant,
) -> ProbeRound<'a> {
    let mut round =
        ProbeRound { survey: SeedSurvey::new(list), errors: Vec::new(), wrong_cluster: None };
    let mut pending: Vec<usize> = (0..peers.len()).collect();
    let mut probes: FuturesUnordered<_> =
        peers.iter().enumerate().map(|(seed, peer)| probe(driver, seed, peer, deadline)).collect();

    let started_at = Instant::now();
    let mut survey_end: Option<Instant> = None;
    loop {
        let until_end = survey_end.map(|end| end.saturating_duration_since(Instant::now()));
        let next = match round.survey.remaining_wait(&pending).or(until_end) {
            None => probes.next().await,
            Some(Duration::ZERO) => None,
            Some(wait) => driver.timeout_at(Instant::now() + wait, probes.next()).await.flatten(),
        };
        let Some((seed, answer)) = next else { return round };

        // Once a nameserver has responded, the others get as long again, rather than the caller's whole timeout.
        let has_responded = match &answer {
            Ok(_) => true,
            Err(error) => error.is_denial(),
        };
        if has_responded {
            survey_end.get_or_insert(started_at + SURVEY_PERIOD.max(started_at.elapsed() * 2));
        }

        pending.retain(|other| *other != seed);
        match (answer, requested_name) {
            (Err(error), _) => round.errors.push((seed, error)),
            (Ok(reply), Some(requested_name)) if requested_name != reply.cluster => {
                let endpoint = list[seed].clone();
                round.wrong_cluster = Some(ConnectError::WrongCluster {
                    asked: requested_name.into(),
                    found: reply.cluster,
                    endpoint,
                });
            }
            (Ok(reply), _) => round.survey.record(seed, reply),
        }
    }
}

/// Asks the address at position `seed` for its cluster. Returns that position with the result.
async fn probe(
    driver: &Driver,
    seed: usize,
    peer: &Peer,
    deadline: Instant,
) -> (usize, Result<pb::ClusterReply, ContactError>) {
    let endpoint = peer.endpoint.clone();
    let started_at = Instant::now();
    let answer = match fetch_cluster(driver, peer, deadline).await {
        Some(Ok(reply)) => {
            if started_at.elapsed() > SLOW_RESPONSE_THRESHOLD {
                peer.measure_latency(driver, Some(started_at.elapsed()));
            }
            Ok(reply)
        }
        Some(Err(status)) if is_timeout(&status) => Err(ContactError::TimedOut(endpoint)),
        Some(Err(status)) if is_denial(&status) => {
            Err(ContactError::Denied { endpoint, status: status.into() })
        }
        Some(Err(status)) => Err(ContactError::Failed { endpoint, status: status.into() }),
        None => Err(ContactError::TimedOut(endpoint)),
    };
    (seed, answer)
}
