//! `stela openmldb follow`: tables from a running OpenMLDB, with every later change.
//!
//! ```text
//! nameserver --tables, leaders, terms--> round --AddReplica--> leaders --entries--> target --> part --> client, marks
//! ```
//!
//! * `round`: looks every few seconds which tables there are and who leads them. `target`: the tables. `part`: stores the
//!   entries of a partition, `delete` what they delete.
//! * `lease`: who follows. `finish`: the end of a move. `release`: OpenMLDB need not send anything more.
//!
//! Invariant: whichever way the command ends, it takes the receiver out at the leaders. Only if it is killed, they keep
//! their logs for it, and it goes on when it is started again.

mod base;
mod delete;
mod finish;
mod lease;
mod part;
mod release;
mod round;
mod target;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use parking_lot::RwLock;
use stela_client::{Client, Options};
use stela_openmldb::push::nameserver::Nameservers;
use stela_openmldb::push::receiver;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};

use self::lease::{Lease, Wish};
pub(super) use self::release::{ReleaseArgs, run as release};
use self::round::Follow;
use self::target::Store;
use super::import::{self, RETRY_TIMEOUT};
use super::marks::Marks;
use super::{Source, Wanted};
use crate::local::signals::Signals;
use crate::of_table::OfCluster;

/// The time between two looks at the nameserver and the leaders.
const LOOK: Duration = Duration::from_secs(2);
/// The shortest time between two of them.
const PAUSE: Duration = Duration::from_millis(300);
/// The time between two lines about each table.
const SHOW: Duration = Duration::from_secs(5);

/// The arguments.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Programs go on writing to OpenMLDB while its tables come over, and then every later row and delete. For this the command \
is added to each partition as a replica. This is an internal interface of OpenMLDB: try it on a test cluster first.

Most tablets have deleted their first binlogs. So let them send snapshots with --fetch, or copy their data directories \
and name the copies. Wait until no entries are behind, and let programs read from Stela. Then stop what writes to OpenMLDB, run the command with \
--finish, and let programs write to Stela.

After an interruption the same command goes on, and stores nothing twice.

Example: stela openmldb follow --fetch /mnt/space --from 10.0.0.1:6527 --nameservers 10.0.0.5:6527")]
pub(crate) struct Args {
    /// Copies of data directories (--db_root_path) of OpenMLDB's tablets, from all machines and disks
    #[arg(value_name = "DIR")]
    dir: Vec<PathBuf>,
    /// Without copies: let the leaders send their snapshots, and keep them in this directory until they are imported
    #[arg(long, value_name = "DIR", conflicts_with = "dir")]
    fetch: Option<PathBuf>,
    /// Nameservers of OpenMLDB
    #[arg(long, value_name = "HOST:PORT,...", required = true, value_delimiter = ',')]
    from: Vec<String>,
    #[command(flatten)]
    wanted: Wanted,
    #[command(flatten)]
    at: OfCluster,
    /// Where the tablets of OpenMLDB reach this command (default: the address that their nameserver sees, and a free port)
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The replicas of each partition (default: as before, or as many as there are tablets)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    /// End when everything is stored. Nothing may write to OpenMLDB any more. If another follow runs, that one ends, too
    #[arg(long)]
    finish: bool,
}

pub(super) fn run(args: Args) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(Box::pin(follow(args)))
}

async fn follow(args: Args) -> Result<ExitCode> {
    let client = Client::connect(Options { timeout: RETRY_TIMEOUT, ..args.at.options() }).await?;
    let marks = Marks::open(&client).await?;
    let other = lease::other(&marks).await?;
    if let Some((other, true)) = &other {
        if !args.finish {
            bail!("another stela openmldb follow runs, and listens at {}", other.listen);
        }
        if let Some(status) = lease::finish(&marks).await? {
            return Ok(status);
        }
    }
    let mut signals = Signals::listen()?;
    let from = Nameservers::new(args.from.clone());
    let before = other.map(|(other, _)| other.listen);
    let (listener, listen) = listen(&args, &from, before.as_deref()).await?;
    if let Some(before) = before.filter(|before| *before != listen) {
        release::release(&from, &before, None).await;
    }
    let lease = Lease::take(&marks, listen.clone()).await?;
    let (stop, stopped) = oneshot::channel::<()>();
    let (targets, wake) = (RwLock::new(BTreeMap::new()), Notify::new());
    let encoding = args.wanted.encoding;
    let store = Arc::new(Store {
        client: client.clone(),
        marks: marks.clone(),
        encoding,
        fetch: Arc::default(),
        targets,
        wake,
    });
    let server = tokio::spawn(receiver::serve(listener, store.clone(), async {
        let _ = stopped.await;
    }));
    crate::tell(&format!("receives the logs of OpenMLDB at {listen}"));
    let import = import::Args {
        source: Source { dir: args.dir, wanted: args.wanted },
        at: args.at,
        new_name: None,
        replicas: args.replicas,
        skip_damaged: false,
        keep_expired: true,
    };
    let mut follow = Follow {
        args: &import,
        client: &client,
        marks: &marks,
        from: &from,
        listen: &listen,
        fetch: args.fetch,
        store: &store,
        told: HashSet::new(),
        left_out: BTreeSet::new(),
        status: 0,
    };
    let ended = tokio::select! {
        ended = Box::pin(go_on(&mut follow, &lease, args.finish)) => ended,
        caught = signals.next() => {
            crate::tell(&format!("{}: the same command goes on", caught.name()));
            Ok(caught.status())
        }
    };
    let _ = stop.send(());
    let _ = server.await;
    for silent in store.fetch.end().await {
        crate::complain(&format!(
            "OpenMLDB may make no snapshots of partition {silent}: use recoversnapshot of its ns_client"
        ));
    }
    let marked = match *lease.wish.borrow() {
        Wish::GiveWay => Ok(()), // the other one goes on from the last marks
        Wish::GoOn | Wish::Finish => store.end().await,
    };
    release::release(&from, &listen, None).await;
    let given_back = lease.end(*ended.as_ref().unwrap_or(&1)).await;
    let status = ended?;
    given_back.and(marked)?;
    marks.end().await?;
    Ok(status.into())
}

/// Opens the port to which OpenMLDB sends, if possible the same as `before`.
async fn listen(
    args: &Args,
    from: &Nameservers,
    before: Option<&str>,
) -> Result<(TcpListener, String)> {
    if let (None, Some(before)) = (&args.listen, before)
        && let Ok(listener) = TcpListener::bind(before).await
    {
        return Ok((listener, before.to_owned()));
    }
    let address = match &args.listen {
        Some(address) => address.clone(),
        None => {
            let ip = from.reached_from().await.context("no nameserver of OpenMLDB answers")?;
            std::net::SocketAddr::new(ip, 0).to_string()
        }
    };
    let listener = TcpListener::bind(&address).await.with_context(|| address.clone())?;
    let port = listener.local_addr()?.port();
    let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
    let address = format!("{host}:{port}");
    Ok((listener, address))
}

/// Imports what there is in directories, and follows until everything is stored and that is wanted.
async fn go_on(follow: &mut Follow<'_>, lease: &Lease, finish: bool) -> Result<u8> {
    base::import(follow).await?;
    let mut shown = Instant::now();
    loop {
        let all_stored = follow.look().await?;
        let wish = *lease.wish.borrow();
        if wish == Wish::GiveWay {
            bail!("another stela openmldb follow has begun");
        }
        if follow.status != 0 && follow.store.all().is_empty() {
            return Ok(follow.status); // there is nothing that could be followed
        }
        if all_stored && (finish || wish == Wish::Finish) {
            if follow.finish().await? {
                return Ok(follow.status);
            }
            crate::tell("entries still come: stop what writes to OpenMLDB");
        }
        if shown.elapsed() > SHOW {
            follow.show();
            shown = Instant::now();
        }
        sleep(PAUSE).await;
        let _ = timeout(LOOK, follow.store.wake.notified()).await;
    }
}
