//! One server, by its figures.

use std::collections::BTreeMap;

use super::{DAY, Facts, Figures, Findings, Level, duration, named, quoted, slow_syncs};

/// The difference of two clocks that is no trouble, in seconds.
const CLOCKS: f64 = 0.5;
/// A disk with less free space than this share is nearly full.
const FREE: f64 = 0.15;
/// The limit of open files that a busy server needs.
const FILES: f64 = 4096.0;
/// Rules about users that are older than this are reported, in seconds.
const RULES: f64 = 60.0;
/// A certificate that ends sooner is found, in seconds.
const CERTIFICATE: f64 = 30.0 * DAY;
/// How long writes wait for a slow follower, by its address.
const SLOW_FOLLOWER: &str = "stela_tablet_slow_follower_seconds{follower=\"";

pub(super) fn servers(facts: &Facts, found: &mut Findings) {
    let versions = versions(facts);
    for (endpoint, figures) in &facts.servers {
        match figures {
            Ok(figures) => {
                let before = found.0.len();
                space(endpoint, figures, found);
                limits(endpoint, figures, found);
                slowness(facts, endpoint, figures, found);
                for finding in &mut found.0[before..] {
                    finding.at(endpoint);
                }
            }
            // It is named with its version.
            Err(why) if versions.len() > 1 && is_first_release(why) => {}
            Err(why) => {
                found
                    .add(
                        "no-figures",
                        Level::Warning,
                        format!("{endpoint} does not tell its figures: {why}"),
                        "Nothing more can be said of this server.",
                        "look at its log; if it does not run, start it",
                    )
                    .at(endpoint);
            }
        }
    }
    differing(&versions, found);
}

/// Disk and memory.
fn space(endpoint: &str, figures: &Figures, found: &mut Findings) {
    let get = |name: &str| figures.get(name).unwrap_or(0.0);
    for (role, means, cure) in [
        (
            "tablet",
            "Puts are refused below --disk_reserve_mb.",
            "add space or a tablet, which takes its share of the replicas, or shorten the ttl of tables",
        ),
        (
            "nameserver",
            "A nameserver with a full disk ends with an error.",
            "free some space, or give it another disk: docs/operating.md",
        ),
    ] {
        let bytes = |what: &str| get(&format!("stela_{role}_disk_{what}"));
        let free = bytes("free_bytes") / bytes("bytes");
        if free < FREE {
            let what =
                format!("the disk of {endpoint} is nearly full: {:.0} % are free", free * 100.0);
            found.add("disk-nearly-full", Level::Warning, what, means, cure);
        }
    }
    for (row, name, what, cure) in [
        (
            "disk-full",
            "stela_tablet_refuses_for_disk",
            "disk space",
            "free some space: it goes on by itself",
        ),
        (
            "memory-full",
            "stela_tablet_refuses_for_memory",
            "memory",
            "raise --max_memory_mb, add a tablet, or shorten the ttl of tables",
        ),
    ] {
        if get(name) > 0.0 {
            let what = format!("{endpoint} refuses puts for lack of {what}");
            found.add(row, Level::Bad, what, "Reads and deletions work.", cure);
        }
    }
    let damaged = get("stela_tablet_replicas{state=\"damaged\"}");
    if damaged > 0.0 {
        found
            .add(
                "copy-damaged",
                Level::Warning,
                format!("{damaged} replicas at {endpoint} are damaged"),
                "They are rebuilt from their leaders, where these are others.",
                "check the disk if it stays so, and restore a table that has no other copy: docs/backup.md",
            )
            .run(format!("stela client --endpoint={} --cmd=gettablestatus", quoted(endpoint)));
    }
}

/// Clock, open files, rules about users, and the certificate.
fn limits(endpoint: &str, figures: &Figures, found: &mut Findings) {
    if figures.ahead.abs() > CLOCKS {
        found.add(
            "clock",
            Level::Warning,
            format!("the clock of {endpoint} is {:+.1} s off", figures.ahead),
            "Compared with this machine. Rows may expire at a wrong time, and times in logs do not fit together.",
            "start chrony or systemd-timesyncd there, or here",
        );
    }
    let files = figures.get("process_max_fds").unwrap_or(FILES);
    if files < FILES {
        found.add(
            "few-files",
            Level::Warning,
            format!("{endpoint} may open only {files} files"),
            "It needs one for each connection, and some for its data.",
            "raise the limit (LimitNOFILE=1048576 in its unit, or ulimit -n), and restart it",
        );
    }
    if let Some(age) = figures.get("stela_rules_age_seconds")
        && age > RULES
    {
        found.add(
            "old-rules",
            Level::Warning,
            format!("{endpoint} has not heard for {} who may do what", duration(age)),
            "Users who were removed since can still log in there.",
            "look why it does not reach the nameservers, or start it with --access_policy_max_age",
        );
    }
    if let Some(left) = figures.get("stela_certificate_left_seconds")
        && left < CERTIFICATE
    {
        let (when, means) = match left > 0.0 {
            true => (format!("ends in {}", duration(left)), "Then nobody can connect to it."),
            false => ("has ended".into(), "Nobody can connect to it with TLS."),
        };
        found.add(
            "certificate",
            if left <= DAY { Level::Bad } else { Level::Warning },
            format!("the certificate of {endpoint} {when}"),
            means,
            "make a new one (stela cert server) in the place of the old: no restart is needed",
        );
    }
}

/// A disk for which writes wait.
fn slowness(facts: &Facts, endpoint: &str, figures: &Figures, found: &mut Findings) {
    let others = facts.servers.values().filter_map(|figures| figures.as_ref().ok());
    let waits = others.filter_map(|f| f.get(&format!("{SLOW_FOLLOWER}{endpoint}\"}}")));
    let waits = waits.fold(0.0, f64::max);
    let slow = slow_syncs(figures, facts.earlier.get(endpoint));
    let cure = "look what else uses this disk, or take a faster one";
    if waits > 0.0 {
        found.add(
            "slow-disk",
            Level::Warning,
            format!("writes wait {:.0} ms for the disk of {endpoint}", waits * 1000.0),
            "It leaves the in-sync sets that have a majority without it, and returns when it is fast again.",
            cure,
        );
    } else if slow > 0.01 {
        found.add(
            "slow-disk",
            Level::Warning,
            format!("{:.0} % of the syncs at {endpoint} took longer than 0.1 s", slow * 100.0),
            "Each write waits for a sync on every replica.",
            cure,
        );
    }
}

/// Whether a server has no figures because its version is the first one.
fn is_first_release(why: &anyhow::Error) -> bool {
    why.to_string().starts_with("404 ")
}

/// The servers with each version.
fn versions(facts: &Facts) -> BTreeMap<String, Vec<String>> {
    let version = |figures: &anyhow::Result<Figures>| match figures {
        Ok(figures) => {
            let version = figures.label("stela_info", "version")?;
            Some(match figures.label("stela_build_info", "commit") {
                None => format!("{version} (an earlier one)"),
                Some("") => version.to_owned(),
                Some(commit) => format!("{version}+{commit}"),
            })
        }
        Err(why) => is_first_release(why).then(|| "the first release".to_owned()),
    };
    let mut versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (endpoint, figures) in &facts.servers {
        if let Some(version) = version(figures) {
            versions.entry(version).or_default().push(endpoint.clone());
        }
    }
    versions
}

fn differing(versions: &BTreeMap<String, Vec<String>>, found: &mut Findings) {
    if versions.len() < 2 {
        return;
    }
    let names = versions.iter().map(|(version, at)| format!("{version} at {}", named(at)));
    let names = names.collect::<Vec<_>>().join("; ");
    found.add(
        "versions",
        Level::Note,
        format!("the servers run different versions: {names}"),
        "That is for the time of an upgrade only.",
        "upgrade the others: docs/upgrade.md",
    );
}
