//! `stela doctor --watch` and `--wait`: asks again and again, and tells what has changed.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;

use stela_client::Client;

use super::facts::Facts;
use super::findings::{Finding, findings};
use super::{is_wrong, show, told, well};
use crate::admin::Cluster;
use crate::print::escaped;

/// The time between two looks.
const EVERY: Duration = Duration::from_secs(2);

/// A finding is the same as before if it has the same row and is about the same server, whatever its numbers are.
type Known = BTreeMap<(&'static str, String), Finding>;

/// Goes on for ever, or until all is well, for at most `wait` seconds.
///
/// # Errors
/// The answer cannot be printed.
pub(super) async fn run(cluster: &Cluster, wait: Option<u64>) -> Result<ExitCode> {
    let begun = Instant::now();
    let is_over = || wait.is_some_and(|s| begun.elapsed() >= Duration::from_secs(s));
    let Some(client) = connect(cluster, is_over).await? else { return Ok(ExitCode::FAILURE) };
    let (mut before, mut known): (Option<Facts>, Option<Known>) = (None, None);
    loop {
        let facts = Facts::ask(&client, &cluster.nameservers, before.as_ref()).await?;
        let found = findings(&facts);
        let is_well = !is_wrong(&found);
        let now: Known = found.iter().map(|f| ((f.row, f.server.clone()), f.clone())).collect();
        match &known {
            None => show(cluster, &found, &facts)?,
            Some(known) if changes(known, &now).is_empty() => {}
            Some(_) if cluster.output == "json" => show(cluster, &found, &facts)?,
            Some(known) => {
                let time = stela_query::zones::local_now().format("%H:%M:%S");
                changes(known, &now).iter().for_each(|text| crate::say(&format!("{time} {text}")));
                if is_well {
                    crate::say(&format!("{time} {}\n", well(&facts)));
                }
            }
        }
        if wait.is_some() && is_well {
            return Ok(ExitCode::SUCCESS);
        }
        if is_over() {
            return Ok(ExitCode::FAILURE);
        }
        (before, known) = (Some(facts), Some(now));
        tokio::time::sleep(EVERY).await;
    }
}

/// Waits until a nameserver answers. `None`: the time is over.
async fn connect(cluster: &Cluster, is_over: impl Fn() -> bool) -> Result<Option<Client>> {
    let mut last = String::new();
    loop {
        let why = match cluster.connect().await {
            Ok(client) => return Ok(Some(client)),
            Err(e) => format!("{e:#}"),
        };
        if why != last {
            crate::complain(&why);
            last = why;
        }
        if is_over() {
            return Ok(None);
        }
        tokio::time::sleep(EVERY).await;
    }
}

/// What has ended, and what is new.
fn changes(before: &Known, now: &Known) -> Vec<String> {
    let ended = before.iter().filter(|(key, _)| !now.contains_key(*key));
    let ended = ended.map(|(_, finding)| format!("ended: {}\n", escaped(&finding.what)));
    // Other commands, or another level, are news, too.
    let is_same = |a: &Finding, b: &Finding| (a.level, &a.commands) == (b.level, &b.commands);
    let new = now.iter().filter(|(key, f)| !before.get(*key).is_some_and(|b| is_same(b, f)));
    ended.chain(new.map(|(_, finding)| told(finding))).collect()
}

#[cfg(test)]
mod tests {
    use super::super::findings::Level;
    use super::*;

    #[test]
    fn a_number_that_changes_is_no_news() {
        let offline = |server: &str, replicas: u32| {
            let finding = Finding {
                row: "tablet-offline",
                server: server.into(),
                level: Level::Warning,
                what: format!("tablet {server} is offline, with {replicas} replicas"),
                means: "It is.".into(),
                cure: "start it".into(),
                commands: Vec::new(),
            };
            (("tablet-offline", server.to_owned()), finding)
        };
        let known =
            |all: Vec<((&'static str, String), Finding)>| all.into_iter().collect::<Known>();
        let before = known(vec![offline("a:1", 3)]);
        assert_eq!(changes(&before, &known(vec![offline("a:1", 2)])), [""; 0]);
        let said = changes(&before, &known(vec![offline("b:1", 2)]));
        assert_eq!(said[0], "ended: tablet a:1 is offline, with 3 replicas\n");
        assert!(said[1].starts_with("WARNING: tablet b:1 is offline"), "{said:?}");
    }
}
