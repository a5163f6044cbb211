//! Fuzz targets for the import: whole files, CSV parsing and time parsing.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use stela_client::{Client, Options, TableHandle};
use stela_common::fs;
use stela_test_support::{CallAction, Metadata, Nameserver, Tablet, table_row};
use stela_types::schema::{Column, ColumnType, Index, Table};

use super::csv::{Csv, Delimiter};
use super::input::TextEncoding;
use super::lines::Lines;
use super::mapping::{Decimal, MappingOptions, NumberFormat};
use super::plan::{Flags, Plan};
use super::record::Record;
use super::time::{TimeParser, Unit};

/// The tables into which files are imported: one without a schema, and one with a column of each type.
pub struct Importer {
    dir: PathBuf,
    tables: [Arc<TableHandle>; 2],
    _client: Client,
    _servers: (Nameserver, Tablet),
}

impl Importer {
    /// Starts mock servers that serve the metadata of the tables. Input files are written to `dir`.
    ///
    /// # Panics
    /// Panics if the servers cannot be started.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
        let mut typed = Table { tid: 2.into(), ..Table::new("typed", 1, 1) };
        typed.columns = vec![
            column("key", ColumnType::Varchar),
            column("time", ColumnType::Timestamp),
            column("day", ColumnType::Date),
            column("n", ColumnType::Int),
            column("x", ColumnType::Double),
            column("yes", ColumnType::Bool),
        ];
        typed.indexes = vec![Index { ts: Some("time".into()), ..Index::new("key", &["key"]) }];
        let plain = Table { tid: 1.into(), ..Table::new("plain", 1, 1) };

        let tablet = Tablet::start(|_| CallAction::Ignore);
        let row = |table: &Table| table_row(table.into(), &[&tablet.endpoint], &[&tablet.endpoint]);
        let tables = vec![row(&plain), row(&typed)];
        let nameserver = Nameserver::start(Metadata { tables, ..Metadata::default() });

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let (client, tables) = runtime.expect("a runtime").block_on(async {
            let timeout = Duration::from_secs(10);
            let options = Options { timeout, ..Options::new(vec![nameserver.endpoint.clone()]) };
            let client = Client::connect(options).await.expect("the nameserver runs");
            let plain = client.table("", "plain").await.expect("it knows the table");
            let typed = client.table("", "typed").await.expect("it knows the table");
            (client, [plain, typed])
        });

        let _servers = (nameserver, tablet);
        Self { dir: dir.to_owned(), tables, _client: client, _servers }
    }

    /// Imports a file. The first four bytes of the input select the table and the flags.
    ///
    /// # Panics
    /// Panics if line numbers do not increase.
    pub fn file(&self, input: &[u8]) {
        let Some(([table, shape, text, times], bytes)) = input.split_first_chunk() else { return };
        let path = self.dir.join("rows");
        fs::write(&path, bytes).expect("files can be written");
        let table = &self.tables[usize::from(table % 2)];

        let flags = Self::flags(*shape, *text, *times);
        let Ok(plan) = Plan::new(Some(&path), table.schema(), &flags) else { return };
        let _ = plan.unused_columns();
        let Ok(mut rows) = plan.into_rows() else { return };

        let mut record = Record::default();
        let mut last_line = 0;
        while let Ok(Some((line, validity))) = rows.next(&mut record) {
            assert!(line > last_line, "each line is read once");
            last_line = line;
            if validity.is_ok() {
                let _ = rows.mapping.row(table, &record, 1_700_000_000_000);
            }
        }
    }

    /// Derives the flags of an import from three arbitrary bytes.
    ///
    /// * `shape`: bit 0 selects columns by number, bits 1-2 the decimal separator, bit 3 `--key-from-name`, bit 4
    ///   `--no-header`, bit 5 `--skip`, and bits 6-7 the delimiter.
    /// * `text` selects the encoding, and its top bit `--strict`.
    /// * `times` selects the time unit and format, and its top bit a time zone.
    fn flags(shape: u8, text: u8, times: u8) -> Flags {
        let column = |name: &str| Some(name.to_owned()).filter(|_| shape & 1 != 0);
        let decimal = [None, None, Some(Decimal::Comma), Some(Decimal::Point)];
        let unit =
            [None, Some(Unit::Seconds), Some(Unit::Days), Some(Unit::Date), Some(Unit::Nanos)];
        let format = [None, None, Some("day-first"), Some("month-first"), Some("%d.%m.%y %H:%M")];
        let encoding = encoding_rs::SHIFT_JIS;

        Flags {
            mapping_options: MappingOptions {
                time_now: false,
                key: column("1"),
                key_value: None,
                time: column("2"),
                value: column("3"),
                numbers: NumberFormat {
                    decimal: decimal[usize::from(shape >> 1 & 3)],
                    nulls: vec!["?".into()],
                },
                binary: text == 1,
            },
            key_from_name: shape & 8 != 0,
            columns: Vec::new(),
            no_header: shape & 16 != 0,
            skip: (shape & 32 != 0).then_some(1),
            delimiter: [None, None, Some(Delimiter::BLANKS), Some(Delimiter::byte(b';'))]
                [usize::from(shape >> 6)],
            text_encoding: [
                TextEncoding::Unicode,
                TextEncoding::Binary,
                TextEncoding::Other(encoding),
            ][usize::from(text % 3)],
            times: TimeParser::from_flags(
                unit[usize::from(times % 5)],
                format[usize::from(times / 5 % 5)],
            )
            .expect("the pattern is valid"),
            zone: super::time::zones::parse("Europe/Vienna").ok().filter(|_| times & 128 != 0),
            strict: text & 128 != 0,
        }
    }
}

/// Parses the input as CSV, writes it back with every field quoted, and parses it again.
///
/// # Panics
/// Panics if the round trip changes any field.
pub fn csv(input: &[u8]) {
    let read = |bytes: Vec<u8>| {
        let lines = Lines::new(Box::new(std::io::Cursor::new(bytes)), b'\n');
        let mut source = Csv::new(lines, Delimiter::byte(b','));
        let mut records = Vec::new();
        let mut record = Record::default();
        while let Some((_, validity)) = source.next(&mut record).expect("memory can be read") {
            if validity.is_ok() {
                records.push(record.clone());
            }
        }
        records
    };

    let records = read(input.to_vec());
    let mut quoted_csv = Vec::new();
    for record in &records {
        for (i, field) in record.fields().enumerate() {
            quoted_csv.extend_from_slice(if i == 0 { b"\"" } else { b",\"" });
            for byte in field.bytes {
                quoted_csv.extend_from_slice(if *byte == b'"' {
                    b"\"\""
                } else {
                    std::slice::from_ref(byte)
                });
            }
            quoted_csv.push(b'"');
        }
        quoted_csv.push(b'\n');
    }

    let bytes = |records: &[Record]| -> Vec<Vec<Vec<u8>>> {
        let fields = |record: &Record| record.fields().map(|field| field.bytes.to_vec()).collect();
        records.iter().map(fields).collect()
    };
    assert_eq!(bytes(&read(quoted_csv)), bytes(&records), "fields in quotes are what they were");
}

/// Parses a time with every combination of unit and format.
pub fn time(text: &str) {
    let (first, rest) = text.split_once('\n').unwrap_or((text, "%Y-%m-%d"));
    for unit in [None, Some(Unit::Seconds), Some(Unit::Days), Some(Unit::Date), Some(Unit::Nanos)] {
        for format in [None, Some("day-first"), Some(rest)] {
            if let Ok(Some(parser)) = TimeParser::from_flags(unit, format) {
                let _ = (parser.parse(first), parser.describe());
            }
        }
    }

    let mut column = super::time::TimeColumnStats::default();
    column.observe(first);
    column.observe(rest);
    if let Ok(parser) = column.infer_parser() {
        let _ = (parser.parse(first), column.small_number_warning());
    }
}
