//! The segment format must stay identical to that of released versions (`docs/internals/compatibility.md`).

use super::*;
use crate::log::LogId;
use crate::log::batch::{self, BATCH_HEADER, Seed};
use crate::log::ends::{End, Ends};
use crate::log::record::{CHECKPOINT, CLEAN, check, encode, stored_crc};
use crate::log::segment::{FoundHeader, Header};
use stela_golden::variants;
use stela_golden::{Variants, assert_golden_round_trip};

const FILE: &str = "log.txt";
const ID: LogId = LogId(*b"0123456789abcdef");

/// A record that owns its body.
#[derive(Clone, PartialEq, Debug)]
struct Sample {
    kind: Kind,
    flags: u8,
    offset: u64,
    epoch: u64,
    lag: u32,
    body: Vec<u8>,
}

fn write(sample: &Sample) -> Vec<u8> {
    let mut raw = Vec::new();
    let record = NewRecord {
        kind: sample.kind,
        partition: PartitionKey::new(70_000, 3),
        offset: Offset(sample.offset),
        epoch: Epoch(sample.epoch),
        commit_lag: sample.lag,
        body: &[&sample.body],
    };
    encode(&mut raw, &record, sample.flags).unwrap();
    raw
}

fn read(raw: &[u8]) -> Result<Sample, String> {
    let record = check(raw).map_err(|fault| format!("{fault:?}"))?;
    assert_eq!(record.partition, PartitionKey::new(70_000, 3));
    Ok(Sample {
        kind: record.kind,
        flags: record.flags,
        offset: record.offset.0,
        epoch: record.epoch.0,
        lag: record.commit_lag,
        body: record.body.to_vec(),
    })
}

/// A new record kind needs a new format level, because an older version cannot read a log that contains it.
fn kinds() -> Variants<Kind> {
    variants!(Kind { 1: Entry EpochStart Truncate Purge Ends Vote Note Installed; 6: Inherited; })
}

fn records(level: u32) -> Vec<(String, Sample)> {
    let end = End { offset: Offset(1 << 33), epoch: Epoch(5), acted: Epoch(6) };
    let mut ends = Ends::default();
    for (kind, offset, epoch) in
        [(Kind::Entry, end.offset, end.epoch), (Kind::EpochStart, Offset(0), end.acted)]
    {
        let entry =
            Sample { kind, flags: 0, offset: offset.0, epoch: epoch.0, lag: 0, body: Vec::new() };
        ends.apply(&check(&write(&entry)).unwrap());
    }
    assert_eq!(Ends::decode(&ends.encode()), ends);
    let sample = |kind, flags, body: &[u8]| Sample {
        kind,
        flags,
        offset: 1 << 33,
        epoch: 5,
        lag: if kind == Kind::Entry { 7 } else { 0 },
        body: body.to_vec(),
    };
    let samples = vec![
        ("", sample(Kind::Entry, 0, b"body")),
        ("", sample(Kind::EpochStart, 0, &[1])),
        ("", sample(Kind::Truncate, 0, b"")),
        ("", sample(Kind::Purge, 0, b"")),
        ("", sample(Kind::Ends, 0, &ends.encode())),
        ("clean", sample(Kind::Ends, CLEAN, &ends.encode())),
        ("checkpoint", sample(Kind::Ends, CHECKPOINT, b"the owner's")),
        ("", sample(Kind::Vote, 0, b"vote")),
        ("", sample(Kind::Note, 0, b"note")),
        ("", sample(Kind::Installed, 0, &7u64.to_le_bytes())),
        ("", sample(Kind::Inherited, 0, b"body")),
    ];
    let of = |sample: &Sample| (kinds().of)(&sample.kind);
    Variants { kind: "Record", all: kinds().all, of }.named_samples(level, samples)
}

#[test]
fn segments_of_a_release() {
    assert_golden_round_trip(FILE, "Record", records, write, read);

    let header = Header { id: ID, number: 9, length: 64 << 10 };
    // The rest of the page holds only a second copy of the header.
    let short = |header: &Header| header.encode()[..64].to_vec();
    let found = |bytes: &[u8]| match Header::decode(bytes) {
        FoundHeader::Valid(header) => Ok(header),
        other => Err(format!("{other:?}")),
    };
    assert_golden_round_trip(FILE, "Segment", |_| vec![("header".into(), header)], short, found);

    let (seed, at, mark) =
        (Seed::new(ID, 9), Position(9 * (64 << 10) + 4096), Position(9 * (64 << 10)));
    let two = |level| {
        let samples = records(level).into_iter().take(2).map(|(_, sample)| sample).collect();
        vec![("two".into(), samples)]
    };
    let seal = |samples: &Vec<Sample>| {
        let (mut batch, mut crc) = (vec![0; BATCH_HEADER], 0);
        for raw in samples.iter().map(write) {
            crc = batch::add_record_crc(crc, stored_crc(&raw));
            batch.extend(raw);
        }
        batch::seal(&mut batch, samples.len() as u32, crc, seed, at, mark);
        batch
    };
    let open = |bytes: &[u8]| {
        let mut records = Vec::new();
        let head = batch::check(bytes, seed, at, |record| records.push(read(record.raw).unwrap()));
        assert_eq!(head.map_err(|bad| format!("{bad:?}"))?.mark, mark);
        Ok::<_, String>(records)
    };
    assert_golden_round_trip(FILE, "Batch", two, seal, open);
}
