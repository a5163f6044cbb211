//! Extracts the object store's own message from an error, and decides whether the request can be retried.

use std::error::Error;

use object_store::client::{HttpError, HttpErrorKind};

use super::Settings;

/// The maximum length of an error message.
const MAX_MESSAGE_CHARS: usize = 300;

/// Shorter values of settings, such as `true`, are not redacted.
const MIN_SECRET_BYTES: usize = 6;

/// Error codes that are transient, although their HTTP status is 400 or 409.
const TRANSIENT_CODES: [&str; 4] =
    ["RequestTimeout", "RequestTimeoutException", "IncompleteBody", "OperationAborted"];

/// The cause of a failed request.
pub(super) struct Cause {
    pub(super) text: String,
    /// Whether the store is unreachable or busy, so that a retry may succeed.
    pub(super) is_retryable: bool,
    /// Whether the store itself sent the error, which proves that it exists.
    pub(super) store_responded: bool,
}

/// Iterates over an error and its causes, outermost first.
fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| Error::source(*error))
}

/// Finds the root cause in an `object_store` error, which wraps it in details about the request and its retries.
pub(super) fn classify(error: &(dyn Error + 'static), settings: &Settings) -> Cause {
    let text = error.to_string();
    let http = chain(error).find_map(|error| error.downcast_ref::<HttpError>());
    let is_unreachable = http.is_some_and(|error| {
        use HttpErrorKind::{Connect, Interrupted, Request, Timeout};
        matches!(error.kind(), Connect | Interrupted | Request | Timeout)
    });

    // The error type that holds the response is private to `object_store`, so parse its message.
    let answer = text.split_once("status code: ").map(|(_, answer)| answer);
    let status: Option<u16> = answer.and_then(|answer| answer.get(..3)?.parse().ok());
    let is_busy = matches!(status, Some(408 | 429 | 500 | 502..=506));

    // The store's own message is preferred to the status line.
    let body = answer.or_else(|| text.split_once("error response: ").map(|(_, answer)| answer));
    let message = body.and_then(|body| parse_xml_error(body).or_else(|| parse_json_error(body)));
    let message = message.or_else(|| answer.and_then(|answer| status_line(answer, status)));

    let code = message.as_deref().and_then(|message| message.split_once(':')).map(|(code, _)| code);
    let is_transient = code.is_some_and(|code| TRANSIENT_CODES.contains(&code));
    let is_error_without_status = answer.is_none() && body.is_some();
    let innermost = || chain(error).last().map_or_else(String::new, ToString::to_string);
    Cause {
        text: sanitize(&message.unwrap_or_else(innermost), settings),
        store_responded: body.is_some(),
        is_retryable: is_unreachable || is_transient || is_busy || is_error_without_status,
    }
}

/// Returns the status line of a response, with an explanation if it denies access.
fn status_line(response: &str, status: Option<u16>) -> Option<String> {
    let line = response.split(": ").next()?.trim();
    Some(match status {
        Some(401 | 403) => format!("{line}: these credentials have no permission for it"),
        _ => line.to_owned(),
    })
}

/// Formats an XML error body as `Code: Message`.
fn parse_xml_error(body: &str) -> Option<String> {
    let tag = |name: &str| {
        let (_, rest) = body.split_once(&format!("<{name}>"))?;
        Some(rest.split_once("</")?.0.to_owned())
    };
    Some(format!("{}: {}", tag("Code")?, tag("Message").unwrap_or_default()))
}

fn parse_json_error(body: &str) -> Option<String> {
    let json: serde_json::Value = serde_json::from_str(body.get(body.find('{')?..)?).ok()?;
    let text = |value: &serde_json::Value| value.as_str().map(str::to_owned);
    let error = json.get("error")?;
    text(error.get("message").or_else(|| json.get("error_description")).unwrap_or(error))
}

/// Reduces a message to a single line of bounded length, with credentials redacted.
pub(super) fn sanitize(text: &str, settings: &Settings) -> String {
    let mut text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    for secret in settings.0.values().filter(|value| value.len() >= MIN_SECRET_BYTES) {
        // URLs are not secret, and they help to diagnose the error.
        if !secret.contains("://") {
            text = text.replace(secret, "...");
        }
    }

    match text.char_indices().nth(MAX_MESSAGE_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(text: &str) -> (String, bool) {
        let secrets = [("aws_secret_access_key", "very-secret"), ("aws_endpoint", "http://1:9")];
        let secrets = secrets.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let error = object_store::Error::Generic { store: "S3", source: text.into() };
        let Cause { text, is_retryable: passes, .. } = classify(&error, &Settings(secrets.into()));
        (text, passes)
    }

    #[test]
    fn store_errors_are_extracted_and_classified() {
        let before = "Error performing PUT http://1:9/a/very/long/name in 9ms - Server returned non-2xx status code: ";
        for (answer, wanted, passes) in [
            (
                "403 Forbidden: <?xml?><Error><Code>RequestTimeTooSkewed</Code><Message>for very-secret\n</Message></Error>",
                "RequestTimeTooSkewed: for ... ",
                false,
            ),
            (
                "403 Forbidden: ",
                "403 Forbidden: these credentials have no permission for it",
                false,
            ),
            ("503 Service Unavailable: <html>", "503 Service Unavailable", true),
            (
                "400 Bad Request: <Code>RequestTimeout</Code><Message>idle</Message>",
                "RequestTimeout: idle",
                true,
            ),
            (
                "400 Bad Request: <Code>IncompleteBody</Code><Message>short</Message>",
                "IncompleteBody: short",
                true,
            ),
            (
                "400 Bad Request: <Code>InvalidRequest</Code><Message>no</Message>",
                "InvalidRequest: no",
                false,
            ),
            ("501 Not Implemented: ", "501 Not Implemented", false),
            ("507 Insufficient Storage: ", "507 Insufficient Storage", false),
            (r#"400 Bad Request: {"error":{"message":"no bucket"}}"#, "no bucket", false),
            (
                r#"400 Bad Request: {"error":"x","error_description":"it has ended"}"#,
                "it has ended",
                false,
            ),
        ] {
            assert_eq!(cause(&format!("{before}{answer}")), (wanted.into(), passes));
        }
        assert!(cause(&"x".repeat(5000)).0.len() < 400);
    }
}
