//! What a store refuses, in its own words.

use std::error::Error;

use object_store::client::{HttpError, HttpErrorKind};

use super::Settings;

/// The longest text of an error.
const LONGEST: usize = 300;

/// Error codes that are transient, although their HTTP status is 400 or 409.
const TRANSIENT_CODES: [&str; 4] =
    ["RequestTimeout", "RequestTimeoutException", "IncompleteBody", "OperationAborted"];

/// Why a request has failed.
pub(super) struct Cause {
    pub(super) text: String,
    /// The store is away or busy: the same request may succeed later.
    pub(super) passes: bool,
    /// It is there, and says so itself.
    pub(super) answers: bool,
}

fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| Error::source(*error))
}

/// Finds it in an error of the library, which has requests and attempts around it.
pub(super) fn of(error: &(dyn Error + 'static), settings: &Settings) -> Cause {
    let text = error.to_string();
    let http = chain(error).find_map(|error| error.downcast_ref::<HttpError>());
    let is_away = http.is_some_and(|error| {
        use HttpErrorKind::{Connect, Interrupted, Request, Timeout};
        matches!(error.kind(), Connect | Interrupted | Request | Timeout)
    });
    // The type with the answer has no name outside of the library.
    let answer = text.split_once("status code: ").map(|(_, answer)| answer);
    let status: Option<u16> = answer.and_then(|answer| answer.get(..3)?.parse().ok());
    let is_busy = |status| matches!(status, 408 | 429 | 500 | 502..=506);
    let body = answer.or_else(|| text.split_once("error response: ").map(|(_, answer)| answer));
    let said = body.and_then(|body| of_xml(body).or_else(|| of_json(body)));
    let said = said.or_else(|| {
        let line = answer?.split(": ").next()?.trim();
        Some(match status {
            Some(401 | 403) => format!("{line}: these credentials have no permission for it"),
            _ => line.to_owned(),
        })
    });
    let code = said.as_deref().and_then(|said| said.split_once(':')).map(|(code, _)| code);
    let is_transient = code.is_some_and(|code| TRANSIENT_CODES.contains(&code));
    let innermost = || chain(error).last().map_or_else(String::new, ToString::to_string);
    Cause {
        text: clean(&said.unwrap_or_else(innermost), settings),
        answers: body.is_some(),
        passes: is_away
            || is_transient
            || status.is_some_and(is_busy)
            || (answer.is_none() && body.is_some()),
    }
}

fn of_xml(body: &str) -> Option<String> {
    let tag = |name: &str| {
        let (_, rest) = body.split_once(&format!("<{name}>"))?;
        Some(rest.split_once("</")?.0.to_owned())
    };
    Some(format!("{}: {}", tag("Code")?, tag("Message").unwrap_or_default()))
}

fn of_json(body: &str) -> Option<String> {
    let json: serde_json::Value = serde_json::from_str(body.get(body.find('{')?..)?).ok()?;
    let text = |value: &serde_json::Value| value.as_str().map(str::to_owned);
    let error = json.get("error")?;
    text(error.get("message").or_else(|| json.get("error_description")).unwrap_or(error))
}

/// A text on one line that is not too long, and has no credentials.
pub(super) fn clean(text: &str, settings: &Settings) -> String {
    let mut text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    for secret in settings.0.values().filter(|value| value.len() >= 6) {
        // Addresses are no secrets, and say what is wrong.
        if !secret.contains("://") {
            text = text.replace(secret, "...");
        }
    }
    match text.char_indices().nth(LONGEST) {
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
        let Cause { text, passes, .. } = of(&error, &Settings(secrets.into()));
        (text, passes)
    }

    #[test]
    fn the_store_says_what_is_wrong() {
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
