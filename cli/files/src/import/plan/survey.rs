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
        let Some((line, bytes)) =
            self.first_invalid.as_ref().filter(|_| text == TextEncoding::Unicode)
        else {
            return Ok(());
        };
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
    let mut bytes = EncodingCheck::default();
    for (number, line) in (1..).zip(head.split(|byte| *byte == b'\n')) {
        bytes.observe(number, &std::iter::once(line).collect());
    }
    bytes.check(name, text)
}

/// Whether `text` labels its row as a total.
fn is_total_label(text: &str) -> bool {
    let text = text.trim().to_lowercase();
    let word = |sum: &&str| {
        text.strip_prefix(*sum).is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
    };
    TOTAL_LABELS.iter().any(word)
}

impl Plan {
    /// Scans all records, or only the buffered head of a stream.
    pub(super) fn survey(&mut self, flags: &Flags) -> Result<()> {
        let (mut source, mut record) = (self.scan_records()?, Record::default());
        let (mut rows, mut bytes) = (0, EncodingCheck::default());
        // The current run of non-rows: its first line, its length, the number of totals in it, and an excerpt.
        let mut trailer: Option<(u64, u64, u64, String)> = None;
        while let Some((line, found)) = source.next(&mut record)? {
            rows += 1;
            if found.is_err() {
                trailer = None;
                continue;
            }
            bytes.observe(line, &record);
            if let Some(kind) = self.trailer_kind(&record, flags.times.as_ref()) {
                let text = || print::quoted(record.texts().join(" ").trim(), 80);
                let (_, count, totals, _) = trailer.get_or_insert_with(|| (line, 0, 0, text()));
                *count += 1;
                *totals += u64::from(kind == TrailerKind::Total);
            } else {
                trailer = None;
                self.mapping.observe(&record);
            }
        }
        bytes.check(&self.name, self.text_encoding)?;
        if let Some((line, _, 1.., _)) = &trailer
            && !self.input.is_file()
            && self.mapping.time_fields().is_empty()
        {
            self.notes.push(format!(
                "the text from line {line} on looks like totals, which are skipped only in a file"
            ));
        }
        if let Some((line, count, totals, text)) = trailer
            && self.input.is_file()
            && !flags.strict
            && count <= MAX_TRAILER_RECORDS
            && count < rows
        {
            self.totals = Some(Totals { first_line: line, records: totals });
            self.notes.push(format!("skipping the totals from line {line} on: {text}"));
        }
        if let Some(ambiguity) = self.mapping.number_ambiguity() {
            bail!("{}: {ambiguity}", self.name);
        }
        let notes =
            self.mapping.resolve_time_formats(flags.times.as_ref(), flags.zone, &self.columns);
        self.notes.extend(notes.map_err(|e| anyhow!("{}: {e}", self.name))?);
        if flags.zone.is_some() && self.input.is_file() {
            let mut source = self.scan_records()?;
            while let Some((_, found)) = source.next(&mut record)? {
                if found.is_ok() {
                    self.mapping.track_repeated_time(&record);
                }
            }
        }
        Ok(())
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
        let has_total_label = || non_empty.iter().any(|text| is_total_label(text));
        let is_total =
            || time.trim().is_empty() && (self.mapping.lacks_key(record) || has_total_label());
        match is_remark {
            true => Some(TrailerKind::Remark),
            false => (is_total_label(&time) || is_total()).then_some(TrailerKind::Total),
        }
    }
}
