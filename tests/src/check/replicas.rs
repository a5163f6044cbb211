//! Compares replicas row by row. When all replicas are in sync and writes have stopped, they must hold the same rows in
//! the same order.

use std::collections::BTreeMap;

use super::{CheckResult, Outcome};
use crate::history::{Completion, Op, StoredHistory};

type Rows = [(u64, String)];

pub(super) fn check(history: &StoredHistory) -> CheckResult {
    let mut copies: BTreeMap<(&str, &str), BTreeMap<&str, &Rows>> = BTreeMap::new();
    for recorded in &history.done {
        if let (Op::Scan { table, key, limit: 0, at }, Completion::Ok) =
            (&recorded.op, recorded.end)
        {
            let rows = recorded.answer.rows.as_deref().unwrap_or_default();
            // The last read of each replica counts.
            let replica = at.as_deref().unwrap_or("the leader");
            copies.entry((table, key)).or_default().insert(replica, rows);
        }
    }

    // Equality is transitive, so comparing each copy with the first is enough.
    let mut compared = 0;
    let mut differences = Vec::new();
    for ((table, key), copies) in copies.iter().filter(|(_, copies)| copies.len() > 1) {
        let mut copies = copies.iter();
        let Some((first, rows)) = copies.next() else { continue };
        for (replica, copy) in copies {
            compared += rows.len();
            if rows != copy {
                let index = rows.iter().zip(copy.iter()).take_while(|(a, b)| a == b).count();
                differences.push(format!(
                    "{key} of {table}: {first} has {} rows, {replica} {}, they differ at row {index}: {:?}, {:?}",
                    rows.len(),
                    copy.len(),
                    rows.get(index),
                    copy.get(index)
                ));
            }
        }
    }

    let outcome = match (differences.is_empty(), compared) {
        (false, _) => Outcome::Fail,
        (true, 0) => Outcome::Unknown,
        (true, _) => Outcome::Pass,
    };
    let summary = format!(
        "replicas: {compared} rows of {} keys compared, {} replicas differ",
        copies.len(),
        differences.len()
    );
    CheckResult::new(outcome, summary, differences)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Answer, Script};

    fn check_replicas(copies: &[(&str, &[u64])]) -> Outcome {
        let mut script = Script::default();
        for (at, (place, rows)) in copies.iter().enumerate() {
            let place = Some((*place).to_owned());
            let op = Op::Scan { table: "t".into(), key: "k".into(), limit: 0, at: place };
            let rows = Some(rows.iter().map(|ts| (*ts, String::new())).collect());
            let answer = Answer { rows, ..Answer::default() };
            script.add(at as u64, at as u64, op, Completion::Ok, answer);
        }
        check(&script.stored()).outcome
    }

    #[test]
    fn replicas_must_have_same_rows_in_same_order() {
        assert_eq!(check_replicas(&[("a", &[2, 1]), ("b", &[2, 1])]), Outcome::Pass);
        assert_eq!(check_replicas(&[("a", &[2, 1]), ("b", &[2])]), Outcome::Fail);
        assert_eq!(check_replicas(&[("a", &[2, 1]), ("b", &[1, 2])]), Outcome::Fail);
        assert_eq!(
            check_replicas(&[("a", &[2, 1]), ("b", &[2, 1]), ("c", &[2, 1, 1])]),
            Outcome::Fail
        );
        assert_eq!(check_replicas(&[("a", &[2, 1])]), Outcome::Unknown);
        // A repeated read replaces the earlier one.
        assert_eq!(check_replicas(&[("a", &[1]), ("a", &[2, 1]), ("b", &[2, 1])]), Outcome::Pass);
    }
}
