//! Scans all records of an input before anything is stored, to infer the time formats, check the encoding, and find
//! where the rows end.

use anyhow::{Result, anyhow, bail};
use chardetng::EncodingDetector;

use super::super::input::TextEncoding;
use super::super::record::{Field, FieldKind, Record};
use super::super::time::{self, TimeParser};
use super::{Flags, Format, Plan, Totals};
use stela_terminal::print;

/// The maximum number of trailing records that are treated as totals and remarks.
const MAX_TRAILER_RECORDS: u64 = 10;
/// The lowercase words that label a row of totals.
const TOTAL_LABELS: [&str; 14] = [
    "total",
    "sum",
    "average",
    "mean",
    "grand total",
    "subtotal",
    "min",
    "max",
    "gesamt",
    "summe",
    "mittel",
    "moyenne",
    "somme",
    "count",
];
/// The labels of totals in a file without times. The other labels, such as `max`, are likely to be keys there.
const UNTIMED_TOTAL_LABELS: [&str; 5] = ["total", "grand total", "subtotal", "gesamt", "summe"];
/// The amount of non-ASCII text that is collected to guess the encoding.
const ENCODING_SAMPLE_BYTES: usize = 64 << 10;

/// The kind of a record that follows the rows of a file.
#[derive(PartialEq, Eq)]
enum TrailerKind {
    Total,
    /// A line of prose.
    Remark,
}

/// Consecutive totals and remarks that no row has followed so far.
struct Trailer {
    first_line: u64,
    records: u64,
    /// The number of records that are totals.
    totals: u64,
    /// The start of the first record, for messages.
    excerpt: String,
}

/// The evidence about the encoding of an input.
#[derive(Default)]
struct EncodingCheck {
    /// The number of records that are valid UTF-8 but not ASCII.
    valid_non_ascii: u64,
    /// The number of records that are not valid UTF-8.
    invalid: u64,
    /// The line number and contents of the first invalid field.
    first_invalid: Option<(u64, Vec<u8>)>,
    /// A sample of the non-ASCII records.
    sample: Vec<u8>,
}

impl EncodingCheck {
    fn observe(&mut self, line: u64, record: &Record) {
        if record.bytes().is_ascii() {
            return;
        }

        let is_text = |field: &Field<'_>| matches!(field.kind, FieldKind::Plain | FieldKind::Exact);
        let is_invalid = |field: &Field<'_>| std::str::from_utf8(field.bytes).is_err();
        match record.fields().filter(is_text).find(is_invalid) {
            None => self.valid_non_ascii += 1,
            Some(field) => {
                self.invalid += 1;
                self.first_invalid.get_or_insert_with(|| (line, field.bytes.to_vec()));
            }
        }

        if self.sample.len() < ENCODING_SAMPLE_BYTES {
            self.sample.extend(record.fields().flat_map(|field| [field.bytes, b" "].concat()));
        }
    }

    /// Checks that the text is UTF-8, unless the flags name an encoding.
    fn check(&self, name: &str, text: TextEncoding) -> Result<()> {
        if text != TextEncoding::Unicode {
            return Ok(());
        }
        let Some((line, bytes)) = &self.first_invalid else { return Ok(()) };

        // Other encodings yield some valid UTF-8 by chance, whereas slightly corrupt UTF-8 is mostly valid.
        if self.valid_non_ascii >= 10 * self.invalid {
            return Ok(());
        }

        let mut detector = EncodingDetector::new();
        detector.feed(&self.sample, true);
        let encoding = detector.guess(None, false);
        bail!(
            "{name}: line {line} is not UTF-8: with --encoding {} it reads '{}'; give that flag, another encoding, or binary; with utf-8 such rows are skipped",
            encoding.name().to_lowercase(),
            print::quoted(&encoding.decode(bytes).0, 80)
        )
    }
}

/// Checks that the first lines of a text are UTF-8, unless the flags name an encoding.
pub(super) fn check_lines(name: &str, text: TextEncoding, head: &[u8]) -> Result<()> {
    let mut encoding = EncodingCheck::default();
    for (number, line) in (1..).zip(head.split(|byte| *byte == b'\n')) {
        encoding.observe(number, &std::iter::once(line).collect());
    }
    encoding.check(name, text)
}

/// Whether `text` labels its row as a total.
fn is_total_label(text: &str) -> bool {
    let text = text.trim().to_lowercase();
    let starts_with_label = |label: &&str| {
        text.strip_prefix(*label).is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
    };
    TOTAL_LABELS.iter().any(starts_with_label)
}

impl Plan {
    /// Scans all records, or only the buffered head of a stream.
    pub(super) fn survey(&mut self, flags: &Flags) -> Result<()> {
        self.observe_records(flags)?;
        if let Some(ambiguity) = self.mapping.number_ambiguity() {
            bail!("{}: {ambiguity}", self.name);
        }

        let notes =
            self.mapping.resolve_time_formats(flags.times.as_ref(), flags.zone, &self.columns);
        self.notes.extend(notes.map_err(|e| anyhow!("{}: {e}", self.name))?);

        // Finding repeated local times takes a second scan, because times can be parsed only now.
        if self.mapping.row_time_has_zone() && self.input.is_file() {
            let mut source = self.scan_records()?;
            let mut record = Record::default();
            while let Some((_, validity)) = source.next(&mut record)? {
                if validity.is_ok() {
                    self.mapping.track_repeated_time(&record);
                }
            }
        }
        Ok(())
    }

    /// Passes every row to the mapping, checks the encoding, and finds where the rows end.
    fn observe_records(&mut self, flags: &Flags) -> Result<()> {
        let mut source = self.scan_records()?;
        let mut record = Record::default();
        let mut record_count = 0;
        let mut encoding = EncodingCheck::default();
        let mut trailer = None;

        while let Some((line, validity)) = source.next(&mut record)? {
            record_count += 1;
            if validity.is_err() {
                trailer = None;
                continue;
            }

            encoding.observe(line, &record);
            if let Some(kind) = self.trailer_kind(&record, flags.times.as_ref()) {
                let trailer = trailer.get_or_insert_with(|| Trailer {
                    first_line: line,
                    records: 0,
                    totals: 0,
                    excerpt: print::quoted(record.texts().join(" ").trim(), 80),
                });
                trailer.records += 1;
                trailer.totals += u64::from(kind == TrailerKind::Total);
            } else {
                trailer = None;
                self.mapping.observe(&record);
            }
        }

        encoding.check(&self.name, self.text_encoding)?;
        if let Some(trailer) = trailer {
            self.handle_trailer(trailer, record_count, flags);
        }
        Ok(())
    }

    /// Excludes a short trailer from the import of a file. The end of a stream is not known yet, so it gets at most a
    /// note.
    fn handle_trailer(&mut self, trailer: Trailer, record_count: u64, flags: &Flags) {
        let Trailer { first_line: line, records, totals, excerpt } = trailer;
        if totals > 0 && !self.input.is_file() && self.mapping.time_fields().is_empty() {
            self.notes.push(format!(
                "the text from line {line} on looks like totals, which are skipped only in a file"
            ));
        }

        let is_short = records <= MAX_TRAILER_RECORDS && records < record_count;
        if self.input.is_file() && !flags.strict && is_short {
            self.totals = Some(Totals { first_line: line, records: totals });
            self.notes.push(format!("skipping the totals from line {line} on: {excerpt}"));
        }
    }

    /// Classifies a record as a remark or a total. A total has a total label in its time field, or has no time and
    /// either a total label or no key. Returns `None` for a row.
    fn trailer_kind(&self, record: &Record, times: Option<&TimeParser>) -> Option<TrailerKind> {
        if self.mapping.is_untimed_remark(record) {
            return Some(TrailerKind::Remark);
        }
        if self.mapping.time_fields().is_empty() && matches!(self.format, Format::Csv { .. }) {
            let label = String::from_utf8_lossy(record.get(0)).to_lowercase();
            let is_total = UNTIMED_TOTAL_LABELS.contains(&label.trim().trim_end_matches(':'));
            return is_total.then_some(TrailerKind::Total);
        }

        let time = self.mapping.row_time_text(record)?;
        let texts = record.texts();
        let non_empty: Vec<&String> = texts.iter().filter(|text| !text.is_empty()).collect();

        // A remark is a single field of prose.
        let is_remark = matches!(non_empty[..], [text]
            if text.contains(' ') && self.columns.width() > 1 && !time::could_be_time(text, times));
        if is_remark {
            return Some(TrailerKind::Remark);
        }

        let has_total_label = || non_empty.iter().any(|text| is_total_label(text));
        let is_untimed_total =
            || time.trim().is_empty() && (self.mapping.lacks_key(record) || has_total_label());
        (is_total_label(&time) || is_untimed_total()).then_some(TrailerKind::Total)
    }
}
