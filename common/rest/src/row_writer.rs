//! Builds a response with rows, in JSON or CSV. It reserves the memory of each row first, and yields between rows.

use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;
use stela_client::metering::{Pacer, Reserved};
use stela_client::{Code, Refusal, ResultRows};
use stela_query::values_bytes;

use super::csv;
use super::format::Format;
use super::json::NamedValues;
use super::reply::{Failure, Result, json_response};

/// The header of a CSV response that has the token of the next page.
const NEXT_PAGE_HEADER: &str = "stela-next-page";
/// The header of a CSV response that has the first warning.
const WARNING_HEADER: &str = "stela-warning";
/// A warning in a header is truncated to this length, because proxies reject large headers.
const MAX_WARNING_HEADER_BYTES: usize = 2048;
/// The limit on a response. A page of the largest rows stays below it, even if every byte must be escaped.
const MAX_RESPONSE_BYTES: usize = 160 << 20;
/// A page has only as many rows as fit into this size with the names of their fields alone.
const MAX_PAGE_NAME_BYTES: usize = 64 << 20;
/// While a row is written, it takes up to this many times its stored size: twice as values, and six times escaped.
const ROW_EXPANSION: usize = 8;
/// The memory of a field while its row is written, besides its name and value.
const FIELD_OVERHEAD_BYTES: usize = 160;
/// The bytes around the name of a field in JSON, including those of a null.
const FIELD_SYNTAX_BYTES: usize = 8;
/// Memory is reserved this far ahead, so that most small rows need neither a reservation nor the clock.
const RESERVATION_STEP_BYTES: usize = 2 << 10;

/// A response under construction.
pub(crate) struct RowWriter {
    format: Format,
    fields: Vec<String>,
    /// The most memory that a row without values takes while it is written.
    row_overhead_bytes: usize,
    body: Vec<u8>,
    rows: usize,
    warnings: Vec<String>,
    reserved: Reserved,
    reserved_bytes: usize,
    pacer: Pacer,
}

impl RowWriter {
    /// Starts a response whose rows have these fields.
    pub(crate) fn new<'a>(format: Format, fields: impl Iterator<Item = &'a str>) -> Self {
        let fields: Vec<String> = fields.map(str::to_owned).collect();
        let row_overhead_bytes =
            fields.iter().map(|name| FIELD_OVERHEAD_BYTES + 3 * name.len()).sum();

        let mut body = Vec::new();
        match format {
            Format::Json => body.extend_from_slice(br#"{"code":0,"msg":"ok","rows":["#),
            Format::Csv => csv::write_header(&mut body, &fields),
        }

        let reserved = Reserved::default();
        Self {
            format,
            fields,
            row_overhead_bytes,
            body,
            rows: 0,
            warnings: Vec::new(),
            reserved,
            reserved_bytes: 0,
            pacer: Pacer::default(),
        }
    }

    /// Returns the number of rows so far.
    pub(crate) fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the most rows that a page may have. Nulls are not stored, so the size of the stored rows does not limit
    /// it.
    pub(crate) fn max_page_rows(&self) -> usize {
        let names: usize = self.fields.iter().map(|name| name.len() + FIELD_SYNTAX_BYTES).sum();
        (MAX_PAGE_NAME_BYTES / names.max(1)).max(1)
    }

    /// Adds the row that `convert` returns, which must serialize as an object. `stored_bytes` is the size of its
    /// values.
    pub(crate) async fn push<R: Serialize>(
        &mut self,
        stored_bytes: usize,
        convert: impl FnOnce() -> std::result::Result<R, Refusal>,
    ) -> Result<()> {
        let needed_bytes = self.body.len() + self.row_overhead_bytes + ROW_EXPANSION * stored_bytes;
        if !(needed_bytes..=needed_bytes + RESERVATION_STEP_BYTES).contains(&self.reserved_bytes) {
            self.pacer.tick().await;
            self.reserved.resize(needed_bytes + RESERVATION_STEP_BYTES).await?;
            self.reserved_bytes = needed_bytes + RESERVATION_STEP_BYTES;
        }

        let row = convert()?;
        match self.format {
            Format::Csv => csv::write_row(&mut self.body, &self.fields, &row),
            Format::Json => {
                if self.rows > 0 {
                    self.body.push(b',');
                }
                serde_json::to_writer(&mut self.body, &row).map_err(|error| {
                    Failure::invalid(format!("cannot serialize the response as JSON: {error}"))
                })?;
            }
        }
        self.rows += 1;

        if self.body.len() > MAX_RESPONSE_BYTES {
            let text = format!(
                "the response is longer than {} MiB: request fewer rows or fields",
                MAX_RESPONSE_BYTES >> 20
            );
            return Err(Refusal::new(Code::TooLarge, text).into());
        }
        Ok(())
    }

    /// Returns the response, with the token of the next page if there is one.
    pub(crate) fn finish(mut self, next: Option<String>) -> Response {
        if self.format == Format::Json {
            self.body.push(b']');
            if let Some(next) = &next {
                self.body.extend(
                    format!(r#","next":{}"#, serde_json::Value::from(next.as_str())).bytes(),
                );
            }
            if !self.warnings.is_empty() {
                let warnings = serde_json::Value::from(self.warnings.as_slice());
                self.body.extend(format!(r#","warnings":{warnings}"#).bytes());
            }
            self.body.extend_from_slice(b"}\n");
        }

        // The budget is charged by length, so release the spare capacity.
        self.body.shrink_to_fit();
        if self.format == Format::Json {
            return json_response(StatusCode::OK, self.body);
        }

        // CSV has no place for the token and the warnings, so they go into headers.
        let headers = [(CONTENT_TYPE, "text/csv; charset=utf-8"), (CACHE_CONTROL, "no-store")];
        let warning = self.warnings.first().map(|text| [(WARNING_HEADER, header_text(text))]);
        (headers, next.map(|token| [(NEXT_PAGE_HEADER, token)]), warning, self.body).into_response()
    }
}

/// Returns a message in a form that a header can hold.
fn header_text(message: &str) -> String {
    let printable = |letter: char| if matches!(letter, ' '..='~') { letter } else { '?' };
    message.chars().map(printable).take(MAX_WARNING_HEADER_BYTES).collect()
}

/// Returns the response with the result of a query or a feature request. `fields` has a name for each of a row's
/// values.
pub(crate) async fn write_result(
    format: Format,
    fields: &[&str],
    mut result: ResultRows,
    numbers_as_text: bool,
    warnings: Vec<String>,
) -> Result {
    let mut writer = RowWriter { warnings, ..RowWriter::new(format, fields.iter().copied()) };
    let has_time_field = result.table.column("time").is_none();
    for (time, values) in result.take() {
        let time = has_time_field.then_some(time);
        let row = NamedValues { fields, values: &values, time, numbers_as_text };
        writer.push(values_bytes(&values), || Ok(row)).await?;
    }
    Ok(writer.finish(None))
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use serde_json::json;

    use super::*;

    async fn text(format: Format, rows: &[serde_json::Value], next: Option<&str>) -> String {
        let mut writer = RowWriter::new(format, ["a", "b"].into_iter());
        for row in rows {
            writer.push(0, || Ok(row)).await.unwrap();
        }
        let body =
            to_bytes(writer.finish(next.map(str::to_owned)).into_body(), 1000).await.unwrap();
        String::from_utf8(body.to_vec()).unwrap()
    }

    #[tokio::test]
    async fn json_has_the_status_the_rows_and_the_token() {
        let rows = [json!({"a": 1, "b": null}), json!({"a": 2, "b": "x"})];

        assert_eq!(
            text(Format::Json, &[], None).await,
            "{\"code\":0,\"msg\":\"ok\",\"rows\":[]}\n"
        );
        assert_eq!(
            text(Format::Json, &rows, Some("7.1")).await.trim_end(),
            r#"{"code":0,"msg":"ok","rows":[{"a":1,"b":null},{"a":2,"b":"x"}],"next":"7.1"}"#
        );
    }

    #[test]
    fn result_values_have_the_form_of_stored_ones() {
        use stela_types::row::Value::{BigInt, Double, Float, Null, Timestamp};
        let row = NamedValues {
            fields: &["a", "b", "c", "d", "e", "time"],
            values: &[Float(21.1), Double(f64::NEG_INFINITY), BigInt(7), Timestamp(8), Null],
            time: Some(9),
            numbers_as_text: true,
        };

        assert_eq!(
            serde_json::to_string(&row).unwrap(),
            r#"{"a":21.1,"b":"-Infinity","c":"7","d":8,"e":null,"time":9}"#
        );
    }

    #[tokio::test]
    async fn in_csv_strings_stay_strings_and_nulls_are_empty() {
        let rows = [
            json!({"a": "=1+2", "b": -1.5}),
            json!({"a": "x,\"y\"\n", "b": null}),
            json!({"a": "", "b": "-Infinity"}),
        ];

        assert_eq!(
            text(Format::Csv, &rows, None).await,
            "a,b\r\n'=1+2,-1.5\r\n\"x,\"\"y\"\"\n\",\r\n\"\",-Infinity\r\n"
        );
    }
}
