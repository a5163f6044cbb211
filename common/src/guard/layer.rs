//! The middleware that authorizes and measures every request, and audits administrative ones.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, Method, StatusCode, Version, request};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use tonic::transport::server::TcpConnectInfo;

use super::caller::ANYBODY;
use super::connection::Proven;
use super::methods::{self, Need};
use super::{Caller, Guard, audit, lasting, routes};
use crate::budget::{self, Account, BodyError, Charge};
use crate::code::{Code, Refusal};
use crate::http::{self, Rejected, rejected};
use crate::listen::Activity;
use stela_types::access::Role;

/// If a request has this header, the response has it too, with the name under which the caller was authenticated.
pub const WHO: &str = "stela-who";
/// The value of that response header while the server does not have the access policy yet.
pub const UNKNOWN: &str = "(unknown)";
/// The delay before a running read is authorized again. Most reads finish sooner.
const CHECKED_AGAIN_AFTER: std::time::Duration = std::time::Duration::from_millis(200);
/// The maximum body size of an administrative request.
const LONGEST: usize = 4 << 20;
/// The maximum body size of a health check.
const GREETING: usize = 1024;
/// The memory overhead of a request in progress, in addition to its body.
const REQUEST_OVERHEAD_BYTES: usize = 4 << 10;

/// The connection that a request arrived on.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The addresses of the connection.
    pub tcp: TcpConnectInfo,
    /// The credentials presented during the connection's handshake.
    pub proven: Arc<OnceLock<Proven>>,
    /// The connection's progress and close signal.
    pub activity: Arc<Activity>,
}

impl Origin {
    pub(super) fn is_encrypted(&self) -> bool {
        self.proven.get().is_some_and(|proven| proven.encrypted)
    }
}

/// The properties of a request that determine how it is authorized.
struct Asked {
    need: Option<Need>,
    /// The database, if it is in the path.
    db: Option<String>,
    grpc: bool,
    /// Whether this is a discovery call, which servers and clients send first to identify the server.
    greets: bool,
}

/// The permission that a request requires, with its database resolved.
enum Right {
    Login,
    Server,
    /// A role in any database. The service checks the specific database.
    Somewhere(Role),
    /// A role in the given database, or in all databases if it is `None`.
    In(Role, Option<String>),
    /// The request is not listed, so no user may send it.
    None,
}

impl Asked {
    fn of(head: &request::Parts) -> Self {
        let path = head.uri.path();
        let call = path.strip_prefix('/').and_then(|path| path.split_once('/'));
        if let Some((service, method)) = call.filter(|(service, _)| service.contains('.')) {
            let need = methods::of_grpc(service, method);
            let is_discovery =
                need == Some(Need::Login) && matches!(method, "Identity" | "Cluster");
            return Self { need, db: None, grpc: true, greets: is_discovery };
        }
        let found = routes::requirement(&head.method, path);
        let kind = head.headers.get(CONTENT_TYPE);
        let grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let (need, db) = found.map_or((None, None), |found| (Some(found.need), found.db));
        Self { need, db, grpc, greets: false }
    }

    fn right(&self, message: Option<&audit::Message>) -> Right {
        match self.need {
            Some(Need::Nothing | Need::Login) => Right::Login,
            Some(Need::Peer) => Right::Server,
            Some(Need::Table(role)) => Right::Somewhere(role),
            Some(Need::Cluster(role)) => Right::In(role, None),
            Some(Need::Database(role, "")) => Right::In(role, self.db.clone()),
            Some(Need::Database(role, field)) => {
                Right::In(role, message.and_then(|message| message.database(field)))
            }
            None => Right::None,
        }
    }
}

impl Right {
    /// Waits until the caller loses this permission.
    async fn until_lost(&self, caller: &Caller) {
        let check = |access: &super::Known| match caller.user(access)? {
            Some(_) => self.of_user(caller),
            None => Ok(()),
        };
        caller.until_refused(check).await;
    }

    /// Checks that a user has this permission.
    fn of_user(&self, caller: &Caller) -> Result<(), Refusal> {
        let deny = |text: &str| Err(Refusal::new(Code::NotAllowed, text));
        match self {
            Self::Login => Ok(()),
            Self::Server => deny("only servers of the cluster may do this"),
            Self::Somewhere(role) => caller.may_somewhere(*role),
            Self::In(role, db) => caller.may(*role, db.as_deref()),
            Self::None => deny("users cannot access this path or method"),
        }
    }
}

/// Authorizes a request, runs it if it is allowed, and records its metrics.
pub async fn check(State(guard): State<Arc<Guard>>, request: Request, next: Next) -> Response {
    let (kind, started) = (methods::label(request.uri().path()), Instant::now());
    let response = checked(&guard, kind, request, next).await;
    if let Some(kind) = kind {
        guard.requests.add(kind, started.elapsed());
    }
    if response.extensions().get::<Denied>().is_some() {
        guard.refused.fetch_add(1, Ordering::Relaxed);
    }
    response
}

/// Marks a response as an access denial.
#[derive(Clone, Copy)]
struct Denied;

/// Returns the budget account of a request. Without authentication, each client address counts as a user. Its HTTP and
/// gRPC requests use separate accounts, because the HTTP gateway of a server on the same machine serves the former
/// through the latter.
fn account(
    guard: &Guard,
    info: &Asked,
    caller: Option<&Caller>,
    origin: Option<&Origin>,
) -> Account {
    let connection = origin.map(|origin| origin.activity.clone());
    if let Some(name) = caller.map(Caller::name).filter(|name| *name != ANYBODY) {
        return guard.budget.account(name, connection);
    }
    let address = origin.and_then(|origin| origin.tcp.remote_addr()).map(|from| from.ip());
    guard.budget.account(&format!("({address:?} {})", info.grpc), connection)
}

/// Runs the service for an authorized request.
async fn serve(
    guard: &Guard,
    kind: Option<&str>,
    info: &Asked,
    request: Request,
    next: Next,
) -> Response {
    request.extensions().get::<Origin>().into_iter().for_each(|origin| origin.activity.admit());
    if info.need == Some(Need::Peer) {
        // Replication, Raft and heartbeats have limits of their own, and must never wait for clients.
        return next.run(request).await;
    }
    within_budget(guard, kind.is_some(), info, request, next).await
}

/// Runs the service, and charges the request and the response. The services charge what they buffer in between to the
/// [`Account`] among the extensions, and may hand a [`Charge`] over with those of the response.
async fn within_budget(
    guard: &Guard,
    is_unary: bool,
    info: &Asked,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, mut body) = request.into_parts();
    let account = account(guard, info, head.extensions.get(), head.extensions.get());
    let held = match account.reserve(REQUEST_OVERHEAD_BYTES).await {
        Ok(charge) => Arc::new(Mutex::new(charge)),
        Err(busy) => return answer(info, StatusCode::SERVICE_UNAVAILABLE, busy),
    };
    if info.grpc {
        body = budget::charge_messages(body, account.clone(), is_unary.then(|| held.clone()));
    }
    head.extensions.insert(account.clone());
    let (mut head, body) = next.run(Request::from_parts(head, body)).await.into_parts();
    let body = budget::charge_frames(body, account);
    head.extensions.remove::<Arc<Charge>>();
    Response::from_parts(head, body)
}

/// Serves a health check, which needs no login. It has its own budget account, so that a greedy user cannot make it
/// fail.
async fn greet(guard: &Guard, info: &Asked, request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let connection = head.extensions.get::<Origin>().map(|origin| origin.activity.clone());
    let account = guard.budget.account("(health checks)", connection);
    match received(body, GREETING, &account).await {
        Ok(bytes) => {
            let response = next.run(Request::from_parts(head, Body::from(bytes))).await;
            response.map(|body| budget::charge_frames(body, account))
        }
        Err((status, refusal)) => refused(info, status, refusal),
    }
}

async fn received(body: Body, limit: usize, account: &Account) -> Result<Bytes, Rejected> {
    budget::collect(body, limit, account, 1, |_| 0).await.map_err(|error| match error {
        BodyError::TooLong => {
            let text = format!("the message is longer than {limit} bytes");
            (StatusCode::PAYLOAD_TOO_LARGE, Refusal::new(Code::TooLarge, text))
        }
        BodyError::Failed(refusal) => http::unread_body(refusal),
    })
}

async fn checked(guard: &Arc<Guard>, kind: Option<&str>, request: Request, next: Next) -> Response {
    let (mut head, mut body) = request.into_parts();
    let info = Asked::of(&head);
    let origin = head.extensions.get::<Origin>().cloned();
    if let Some(origin) = &origin {
        // tonic looks for the connection info under this type.
        head.extensions.insert(origin.tcp.clone());
        if head.version < Version::HTTP_2 {
            body = budget::watch_for_abandonment(body, origin.activity.clone());
        }
    }
    if let Some(reason) = guard.browsers.refuse(&head) {
        return refused(&info, StatusCode::FORBIDDEN, Refusal::new(Code::NotAllowed, reason));
    }
    if guard.is_for_another_cluster(&head.headers) {
        let text = "this server belongs to another cluster with the same name; check the addresses";
        return answer(
            &info,
            StatusCode::MISDIRECTED_REQUEST,
            Refusal::new(Code::WrongCluster, text),
        );
    }
    if info.need == Some(Need::Nothing) {
        head.extensions.insert(guard.nobody(origin.as_ref()));
        return greet(guard, &info, Request::from_parts(head, body), next).await;
    }
    let access = guard.access();
    let is_open = access.as_ref().is_some_and(|access| !access.on && !access.tls);
    let is_audited = info.need.is_some_and(Need::is_administrative);
    let wants_caller_name = head.headers.contains_key(WHO);
    // Streams must end when their permission is revoked. Sessions are exempt, because they authorize each call.
    let is_streaming = kind.is_none() && !matches!(info.need, Some(Need::Table(_)));
    // The HTTP gateway reads rows with the server's own identity, and a query can run indefinitely, so the caller is
    // re-checked meanwhile.
    let reads_rows = kind == Some("http") && [Method::GET, Method::HEAD].contains(&head.method);
    if is_open && !is_audited && !wants_caller_name && !is_streaming {
        // A session still needs a caller, because it authorizes each call.
        let caller = guard.nobody(origin.as_ref());
        head.extensions.insert(caller.clone());
        let served = serve(guard, kind, &info, Request::from_parts(head, body), next);
        return while_allowed(served, reads_rows.then_some(&caller), &info).await;
    }
    let authorization = head.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let found = guard.caller(origin.as_ref(), authorization).await;
    let is_server = found.as_ref().is_ok_and(Caller::is_peer);
    if info.need == Some(Need::Peer) && !is_open && !is_server && guard.takes_unproven().await {
        head.extensions.insert(guard.nobody(origin.as_ref()));
        return serve(guard, kind, &info, Request::from_parts(head, body), next).await;
    }
    let caller = match found {
        Ok(caller) => caller,
        Err(_) if is_open => guard.nobody(origin.as_ref()),
        Err(busy) if busy.code == Code::Busy => {
            return refused(&info, StatusCode::SERVICE_UNAVAILABLE, busy);
        }
        Err(refusal) => {
            audit::failed_login(origin.as_ref(), &head, &refusal);
            return refused(&info, StatusCode::UNAUTHORIZED, refusal);
        }
    };
    // The policy may have changed during authentication.
    let Some(access) = guard.access() else {
        if caller.is_peer() || info.greets {
            head.extensions.insert(caller);
            let request = Request::from_parts(head, body);
            let mut response = serve(guard, kind, &info, request, next).await;
            response.headers_mut().insert(WHO, HeaderValue::from_static(UNKNOWN));
            return response;
        }
        let text = "this server has not received the access policy yet; try again";
        return refused(
            &info,
            StatusCode::SERVICE_UNAVAILABLE,
            Refusal::new(Code::NotServing, text),
        );
    };
    let is_user = match caller.user(&access) {
        Ok(user) => user.is_some(),
        Err(old) if old.code == Code::NotServing => {
            return refused(&info, StatusCode::SERVICE_UNAVAILABLE, old);
        }
        Err(refusal) => return refused(&info, StatusCode::UNAUTHORIZED, refusal),
    };
    if is_user
        && !info.grpc
        && matches!(info.need, Some(Need::Database(..)))
        && let Some(reason) = guard.rules.out_of_touch()
    {
        let refusal = Refusal::new(Code::NotServing, reason);
        return refused(&info, StatusCode::SERVICE_UNAVAILABLE, refusal);
    }
    // Read the body if it is needed to determine the database or for the audit log.
    let mut message = None;
    let by_message = matches!(info.need, Some(Need::Database(_, field)) if !field.is_empty());
    if is_audited || (info.grpc && by_message && is_user) {
        // The routes of OpenMLDB's tools have a lower limit than gRPC and the REST API.
        let limit = if info.grpc || kind == Some("http") { LONGEST } else { http::LONGEST };
        let account = account(guard, &info, Some(&caller), origin.as_ref());
        let bytes = match received(body, limit, &account).await {
            Ok(bytes) => bytes,
            Err((status, refusal)) => return refused(&info, status, refusal),
        };
        message = audit::Message::of(head.uri.path(), &bytes, info.grpc);
        body = Body::from(bytes);
    }
    let permission = info.right(message.as_ref());
    if is_user && let Err(refusal) = permission.of_user(&caller) {
        if is_audited {
            audit::record(&caller, origin.as_ref(), &head, message.as_ref(), Err(&refusal));
        }
        return refused(&info, StatusCode::FORBIDDEN, refusal);
    }
    let name = wants_caller_name.then(|| HeaderValue::from_str(caller.name()).ok()).flatten();
    head.extensions.insert(caller.clone());
    let record = is_audited.then(|| head.clone());
    let served = serve(guard, kind, &info, Request::from_parts(head, body), next);
    let mut response = while_allowed(served, reads_rows.then_some(&caller), &info).await;
    if let Some(head) = record {
        response =
            audit::answered(&caller, origin.as_ref(), &head, message.as_ref(), response).await;
    }
    if let Some(name) = name {
        response.headers_mut().insert(WHO, name);
    }
    if !is_streaming {
        return response;
    }
    lasting::until(response, async move { permission.until_lost(&caller).await })
}

/// Waits for a response. If `caller` is given, the request is aborted when the caller loses permission.
async fn while_allowed(
    served: impl Future<Output = Response>,
    caller: Option<&Caller>,
    info: &Asked,
) -> Response {
    let Some(caller) = caller else { return served.await };
    let lost = async {
        tokio::time::sleep(CHECKED_AGAIN_AFTER).await;
        info.right(None).until_lost(caller).await;
    };
    tokio::select! {
        biased;
        response = served => response,
        () = lost => {
            let text = "read permission was revoked while the request was in progress";
            refused(info, StatusCode::FORBIDDEN, Refusal::new(Code::NotAllowed, text))
        }
    }
}

fn refused(info: &Asked, status: StatusCode, refusal: Refusal) -> Response {
    let mut response = answer(info, status, refusal);
    response.extensions_mut().insert(Denied);
    response
}

fn answer(info: &Asked, status: StatusCode, refusal: Refusal) -> Response {
    if info.grpc {
        let status = match status {
            StatusCode::UNAUTHORIZED => tonic::Status::unauthenticated(refusal.text),
            StatusCode::FORBIDDEN => tonic::Status::permission_denied(refusal.text),
            StatusCode::PAYLOAD_TOO_LARGE => tonic::Status::out_of_range(refusal.text),
            StatusCode::MISDIRECTED_REQUEST => tonic::Status::failed_precondition(refusal.text),
            _ => tonic::Status::unavailable(refusal.text),
        };
        return status.into_http::<Body>();
    }
    let mut response = rejected((status, refusal));
    if status == StatusCode::UNAUTHORIZED {
        // This header makes a browser prompt for a user name and password.
        let challenge = HeaderValue::from_static("Basic realm=\"stela\", charset=\"UTF-8\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    response
}
