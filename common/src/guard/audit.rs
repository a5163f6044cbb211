//! The audit log. Each administrative request gets one line with the user, the client address, the action and the
//! result. Failed logins are logged too, at a limited rate.
//!
//! **Invariant**: passwords, tokens and object store credentials are never logged.

use axum::body::{Body, Bytes};
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt as _, Full};
use parking_lot::Mutex;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, MethodDescriptor, Value};

use stela_client::secure::token::TOKEN_PREFIX;
use stela_proto::nameserver::TableName;

use super::{Caller, Origin};
use crate::clock::Millis;
use crate::code::{Code, Refusal};
use crate::descriptors::POOL;

/// The fields that are redacted from the log.
const SECRET_FIELDS: [&str; 5] = ["password", "token", "new_token_hash", "secret", "settings"];
/// The length at which the logged text of a request is truncated.
const MAX_LOGGED_CHARS: usize = 500;
/// The length at which the user name of a failed login is truncated.
const MAX_LOGGED_USER_CHARS: usize = 64;
/// The length of the prefix of a gRPC message.
const GRPC_PREFIX_BYTES: usize = 5;

/// A larger request is logged without its content.
const MAX_DECODED_BYTES: usize = 64 << 10;

/// The length from which a string is masked as a token. A token has 49 characters, so a slightly truncated one is
/// masked too.
const MIN_TOKEN_CHARS: usize = 32;
/// The number of failed logins per second that are logged individually.
const MAX_LOGGED_FAILURES_PER_SECOND: u32 = 5;

/// The body of a gRPC or JSON request.
pub(super) struct Message {
    content: Bytes,
    /// The gRPC method, or `None` for a JSON body.
    method: Option<MethodDescriptor>,
}

fn method_descriptor(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    POOL.get_service_by_name(service)?.methods().find(|method| method.name() == name)
}

/// Returns the last value of a length-delimited field and the number of its values, without decoding the other fields.
/// Returns `None` if the message is malformed.
fn last_field_value(mut message: Bytes, number: u32) -> Option<(Bytes, usize)> {
    let mut last = Bytes::new();
    let mut count = 0;

    while !message.is_empty() {
        let (tag, kind) = decode_key(&mut message).ok()?;
        if tag == number && kind == WireType::LengthDelimited {
            let len = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            if len > message.len() {
                return None;
            }
            last = message.split_to(len);
            count += 1;
        } else {
            skip_field(kind, tag, &mut message, DecodeContext::default()).ok()?;
        }
    }
    Some((last, count))
}

impl Message {
    /// Extracts the message from a request body. Returns `None` if there is no readable message.
    pub(super) fn from_body(path: &str, body: &Bytes, grpc: bool) -> Option<Self> {
        if !grpc {
            return (!body.is_empty()).then(|| Self { content: body.clone(), method: None });
        }

        // Stela never sends compressed messages.
        if body.len() < GRPC_PREFIX_BYTES || body[0] != 0 {
            return None;
        }
        Some(Self {
            content: body.slice(GRPC_PREFIX_BYTES..),
            method: Some(method_descriptor(path)?),
        })
    }

    /// Returns whether the response is passed on unread, as it is for JSON requests and streaming gRPC methods.
    fn is_streamed(&self) -> bool {
        self.method.as_ref().is_none_or(MethodDescriptor::is_server_streaming)
    }

    /// Returns the database named by a field such as `table.db`. Returns `None` if the message is malformed or
    /// identifies the table by id.
    pub(super) fn database(&self, path: &str) -> Option<String> {
        let mut message = self.content.clone();
        let mut descriptor = self.method.as_ref()?.input();

        // Descend to the message that contains the field.
        let (outer, name) = path.rsplit_once('.').unwrap_or(("", path));
        for part in outer.split('.').filter(|part| !part.is_empty()) {
            let field = descriptor.get_field_by_name(part)?;
            let (last, count) = last_field_value(message, field.number())?;
            // Protobuf merges repeated occurrences of a message, so the database could come from any of them.
            if count > 1 {
                return None;
            }
            message = last;
            descriptor = field.kind().as_message()?.clone();
        }

        // An id can refer to a table of any database, whichever one the message names.
        if descriptor.name() == "TableName" {
            let table = TableName::decode(message.clone()).ok()?;
            if table.name.is_empty() && table.tid != 0 {
                return None;
            }
        }

        // The last occurrence wins, as in protobuf decoding.
        let (db, _) = last_field_value(message, descriptor.get_field_by_name(name)?.number())?;
        String::from_utf8(db.to_vec()).ok()
    }

    fn redacted_text(&self) -> String {
        if self.content.len() > MAX_DECODED_BYTES {
            return format!("{} bytes", self.content.len());
        }

        let unknown = || "a message that cannot be read".to_owned();
        let text = match &self.method {
            None => match serde_json::from_slice(&self.content) {
                Ok(mut decoded) => {
                    redact_json(&mut decoded);
                    decoded.to_string()
                }
                Err(_) => return unknown(),
            },
            Some(method) => match DynamicMessage::decode(method.input(), self.content.clone()) {
                Ok(mut decoded) => {
                    redact(&mut decoded);
                    decoded.to_text_format()
                }
                Err(_) => return unknown(),
            },
        };

        match text.char_indices().nth(MAX_LOGGED_CHARS) {
            Some((end, _)) => format!("{}...", &text[..end]),
            None => text,
        }
    }
}

/// Recursively removes the secret fields and the request id.
fn redact(message: &mut DynamicMessage) {
    let names: Vec<String> = message.fields().map(|(field, _)| field.name().to_owned()).collect();
    for name in names {
        if SECRET_FIELDS.contains(&name.as_str()) {
            message.clear_field_by_name(&name);
        } else if let Some(Value::Message(inner)) = message.get_field_by_name_mut(&name) {
            redact(inner);
        }
    }
    message.clear_field_by_name("request");
}

fn redact_json(value: &mut serde_json::Value) {
    match value {
        serde_json::Value::Object(fields) => {
            fields.retain(|name, _| !SECRET_FIELDS.contains(&name.as_str()));
            for field in fields.values_mut() {
                redact_json(field);
            }
        }
        serde_json::Value::Array(elements) => {
            for element in elements {
                redact_json(element);
            }
        }
        _ => {}
    }
}

/// Returns the identity that a request claims, without any secret.
fn claimed_user(head: &Parts) -> String {
    let text = head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let Some((scheme, value)) = text.and_then(|text| text.split_once(' ')) else {
        return "nobody".into();
    };

    if !scheme.eq_ignore_ascii_case("basic") {
        let supported_scheme = ["Bearer", "Peer"]
            .into_iter()
            .find(|supported_scheme| scheme.eq_ignore_ascii_case(supported_scheme));
        return format!("with a {}", supported_scheme.unwrap_or("scheme that is not supported"));
    }

    let decoded = STANDARD.decode(value.trim()).ok().and_then(|pair| String::from_utf8(pair).ok());
    let name = decoded.as_deref().and_then(|pair| pair.split_once(':')).map(|(name, _)| name);
    mask_tokens(name.unwrap_or_default()).chars().take(MAX_LOGGED_USER_CHARS).collect()
}

/// Masks tokens in a string from a client. Many services accept a token as the user name, so clients send one there by
/// mistake.
fn mask_tokens(text: &str) -> String {
    let is_token_char = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let mask = |word: &str| {
        let (name, end) = word.split_at(word.find(|c| !is_token_char(c)).unwrap_or(word.len()));
        match name.find(TOKEN_PREFIX) {
            Some(start) if name.len() - start >= MIN_TOKEN_CHARS => {
                format!("{}(a token){end}", &name[..start])
            }
            _ => word.to_owned(),
        }
    };

    text.split_inclusive(|c| !is_token_char(c)).map(mask).collect()
}

/// Logs a failed authentication attempt.
pub(super) fn record_failed_login(origin: Option<&Origin>, head: &Parts, refusal: &Refusal) {
    static FAILURES: Mutex<(u64, u32)> = Mutex::new((0, 0));

    // The first failure of a new second reports those that the last counted second has suppressed.
    let second = Millis::now().0 / 1000;
    let mut suppressed = 0;
    let failures = {
        let (counted_second, count) = &mut *FAILURES.lock();
        if *counted_second != second {
            suppressed = count.saturating_sub(MAX_LOGGED_FAILURES_PER_SECOND);
            *counted_second = second;
            *count = 0;
        }
        *count += 1;
        *count
    };
    if suppressed > 0 {
        tracing::info!(target: "audit", failed_logins = suppressed, "more failed logins were not recorded one by one");
    }

    if failures <= MAX_LOGGED_FAILURES_PER_SECOND {
        let user = claimed_user(head);
        let from = remote_address(origin);
        let path = mask_tokens(head.uri.path());
        tracing::info!(target: "audit", user, from, action = "login", request = path, result = refusal.text);
    }
}

fn remote_address(origin: Option<&Origin>) -> String {
    origin
        .and_then(|origin| origin.tcp.remote_addr())
        .map(|address| address.to_string())
        .unwrap_or_default()
}

/// A gRPC reply of which only the status is decoded.
#[derive(Clone, PartialEq, prost::Message)]
struct Outcome {
    #[prost(message, optional, tag = "1")]
    status: Option<stela_proto::common::Status>,
}

/// Logs a request and its result.
pub(super) fn record(
    caller: &Caller,
    origin: Option<&Origin>,
    head: &Parts,
    message: Option<&Message>,
    outcome: Result<(), &Refusal>,
) {
    let from = remote_address(origin);
    let path = head.uri.path();
    let action = match path.strip_prefix("/stela.").and_then(|call| call.split_once('/')) {
        Some((_, grpc_method)) => grpc_method.to_owned(),
        None => format!("{} {path}", head.method),
    };

    let request = message.map(Message::redacted_text).unwrap_or_default();
    let result = outcome.map_or_else(|refusal| refusal.text.clone(), |()| "done".to_owned());
    tracing::info!(target: "audit", user = caller.name(), %from, action, request, result);
}

/// Logs a request with the result taken from its response, and returns the response.
pub(super) async fn record_response(
    caller: &Caller,
    origin: Option<&Origin>,
    head: &Parts,
    message: Option<&Message>,
    response: Response,
) -> Response {
    let (parts, body) = response.into_parts();
    if message.is_none_or(Message::is_streamed) {
        let refusal = Refusal::new(Code::InvalidParameter, parts.status.to_string());
        let outcome = if parts.status.is_success() { Ok(()) } else { Err(&refusal) };
        record(caller, origin, head, message, outcome);
        return Response::from_parts(parts, body);
    }

    // Collecting the body is not expected to fail, because the unary response is already complete in memory.
    let Ok(collected) = body.collect().await else {
        return Response::from_parts(parts, Body::empty());
    };
    let trailers = collected.trailers().cloned();
    let bytes = collected.to_bytes();

    // A call that fails at the gRPC level has no reply, and carries its error in a header.
    let reply = bytes.get(GRPC_PREFIX_BYTES..).and_then(|content| Outcome::decode(content).ok());
    let status = parts.headers.get("grpc-message").and_then(|text| text.to_str().ok());
    let outcome = match (reply, status) {
        (None, Some(text)) => Err(Refusal::new(Code::RpcFailed, text)),
        (reply, _) => crate::wire::outcome(reply.and_then(|reply| reply.status).as_ref()),
    };
    record(caller, origin, head, message, outcome.as_ref().copied());

    let body = Full::new(bytes).with_trailers(async move { trailers.map(Ok) });
    Response::from_parts(parts, Body::new(body))
}

#[cfg(test)]
mod tests {
    use prost::bytes::BufMut as _;
    use stela_proto::common::Table;
    use stela_proto::nameserver as pb;

    use super::*;

    fn framed(parts: &[Vec<u8>]) -> Bytes {
        let mut body = vec![0];
        body.put_u32(parts.iter().map(Vec::len).sum::<usize>() as u32);
        parts.iter().for_each(|part| body.extend(part));
        body.into()
    }

    fn create(db: &str) -> Vec<u8> {
        let table = Table { db: db.into(), name: "t".into(), ..Table::default() };
        pb::CreateTableRequest { table: Some(table), ..Default::default() }.encode_to_vec()
    }

    #[test]
    fn extracted_database_matches_what_the_service_decodes() {
        let of = |parts: &[Vec<u8>], field| {
            let message = Message::from_body(
                "/stela.nameserver.Nameserver/CreateTable",
                &framed(parts),
                true,
            );
            message.and_then(|message| message.database(field))
        };
        assert_eq!(of(&[create("a")], "table.db").as_deref(), Some("a"));
        assert_eq!(of(&[create("")], "table.db").as_deref(), Some(""));
        assert_eq!(of(&[create("a"), create("")], "table.db"), None, "they are merged");
        assert_eq!(of(&[vec![0x0a, 0x7f, 1]], "table.db"), None, "it is cut off");

        let undrop = |tid, name: &str| {
            let table = pb::TableName { db: "a".into(), name: name.into(), tid };
            let request = pb::UndropRequest { table: Some(table), ..pb::UndropRequest::default() };
            let body = framed(&[request.encode_to_vec()]);
            Message::from_body("/stela.nameserver.Nameserver/Undrop", &body, true)
                .unwrap()
                .database("table.db")
        };
        assert_eq!(undrop(0, "t").as_deref(), Some("a"));
        assert_eq!(undrop(7, ""), None, "it may be in any database");
    }

    #[test]
    fn secrets_are_redacted() {
        let request = pb::ChangeUserRequest {
            name: "ann".into(),
            password: Some("canary".into()),
            ..pb::ChangeUserRequest::default()
        };
        let body = framed(&[request.encode_to_vec()]);
        let text = Message::from_body("/stela.nameserver.Nameserver/ChangeUser", &body, true)
            .unwrap()
            .redacted_text();
        assert!(text.contains("ann") && !text.contains("canary"), "{text}");

        let settings = [("AWS_SECRET_ACCESS_KEY".to_owned(), "canary".to_owned())].into();
        let place = stela_proto::tablet::BackupPlace { settings, ..Default::default() };
        let request =
            stela_proto::tablet::BackupRequest { place: Some(place), ..Default::default() };
        let body = framed(&[request.encode_to_vec()]);
        let text =
            Message::from_body("/stela.tablet.Tablet/Backup", &body, true).unwrap().redacted_text();
        assert!(!text.contains("canary"), "{text}");

        let body = br#"{"name":"t","nested":[{"token":"canary"}]}"#.to_vec().into();
        let text = Message::from_body("/tables", &body, false).unwrap().redacted_text();
        assert!(text.contains("\"name\":\"t\"") && !text.contains("canary"), "{text}");
    }

    #[test]
    fn token_sent_as_user_name_is_masked() {
        let token = crate::guard::new_token();
        let claim = |authorization: String| {
            let request = axum::http::Request::builder().header(AUTHORIZATION, authorization);
            claimed_user(&request.body(()).unwrap().into_parts().0)
        };
        let basic = |name: &str| claim(format!("Basic {}", STANDARD.encode(format!("{name}:x"))));
        assert_eq!(
            [basic(&token), basic(&format!("Bearer {token}")), basic("stela_admin")],
            ["(a token)", "Bearer (a token)", "stela_admin"]
        );
        assert!(!claim(format!("{token} x")).contains(&token[..16]));
    }
}
