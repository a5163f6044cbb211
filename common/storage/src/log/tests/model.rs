//! A model-based test. After any sequence of calls, the log holds exactly the appended records.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    /// The length and the partition of each body.
    Append(Vec<(usize, u8)>),
    /// Appends raw copies of existing records, followed by a new record.
    Mixed(Vec<prop::sample::Index>),
    Read(prop::sample::Index),
    Walk(prop::sample::Index),
    Purge(prop::sample::Index),
    Reopen {
        clean: bool,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let length = prop_oneof![5 => 0..300usize, 2 => 300..9_000usize, 1 => 20_000..50_000usize];
    let step = prop_oneof![
        8 => prop::collection::vec((length, 0..3u8), 1..4).prop_map(Step::Append),
        2 => prop::collection::vec(any::<prop::sample::Index>(), 0..3).prop_map(Step::Mixed),
        2 => any::<prop::sample::Index>().prop_map(Step::Read),
        2 => any::<prop::sample::Index>().prop_map(Step::Walk),
        2 => any::<prop::sample::Index>().prop_map(Step::Purge),
        1 => any::<bool>().prop_map(|clean| Step::Reopen { clean }),
    ];
    prop::collection::vec(step, 1..60)
}

struct Model {
    dir: LogDir,
    log: Option<Log>,
    /// The position and the bytes of each record.
    records: Vec<(Position, Vec<u8>)>,
    ends: std::collections::BTreeMap<PartitionKey, (Offset, Epoch)>,
    purged: Position,
}

impl Model {
    fn log(&self) -> &Log {
        self.log.as_ref().unwrap()
    }

    fn added(&mut self, appended: Appended) {
        let log = self.log();
        let mut read = Vec::new();
        for at in &appended.positions {
            let stored = log.read(*at).unwrap();
            assert_eq!(stored.position(), *at);
            read.push((*at, stored.raw().to_vec()));
        }
        assert_eq!(log.end(), appended.end);

        for (at, raw) in read {
            let entry = parse(&raw).next().unwrap().unwrap();
            self.ends.insert(entry.partition, (entry.offset, entry.epoch));
            assert!(self.records.last().is_none_or(|(last, _)| *last < at), "positions increase");
            self.records.push((at, raw));
        }
    }

    fn append(&mut self, pieces: &[BatchRecord<'_>]) {
        match self.log().append_mixed(pieces) {
            Ok(appended) => {
                assert_eq!(appended.positions.len(), pieces.len());
                self.added(appended);
            }
            Err(error) => assert!(
                matches!(error, AppendError::TooLarge { bytes, .. } if bytes > 60_000),
                "{error}"
            ),
        }
    }

    fn check_walk(&self, from: Position) {
        let mut walk = self.log().walk(from);
        let start = self.log().start();
        for (at, raw) in self.records.iter().filter(|(at, _)| *at >= from && *at >= start) {
            assert_eq!(walk.position(), *at);
            assert_eq!(walk.next().unwrap().raw, raw);
        }
        assert_eq!(walk.position(), self.log().end());
        assert!(walk.next().is_none());
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Append(records) => {
                let bodies: Vec<Vec<u8>> =
                    records.iter().map(|(len, pid)| vec![*pid; *len]).collect();
                let parts: Vec<[&[u8]; 1]> = bodies.iter().map(|body| [body.as_slice()]).collect();
                let mut offsets = self.ends.clone();
                let new = records.iter().zip(&parts).map(|((_, pid), body)| {
                    let last = offsets.entry(key((*pid).into())).or_default();
                    last.0 = last.0.next();
                    BatchRecord::New(record(Kind::Entry, (*pid).into(), last.0.0, 1, body))
                });
                let pieces: Vec<BatchRecord<'_>> = new.collect();
                self.append(&pieces);
            }
            Step::Mixed(again) => {
                let raw: Vec<Vec<u8>> = again
                    .iter()
                    .filter(|_| !self.records.is_empty())
                    .map(|i| i.get(&self.records).1.clone())
                    .collect();
                let mut pieces: Vec<BatchRecord<'_>> =
                    raw.iter().map(|raw| BatchRecord::Raw(raw)).collect();
                pieces.push(BatchRecord::New(record(Kind::Entry, 7, 1, 2, &[b"new", b"", b"one"])));
                self.append(&pieces);
            }
            Step::Read(index) if !self.records.is_empty() => {
                let (at, raw) = index.get(&self.records);
                match self.log().read(*at) {
                    Ok(stored) => assert_eq!(stored.raw(), raw),
                    Err(error) => {
                        assert!(
                            matches!(error, ReadError::Purged { .. }) && *at < self.purged,
                            "{error}"
                        );
                    }
                }
            }
            Step::Walk(index) if !self.records.is_empty() => {
                self.check_walk(index.get(&self.records).0)
            }
            Step::Purge(index) if !self.records.is_empty() => {
                let upto = index.get(&self.records).0;
                self.log().purge(upto).unwrap();
                self.purged = self.purged.max(upto);
                assert!(self.log().start() <= self.purged.max(Position(SEGMENT)));
            }
            Step::Reopen { clean } => {
                let log = self.log.take().unwrap();
                if clean {
                    log.close().unwrap();
                }
                let synced = log.synced();
                drop(log);

                let (log, recovery) = self.dir.open();
                assert!(recovery.end >= synced && recovery.end <= log.synced());
                self.log = Some(log);
                assert_eq!(
                    (recovery.clean, recovery.torn, recovery.corruption),
                    (clean, None, vec![])
                );

                let ends =
                    recovery.ends.into_iter().map(|(key, end)| (key, (end.offset, end.epoch)));
                assert_eq!(ends.collect::<BTreeMap<_, _>>(), self.ends);
                self.check_walk(Position(0));
            }
            _ => {}
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]
    #[test]
    fn a_log_holds_what_was_appended(steps in steps()) {
        let dir = LogDir::new();
        let log = Some(dir.open().0);
        let mut model = Model { dir, log, records: vec![], ends: Default::default(), purged: Position(0) };
        for step in steps {
            model.step(step);
        }
        model.step(Step::Reopen { clean: false });
        prop_assert_eq!(model.dir.fatal.load(Ordering::SeqCst), 0);
    }
}
