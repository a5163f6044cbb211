//! Tests which replica is read when terms decrease or logs diverge.

use std::fs;

use stela_openmldb::entry::Entry;
use stela_openmldb::survey::survey;
use stela_stand_in::binlog;

/// A log as runs of entries. Each run has a term, an entry count, and a value that distinguishes its entries from those
/// of another leader.
type Log<'a> = &'a [(u64, u64, &'static str)];

/// Writes one replica per log. Returns the index of the selected replica and, for each rejected one, whether the choice
/// was ambiguous.
fn choose(logs: &[Log<'_>]) -> (usize, Vec<bool>) {
    choose_with_snapshot(logs, None)
}

/// Like [`choose`], but stores the log of the last replica as a snapshot with the given offset and term.
fn choose_with_snapshot(logs: &[Log<'_>], snapshot: Option<(u64, u64)>) -> (usize, Vec<bool>) {
    let root = tempfile::tempdir().unwrap();
    for (i, batches) in logs.iter().enumerate() {
        let dir = root.path().join(format!("tablet{i}/4_0"));
        fs::create_dir_all(dir.join("binlog")).unwrap();
        fs::write(
            dir.join("table_meta.txt"),
            "tid: 4 pid: 0 name: \"t\" table_partition { pid: 0 }",
        )
        .unwrap();

        let terms_and_values =
            batches.iter().flat_map(|(term, count, value)| (0..*count).map(|_| (*term, *value)));
        let entry = |((term, value), log_index): ((u64, &'static str), u64)| Entry {
            term,
            log_index,
            value: value.into(),
            ..Entry::default()
        };
        let entries: Vec<Entry> = terms_and_values.zip(1..).map(entry).collect();

        // Only the last replica can have the snapshot, which then replaces its binlog.
        let Some((offset, term)) = snapshot.filter(|_| i + 1 == logs.len()) else {
            fs::write(dir.join("binlog/00000000.log"), binlog(&entries)).unwrap();
            continue;
        };
        let manifest =
            format!("offset: {offset} name: \"1.sdb\" count: {} term: {term}", entries.len());
        fs::create_dir_all(dir.join("snapshot")).unwrap();
        fs::write(dir.join("snapshot/1.sdb"), binlog(&entries)).unwrap();
        fs::write(dir.join("snapshot/MANIFEST"), manifest).unwrap();
    }

    let roots: Vec<_> = (0..logs.len()).map(|i| root.path().join(format!("tablet{i}"))).collect();
    let part = survey(&roots).unwrap().tables.remove(0).parts.remove(0);
    let chosen_tablet =
        roots.iter().position(|root| part.replicas[part.best.unwrap()].dir.starts_with(root));
    (chosen_tablet.unwrap(), part.skipped_replicas.iter().map(|other| other.is_ambiguous).collect())
}

#[test]
fn longer_replica_with_same_history_is_read_regardless_of_terms() {
    let stale = [(2, 30, "a"), (7, 30, "b")];
    let restarted = [(2, 30, "a"), (7, 30, "b"), (0, 20_000, "c")];
    assert_eq!(choose(&[&stale, &restarted]), (1, vec![false]));
    assert_eq!(choose(&[&restarted, &stale, &restarted]), (0, vec![false]));
}

#[test]
fn an_election_replaces_the_longer_tail_of_the_old_leader() {
    assert_eq!(
        choose(&[&[(2, 90, "a")], &[(2, 37, "a"), (5, 20, "b"), (0, 3, "c")]]),
        (1, vec![false])
    );
}

#[test]
fn a_divergence_without_an_election_is_ambiguous() {
    assert_eq!(choose(&[&[(7, 40, "a")], &[(7, 35, "a"), (0, 100, "b")]]), (1, vec![true]));
    assert_eq!(choose(&[&[(0, 40, "a")], &[(0, 35, "a"), (0, 5, "b")]]), (0, vec![true]));
}

#[test]
fn a_snapshot_that_omits_its_last_entries_still_shows_an_election() {
    let old_leader = [(2, 70, "a")];
    assert_eq!(
        choose_with_snapshot(&[&old_leader, &[(2, 50, "a"), (4, 8, "b")]], Some((60, 4))),
        (1, vec![false])
    );
    assert_eq!(
        choose_with_snapshot(&[&old_leader, &[(2, 50, "a")]], Some((60, 4))),
        (1, vec![true])
    );
    assert_eq!(
        choose_with_snapshot(&[&old_leader, &[(2, 50, "a")]], Some((60, 2))),
        (0, vec![false])
    );
}
