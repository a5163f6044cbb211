//! Reads all records of an input before anything is stored, to learn how times are written, whether the text is UTF-8,
//! and where the rows end.

use anyhow::{Result, anyhow, bail};
use chardetng::EncodingDetector;

use super::super::input::Text;
use super::super::record::{Field, Kind, Record};
use super::super::time::{self, Reading};
use super::{Flags, Plan, Totals};
use stela_terminal::print;

/// The most records below the rows that count as totals and remarks.
const MOST: u64 = 10;
/// The beginnings of a text that show a total, in small letters.
const SUMS: [&str; 14] = [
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
/// The bytes that are enough to recognize an encoding.
const ENOUGH: usize = 64 << 10;

/// What stands below the rows of a file.
#[derive(PartialEq, Eq)]
enum Below {
    Total,
    /// A sentence.
    Remark,
}

/// What a text shows of its encoding.
#[derive(Default)]
struct Bytes {
    /// Records with other characters than those of ASCII, in UTF-8.
    wide: u64,
    /// Records that are not UTF-8, and the first of them.
    wrong: u64,
    first: Option<(u64, Vec<u8>)>,
    /// What is not ASCII.
    seen: Vec<u8>,
}

impl Bytes {
    fn look(&mut self, line: u64, record: &Record) {
        if record.bytes().is_ascii() {
            return;
        }
        let is_text = |field: &Field<'_>| matches!(field.kind, Kind::Plain | Kind::Exact);
        let is_wrong = |field: &Field<'_>| std::str::from_utf8(field.bytes).is_err();
        match record.fields().filter(is_text).find(is_wrong) {
            None => self.wide += 1,
            Some(field) => {
                self.wrong += 1;
                self.first.get_or_insert_with(|| (line, field.bytes.to_vec()));
            }
        }
        if self.seen.len() < ENOUGH {
            self.seen.extend(record.fields().flat_map(|field| [field.bytes, b" "].concat()));
        }
    }

    /// Checks that the text is UTF-8, unless the flags name an encoding.
    fn check(&self, name: &str, text: Text) -> Result<()> {
        let Some((line, bytes)) = self.first.as_ref().filter(|_| text == Text::Unicode) else {
            return Ok(());
        };
        // Some bytes of another encoding are valid by chance. In a text of UTF-8 that is damaged, most are.
        if self.wide >= 10 * self.wrong {
            return Ok(());
        }
        let mut detector = EncodingDetector::new();
        detector.feed(&self.seen, true);
        let encoding = detector.guess(None, false);
        bail!(
            "{name}: line {line} is not UTF-8: with --encoding {} it has '{}'; give that, or another encoding, or binary; with utf-8 such rows are left out",
            encoding.name().to_lowercase(),
            print::quoted(&encoding.decode(bytes).0, 80)
        )
    }
}

/// Checks that the first lines of a text are UTF-8, unless the flags name an encoding.
pub(super) fn check_lines(name: &str, text: Text, head: &[u8]) -> Result<()> {
    let mut bytes = Bytes::default();
    for (number, line) in (1..).zip(head.split(|byte| *byte == b'\n')) {
        bytes.look(number, &std::iter::once(line).collect());
    }
    bytes.check(name, text)
}

/// Whether a text says that the rest of its row is a total.
fn is_sum(text: &str) -> bool {
    let text = text.trim().to_lowercase();
    let word = |sum: &&str| {
        text.strip_prefix(*sum).is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
    };
    SUMS.iter().any(word)
}

impl Plan {
    /// Reads all records, of a stream only the first ones.
    pub(super) fn survey(&mut self, flags: &Flags) -> Result<()> {
        let (mut source, mut record) = (self.look()?, Record::default());
        let (mut rows, mut bytes) = (0, Bytes::default());
        // The first of the records at the end that are no rows, their number, and that of totals among them.
        let mut rest: Option<(u64, u64, u64, String)> = None;
        while let Some((line, found)) = source.next(&mut record)? {
            rows += 1;
            if found.is_err() {
                rest = None;
                continue;
            }
            bytes.look(line, &record);
            if let Some(what) = self.below(&record, flags.times.as_ref()) {
                let text = || print::quoted(record.texts().join(" ").trim(), 80);
                let (_, count, totals, _) = rest.get_or_insert_with(|| (line, 0, 0, text()));
                *count += 1;
                *totals += u64::from(what == Below::Total);
            } else {
                rest = None;
                self.mapping.look(&record);
            }
        }
        bytes.check(&self.name, self.text)?;
        if let Some((line, count, totals, text)) = rest
            && self.input.is_file()
            && !flags.strict
            && count <= MOST
            && count < rows
        {
            self.totals = Some(Totals { first_line: line, records: totals });
            self.notes.push(format!("from line {line} on there are totals and no rows: {text}"));
        }
        if let Some(doubt) = self.mapping.doubt() {
            bail!("{}: {doubt}", self.name);
        }
        let notes = self.mapping.settle(flags.times.as_ref(), flags.zone, &self.columns);
        self.notes.extend(notes.map_err(|e| anyhow!("{}: {e}", self.name))?);
        if flags.zone.is_some() && self.input.is_file() {
            let mut source = self.look()?;
            while let Some((_, found)) = source.next(&mut record)? {
                if found.is_ok() {
                    self.mapping.count_twice(&record);
                }
            }
        }
        Ok(())
    }

    /// What a record is if it has no time of its own, and says that it is a total or has no key. `None`: it is a row.
    fn below(&self, record: &Record, times: Option<&Reading>) -> Option<Below> {
        let time = self.mapping.time(record)?;
        let texts = record.texts();
        let there: Vec<&String> = texts.iter().filter(|text| !text.is_empty()).collect();
        // A remark is a sentence, and nothing beside it.
        let is_remark = matches!(there[..], [text]
            if text.contains(' ') && self.columns.width() > 1 && !time::may_be(text, times));
        let says_so = || there.iter().any(|text| is_sum(text));
        let is_total = || time.trim().is_empty() && (self.mapping.lacks_key(record) || says_so());
        match is_remark {
            true => Some(Below::Remark),
            false => (is_sum(&time) || is_total()).then_some(Below::Total),
        }
    }
}
