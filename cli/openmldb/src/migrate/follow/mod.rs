//! `stela openmldb follow`: imports tables from a running OpenMLDB and replicates every later change.
//!
//! ```text
//! nameserver --tables, leaders--> round --AddReplica--> leaders --entries--> target --> applier --> client
//! ```
//!
//! * [`base`] imports the data from which following starts.
//! * [`round`] polls every few seconds for the tables and their leaders. [`target`] holds the state of each table.
//!   [`applier`] stores the entries of a partition and checkpoints its [`progress`], and [`delete`] applies deletes.
//! * [`status`] checks that a leader has the stored history, and [`counts`] that it has the stored rows. [`senders`]
//!   controls who may connect.
//! * [`lease`] ensures that only one process follows. [`verify`] compares the rows. [`finish`] completes a migration.
//!   [`mod@release`] deregisters the receiver from OpenMLDB.
//!
//! Invariant: however the command exits, it removes its receiver from the leaders. Only if it is killed do they retain
//! their logs for it, and it resumes when restarted.

mod applier;
mod base;
mod counts;
mod delete;
mod finish;
mod lease;
mod origin;
mod progress;
mod release;
mod round;
mod senders;
mod source;
mod status;
mod target;
mod verify;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use crate::push::nameserver::Nameservers;
use crate::push::receiver;
use anyhow::{Context as _, Result, bail};
use parking_lot::RwLock;
use stela_client::{Client, Options};
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};

use self::lease::{FollowCommand, Lease, LeaseHolder};
pub(super) use self::release::{ReleaseArgs, run as release};
use self::round::FollowSession;
use self::target::FollowSink;
use super::checkpoints::CheckpointStore;
use super::import::{self, RETRY_TIMEOUT};
use super::{Source, TableSelection};
use stela_terminal::signals::Signals;
use stela_terminal::table_args::ClusterSelector;

/// The interval at which the nameserver and the leaders are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum delay between polls, even if one is requested earlier.
const MIN_POLL_DELAY: Duration = Duration::from_millis(300);
/// The poll interval while `--finish` waits for the last entries.
const FINISH_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The interval between the progress lines of each table.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The arguments of `stela openmldb follow`.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Applications keep writing to OpenMLDB while its tables are copied, followed by every later row and delete. For this the command \
is added to each partition as a replica. This is an internal interface of OpenMLDB: try it on a test cluster first.

Most tablets have deleted their first binlogs. So let them send snapshots with --fetch, or copy their data directories \
and name the copies. Wait until each table is compared and no entries are behind, and switch reads to Stela. Then stop all writers to OpenMLDB, run the command with \
--finish, and switch writes to Stela.

After an interruption the same command resumes, and stores nothing twice.

Example: stela openmldb follow --fetch /mnt/space --from 10.0.0.1:6527 --nameservers 10.0.0.5:6527")]
pub struct Args {
    /// Copies of data directories (db_root_path) of OpenMLDB's tablets, from all machines and disks
    #[arg(value_name = "DIR")]
    dir: Vec<PathBuf>,
    /// Instead of using copies, fetch snapshots from the leaders and keep them in this directory until they are
    /// imported
    #[arg(long, value_name = "DIR", conflicts_with = "dir")]
    fetch: Option<PathBuf>,
    #[command(flatten)]
    origin: origin::Origin,
    #[command(flatten)]
    selection: TableSelection,
    #[command(flatten)]
    cluster: ClusterSelector,
    /// The address at which OpenMLDB's tablets reach this command (default: the address that their nameserver sees, and
    /// a free port)
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The address that the tablets of OpenMLDB connect to, if NAT or a container maps it to that of --listen
    #[arg(long, value_name = "HOST:PORT", requires = "listen")]
    advertise: Option<String>,
    /// Addresses that may connect besides those of the tablets, such as that of a NAT gateway
    #[arg(long, value_name = "IP,...", value_delimiter = ',')]
    allow: Vec<std::net::IpAddr>,
    /// How long to wait for entries that are older than a leader's snapshot, which it may have deleted
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    seek_timeout: u64,
    /// The number of replicas per partition (default: as in OpenMLDB, limited to the number of tablets)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    /// Exit once everything is stored. All writes to OpenMLDB must have stopped. If another follow is running, it exits
    /// too
    #[arg(long)]
    finish: bool,
    /// Ask the running follow to compare all rows again, and print the result. Applications may keep writing to
    /// OpenMLDB
    #[arg(long, conflicts_with = "finish")]
    compare: bool,
}

pub(super) fn run(args: Args) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(Box::pin(follow(args)))
}

async fn follow(args: Args) -> Result<ExitCode> {
    let from = args.origin.nameservers()?;
    // If the source does not respond now, it is checked again in each round.
    if !args.compare
        && let Ok(Ok(tables)) = timeout(POLL_INTERVAL, from.tables()).await
    {
        senders::check_addresses(&tables)?;
    }

    let client =
        Client::connect(Options { timeout: RETRY_TIMEOUT, ..args.cluster.options() }).await?;
    let checkpoints = CheckpointStore::open(&client).await?;
    let holder = lease::current_holder(&checkpoints).await?;
    if let Some(holder) = &holder
        && let Some(status) = defer_to_holder(&args, &checkpoints, holder).await?
    {
        return Ok(status.into());
    }
    if args.compare {
        checkpoints.drop_if_complete().await?;
        bail!("no stela openmldb follow is running: start one without --compare");
    }
    let mut signals = Signals::listen()?;

    // A killed process has left its receiver registered. Its address is reused, or else released.
    let previous_address = holder.map(|holder| holder.listen);
    let (listener, listen) = listen(&args, &from, previous_address.as_deref()).await?;
    if let Some(previous_address) =
        previous_address.filter(|previous_address| *previous_address != listen)
    {
        release::release(&from, &previous_address, None).await;
    }
    let lease = Lease::acquire(&checkpoints, listen.clone()).await?;

    let outcome =
        run_session(args, &client, &checkpoints, &from, (listener, &listen), &lease, &mut signals)
            .await;

    // The receiver and the lease are released even after an error, which takes precedence over their own.
    let is_released = release::release(&from, &listen, None).await;
    let outcome = outcome
        .map(|status| if status == 0 && !is_released { super::EXIT_PARTIAL } else { status });
    let is_awaited = *lease.command.borrow() == FollowCommand::Finish;
    let lease_released = lease.release_with_status(*outcome.as_ref().unwrap_or(&1)).await;
    let status = outcome?;
    lease_released?;

    // A process that waits for the status takes a dropped table for success, so it must drop the table itself.
    if status == 0 || !is_awaited {
        checkpoints.drop_if_complete().await?;
    }
    Ok(status.into())
}

/// Passes `--finish` or `--compare` to the holder of the lease, and returns its exit status. Returns `None` if the
/// holder is no longer running. Without either flag, a running holder is an error.
async fn defer_to_holder(
    args: &Args,
    checkpoints: &CheckpointStore,
    holder: &LeaseHolder,
) -> Result<Option<u8>> {
    if !args.finish && !args.compare {
        if lease::is_alive(checkpoints, holder).await? {
            bail!("another stela openmldb follow runs, and listens at {}", holder.listen);
        }
        return Ok(None);
    }

    let command =
        if args.finish { FollowCommand::Finish } else { FollowCommand::Compare(rand::random()) };
    let Some(reply) = lease::send_command(checkpoints, holder, command).await? else {
        return Ok(None);
    };
    stela_terminal::print_stdout(&reply.text);
    if args.finish && reply.status != 0 {
        stela_terminal::eprint_error(
            "the running follow has ended without a complete cutover: see its output",
        );
        checkpoints.drop_if_complete().await?;
    }
    Ok(Some(reply.status))
}

/// Runs the receiver and the polling loop until the loop ends or a signal arrives. Returns the exit status.
async fn run_session(
    args: Args,
    client: &Client,
    checkpoints: &CheckpointStore,
    from: &Nameservers,
    (listener, listen): (TcpListener, &str),
    lease: &Lease,
    signals: &mut Signals,
) -> Result<u8> {
    let (stop, stopped) = oneshot::channel::<()>();
    let store = Arc::new(FollowSink {
        client: client.clone(),
        checkpoints: checkpoints.clone(),
        encoding: args.selection.encoding,
        fetch: Arc::default(),
        targets: RwLock::new(BTreeMap::new()),
        wake: Notify::new(),
        senders: senders::SenderAllowlist::new(args.allow),
    });
    let server = tokio::spawn(receiver::serve(listener, store.clone(), async {
        let _ = stopped.await;
    }));
    stela_terminal::eprint_status(&format!("receives the logs of OpenMLDB at {listen}"));

    // The import applies no TTLs, because they are set only when the migration finishes.
    let import = import::Args {
        source: Source { dir: args.dir, selection: args.selection },
        cluster: args.cluster,
        new_name: None,
        replicas: args.replicas,
        skip_corrupt: false,
        keep_expired: true,
    };
    let mut follow = FollowSession {
        args: &import,
        client,
        checkpoints,
        from,
        listen,
        fetch: args.fetch,
        store: &store,
        seek_timeout: Duration::from_secs(args.seek_timeout),
        reported: HashSet::new(),
        skipped_tables: BTreeSet::new(),
        incomplete_tables: BTreeSet::new(),
        has_found_tables: false,
        status: 0,
    };
    let outcome = tokio::select! {
        outcome = Box::pin(follow_loop(&mut follow, lease, args.finish)) => outcome,
        caught = signals.next() => {
            stela_terminal::eprint_status(&format!("{}: run the same command to resume", caught.name()));
            Ok(caught.status())
        }
    };

    // An interrupted fetch may have left snapshots paused on the leaders.
    let _ = stop.send(());
    let _ = server.await;
    for failure in store.fetch.resume_all().await {
        stela_terminal::eprint_error(&format!(
            "OpenMLDB may make no snapshots of partition {failure}: use recoversnapshot of its ns_client"
        ));
    }
    outcome
}

/// Binds the port to which OpenMLDB sends, reusing the `previous` address if possible. Returns the listener and the
/// address to advertise.
async fn listen(
    args: &Args,
    from: &Nameservers,
    previous: Option<&str>,
) -> Result<(TcpListener, String)> {
    if let (None, Some(previous)) = (&args.listen, previous)
        && let Ok(listener) = TcpListener::bind(previous).await
    {
        return Ok((listener, previous.to_owned()));
    }

    let address = match &args.listen {
        Some(address) => address.clone(),
        None => {
            let ip = from.local_ip().await.context("no nameserver of OpenMLDB answers")?;
            std::net::SocketAddr::new(ip, 0).to_string()
        }
    };
    let listener = TcpListener::bind(&address).await.with_context(|| address.clone())?;
    let bound = listener.local_addr()?;

    let advertised = match &args.advertise {
        Some(advertised) => advertised.clone(),
        None if bound.ip().is_unspecified() => {
            let ip = from.local_ip().await.context("no nameserver of OpenMLDB answers")?;
            std::net::SocketAddr::new(ip, bound.port()).to_string()
        }
        None => format!(
            "{}:{}",
            address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host),
            bound.port()
        ),
    };
    Ok((listener, advertised))
}

/// Imports the base data, and then follows the logs until a finish is requested and everything is stored. Returns the
/// exit status.
async fn follow_loop(follow: &mut FollowSession<'_>, lease: &Lease, finish: bool) -> Result<u8> {
    base::import(follow).await?;
    // This includes the tables that were just imported, which OpenMLDB may have dropped in the meantime.
    follow.incomplete_tables = follow.checkpoints.incomplete_tables().await?;

    let mut last_progress = Instant::now();
    let mut requests = lease.command.clone();
    let mut answered = None;
    loop {
        // Read the request before polling, so that the poll sees everything written before the request.
        let request = *requests.borrow_and_update();
        if request == FollowCommand::GiveWay {
            bail!("another stela openmldb follow has begun");
        }
        let all_stored = follow.poll_round().await?;
        if follow.status != 0 && follow.store.followed_tables().is_empty() {
            return Ok(follow.status); // no table is left to follow
        }

        let finishes = finish || request == FollowCommand::Finish;
        if finishes {
            if all_stored && try_finish(follow).await? {
                return Ok(follow.status);
            }
        } else if let FollowCommand::Compare(number) = request
            && answered != Some(number)
        {
            answered = Some(number);
            lease.reply_to_compare(number, follow.verify_all().await).await?;
        } else {
            follow.verify_new().await;
        }

        if last_progress.elapsed() > PROGRESS_INTERVAL {
            follow.print_progress();
            last_progress = Instant::now();
        }

        let pause = async {
            sleep(MIN_POLL_DELAY).await;
            let _ = timeout(POLL_INTERVAL, follow.store.wake.notified()).await;
        };
        tokio::select! {
            () = pause => {}
            () = sleep(FINISH_POLL_INTERVAL), if finishes => {}
            Ok(()) = requests.changed() => {}
        }
    }
}

/// Completes the migration after a round in which everything was stored. Returns `false` if new entries have arrived.
async fn try_finish(follow: &mut FollowSession<'_>) -> Result<bool> {
    if !follow.has_found_tables && follow.args.source.selection.is_restricted() {
        bail!("OpenMLDB has no table that matches --db and --table: check their spelling");
    }

    let is_finished = follow.finish().await?;
    if !is_finished {
        follow.report_once("entries are still arriving: stop all writers to OpenMLDB".into());
    }
    Ok(is_finished)
}
