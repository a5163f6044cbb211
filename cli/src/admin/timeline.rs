//! `stela cluster timeline`: lists what happened to the cluster, and why.

use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use chrono::NaiveDate;
use stela_client::Admin;
use stela_common::clock::wall_ms;
use stela_proto::nameserver::{ShowTimelineReply, ShowTimelineRequest, TimelineEvent};
use stela_query::zones;

use super::catalog::parse_count;
use super::time::{parse_period, parse_timestamp};
use super::{Cluster, block_on, with_prefix};
use crate::print::{Answer, Cell, Table};

const COLUMNS: [&str; 6] = ["time", "level", "kind", "subject", "text", "reason"];
/// The columns that only the JSON output has.
const DETAILS: [&str; 5] = ["id", "first_time", "count", "tables", "servers"];

/// The arguments of the command.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct TimelineArgs {
    /// Show events from this time on: an age such as 12h, a date, or a time such as 2026-03-01T22:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// Show events up to this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<u64>,
    /// Show only these kinds: election, in-sync, server, move, setting, switchover, table, drill
    #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
    kind: Vec<String>,
    /// Show only the events of this table, which may have been dropped
    #[arg(long, value_name = "DB/TABLE")]
    table: Option<String>,
    /// Show only the events of this tablet or nameserver, or of all servers on this host
    #[arg(long, value_name = "HOST[:PORT]")]
    server: Option<String>,
    /// Show at most this many of the newest events (default: 100, or all with --since)
    #[arg(long, value_name = "N", value_parser = parse_count)]
    limit: Option<u32>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Parses an age, a date or a point in time into Unix milliseconds. A date stands for its start in local time.
fn parse_time(text: &str) -> Result<u64> {
    if NaiveDate::parse_from_str(text, "%Y-%m-%d").is_ok() {
        return parse_timestamp(&format!("{text} 00:00"));
    }
    if !text.ends_with(|unit: char| unit.is_ascii_lowercase()) {
        return parse_timestamp(text);
    }

    let seconds = match text.strip_suffix('s') {
        Some(number) => number.parse::<u64>().ok(),
        None => parse_period(text).ok(),
    };
    let seconds = seconds
        .with_context(|| format!("'{text}' is not a valid age: write it as 15s, 30m, 12h or 7d"))?;
    Ok(wall_ms().saturating_sub(seconds.saturating_mul(1_000)))
}

/// Prints the matching events, oldest first. Notes about missing events go to standard error.
pub(super) fn show(args: TimelineArgs) -> Result<ExitCode> {
    if let (Some(since), Some(until)) = (args.since, args.until) {
        ensure!(
            since <= until,
            "--since ({}) must not be after --until ({})",
            format_time(since),
            format_time(until)
        );
    }

    let request = ShowTimelineRequest {
        limit: args.limit.unwrap_or(if args.since.is_some() { u32::MAX } else { 100 }),
        before: None,
        since_ms: args.since,
        until_ms: args.until,
        kinds: args.kind.iter().map(|kind| kind.replace('_', "-")).collect(),
        table: args.table.unwrap_or_default(),
        server: args.server.unwrap_or_default(),
    };

    block_on(async {
        let client = args.cluster.connect().await?;
        let reply = fetch_pages(&client.admin(), request).await?;

        let mut table = Table::new(&COLUMNS).with_details(&DETAILS);
        table.rows.extend(reply.events.into_iter().rev().map(cells));
        let status = args.cluster.print_answer(&Answer::table(table))?;

        if reply.more {
            eprintln!("There are older events. Raise --limit to see them.");
        }
        if !reply.note.is_empty() {
            eprintln!("{}", reply.note);
        }
        Ok(status)
    })
}

/// Fetches pages until the request's limit or the oldest event is reached.
async fn fetch_pages(admin: &Admin, mut request: ShowTimelineRequest) -> Result<ShowTimelineReply> {
    let mut events = Vec::new();
    loop {
        let mut page =
            admin.show_timeline(&request).await.map_err(with_prefix("cannot show the timeline"))?;
        request.before = page.events.last().map(|event| event.id);
        request.limit = request.limit.saturating_sub(u32::try_from(page.events.len())?);
        events.append(&mut page.events);

        if !page.more || request.limit == 0 || request.before.is_none() {
            return Ok(ShowTimelineReply { events, ..page });
        }
    }
}

fn cells(event: TimelineEvent) -> Vec<Cell> {
    let list = |names: Vec<String>| Cell { text: names.join(","), json: names.into() };
    vec![
        Cell { text: format_time(event.time_ms), ..Cell::number(event.time_ms) },
        Cell::text(event.level),
        Cell::text(event.kind),
        Cell::text(event.subject),
        Cell::text(event.text),
        Cell::text(event.reason),
        Cell::number(event.id),
        Cell::number(event.first_time_ms),
        Cell::number(event.count),
        list(event.tables),
        list(event.servers),
    ]
}

/// Formats a time in the local time zone, in a form that `--since` accepts.
fn format_time(time_ms: u64) -> String {
    match i64::try_from(time_ms).ok().and_then(zones::local_time) {
        Some(time) => time.to_rfc3339_opts(chrono::SecondsFormat::Secs, true),
        None => time_ms.to_string(),
    }
}
