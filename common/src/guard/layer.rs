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

use super::caller::{ANONYMOUS, login_required};
use super::connection::ConnectionAuth;
use super::influx::{InfluxApi, LOGIN_HINT};
use super::methods::{self, RequiredAccess};
use super::{Caller, Guard, audit, revocable, routes};
use crate::activity::Activity;
use crate::budget::{self, Account, BodyError, Charge, RequestMemory};
use crate::bulk_threads;
use crate::code::{Code, Refusal};
use crate::json_body::{self, Rejected, rejected};
use stela_types::access::Role;

/// If a request has this header, the response has it too, with the name under which the caller was authenticated.
pub const CALLER_HEADER: &str = "stela-who";
/// The value of that response header while the server does not have the access policy yet.
pub const UNKNOWN_CALLER: &str = "(unknown)";
/// The delay before a running read is authorized again. Most reads finish sooner.
const REAUTHORIZE_DELAY: std::time::Duration = std::time::Duration::from_millis(200);
/// The maximum body size of an administrative request.
const MAX_ADMIN_BODY_BYTES: usize = 4 << 20;
/// The maximum body size of a health check.
const MAX_HEALTH_CHECK_BYTES: usize = 1024;
/// The memory overhead of a request in progress, in addition to its body.
const REQUEST_OVERHEAD_BYTES: usize = 4 << 10;
/// The parameters of a URL, such as a list in a filter, take up to this many times their length once they are parsed.
const PARAMETER_SIZE_FACTOR: usize = 32;

/// The connection that a request arrived on.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The addresses of the connection.
    pub tcp: TcpConnectInfo,
    /// The credentials presented during the connection's handshake.
    pub auth: Arc<OnceLock<ConnectionAuth>>,
    /// The connection's progress and close signal.
    pub activity: Arc<Activity>,
}

impl Origin {
    pub(super) fn is_encrypted(&self) -> bool {
        self.auth.get().is_some_and(|proven| proven.encrypted)
    }
}

/// The properties of a request that determine how it is authorized.
struct RequestInfo {
    need: Option<RequiredAccess>,
    /// The database, if it is in the path.
    db: Option<String>,
    grpc: bool,
    /// Whether this is a discovery call, which servers and clients send first to identify the server.
    is_discovery: bool,
    /// The API of InfluxDB to which the request belongs.
    influx: Option<InfluxApi>,
}

/// The permission that a request requires, with its database resolved.
enum Permission {
    Login,
    Server,
    /// A role in any database. The service checks the specific database.
    AnyDatabase(Role),
    /// A role in the given database, or in all databases if it is `None`.
    Database(Role, Option<String>),
    /// The request is not listed, so no user may send it.
    Unlisted,
}

impl RequestInfo {
    fn from_head(head: &request::Parts) -> Self {
        let path = head.uri.path();
        let call = path.strip_prefix('/').and_then(|path| path.split_once('/'));
        if let Some((service, method)) = call.filter(|(service, _)| service.contains('.')) {
            let need = methods::grpc_requirement(service, method);
            let is_discovery =
                need == Some(RequiredAccess::Login) && matches!(method, "Identity" | "Cluster");
            return Self { need, db: None, grpc: true, is_discovery, influx: None };
        }
        let found = routes::requirement(&head.method, path);
        let kind = head.headers.get(CONTENT_TYPE);
        let grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let (need, db) = found.map_or((None, None), |found| (Some(found.need), found.db));
        let influx = InfluxApi::of(path);
        let db = influx.map(|api| api.database(&head.uri)).or(db);
        Self { need, db, grpc, is_discovery: false, influx }
    }

    fn permission(&self, message: Option<&audit::Message>) -> Permission {
        match self.need {
            Some(RequiredAccess::Nothing | RequiredAccess::Login) => Permission::Login,
            Some(RequiredAccess::Peer | RequiredAccess::OtherCluster) => Permission::Server,
            Some(RequiredAccess::Table(role)) => Permission::AnyDatabase(role),
            Some(RequiredAccess::Cluster(role)) => Permission::Database(role, None),
            Some(RequiredAccess::Database(role, "")) => Permission::Database(role, self.db.clone()),
            Some(RequiredAccess::Database(role, field)) => {
                Permission::Database(role, message.and_then(|message| message.database(field)))
            }
            None => Permission::Unlisted,
        }
    }
}

impl Permission {
    /// Waits until the caller loses this permission.
    async fn until_lost(&self, caller: &Caller) {
        let check = |access: &super::AccessPolicy| match caller.user(access)? {
            Some(_) => self.check_user(caller),
            None => Ok(()),
        };
        caller.until_denied(check).await;
    }

    /// Checks that a user has this permission.
    fn check_user(&self, caller: &Caller) -> Result<(), Refusal> {
        let deny = |text: &str| Err(Refusal::new(Code::NotAllowed, text));
        match self {
            Self::Login => Ok(()),
            Self::Server => deny("only servers of the cluster may do this"),
            Self::AnyDatabase(role) => caller.require_role_in_any_database(*role),
            Self::Database(role, db) => caller.require_role(*role, db.as_deref()),
            Self::Unlisted => deny("users cannot access this path or method"),
        }
    }
}

/// Authorizes a request, runs it if it is allowed, and records its metrics.
pub async fn check(State(guard): State<Arc<Guard>>, request: Request, next: Next) -> Response {
    let (kind, started) = (methods::label(request.uri().path()), Instant::now());
    let response = authorize_and_serve(&guard, kind, request, next).await;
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
    info: &RequestInfo,
    caller: Option<&Caller>,
    origin: Option<&Origin>,
) -> Account {
    let connection = origin.map(|origin| origin.activity.clone());
    let account = match caller.map(Caller::name).filter(|name| *name != ANONYMOUS) {
        Some(name) => guard.budget.account(name, connection),
        None => {
            let address = origin.and_then(|origin| origin.tcp.remote_addr()).map(|from| from.ip());
            guard.budget.account(&format!("({address:?} {})", info.grpc), connection)
        }
    };
    if info.grpc { account } else { account.for_http() }
}

/// Runs the service for an authorized request.
async fn serve(
    guard: &Guard,
    kind: Option<&str>,
    info: &RequestInfo,
    request: Request,
    next: Next,
) -> Response {
    request.extensions().get::<Origin>().into_iter().for_each(|origin| origin.activity.admit());
    if matches!(info.need, Some(RequiredAccess::Peer | RequiredAccess::OtherCluster)) {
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
    info: &RequestInfo,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, mut body) = request.into_parts();
    let caller = head.extensions.get::<Caller>();
    let mut account = account(guard, info, caller, head.extensions.get());
    if info.grpc
        && head.headers.contains_key(stela_proto::LARGE_READS_HEADER)
        && caller.is_some_and(Caller::may_be_gateway)
    {
        account = account.with_share_for_large_reads().for_large_reads();
    }

    let overhead =
        REQUEST_OVERHEAD_BYTES + PARAMETER_SIZE_FACTOR * head.uri.query().map_or(0, str::len);
    let held = match account.reserve(overhead).await {
        Ok(charge) => Arc::new(Mutex::new(RequestMemory::from(charge))),
        Err(busy) => return error_response(info, StatusCode::SERVICE_UNAVAILABLE, busy),
    };
    if let Some(origin) = head.extensions.get::<Origin>() {
        body = crate::activity::track_read_lag(body, &origin.activity);
    }
    if info.grpc {
        body = budget::charge_messages(
            body,
            head.uri.path(),
            &account,
            is_unary.then(|| held.clone()),
        );
    }
    head.extensions.insert(account.clone());

    let served = async move {
        let (mut head, body) = next.run(Request::from_parts(head, body)).await.into_parts();
        let body = budget::charge_frames(body, account);
        head.extensions.remove::<Arc<Charge>>();
        Response::from_parts(head, body)
    };
    bulk_threads::movable(served).await
}

/// Serves a health check, which needs no login. It has its own budget account, so that a greedy user cannot make it
/// fail.
async fn serve_health_check(
    guard: &Guard,
    info: &RequestInfo,
    request: Request,
    next: Next,
) -> Response {
    let (head, body) = request.into_parts();
    let connection = head.extensions.get::<Origin>().map(|origin| origin.activity.clone());
    let account = guard.budget.account("(health checks)", connection);
    match read_body(body, MAX_HEALTH_CHECK_BYTES, &account).await {
        Ok(bytes) => {
            let response = next.run(Request::from_parts(head, Body::from(bytes))).await;
            response.map(|body| budget::charge_frames(body, account))
        }
        Err((status, refusal)) => denied_response(info, status, refusal),
    }
}

async fn read_body(body: Body, limit: usize, account: &Account) -> Result<Bytes, Rejected> {
    budget::collect(body, limit, account, 1, |_| 0).await.map_err(|error| match error {
        BodyError::TooLong => {
            let text = format!("the message is longer than {limit} bytes");
            (StatusCode::PAYLOAD_TOO_LARGE, Refusal::new(Code::TooLarge, text))
        }
        BodyError::Failed(refusal) => json_body::body_read_error(refusal),
    })
}

async fn authorize_and_serve(
    guard: &Arc<Guard>,
    kind: Option<&str>,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, mut body) = request.into_parts();
    let info = RequestInfo::from_head(&head);
    if info.influx.is_some() {
        InfluxApi::normalize_credentials(&mut head);
    }
    let origin = head.extensions.get::<Origin>().cloned();
    if let Some(origin) = &origin {
        // tonic looks for the connection info under this type.
        head.extensions.insert(origin.tcp.clone());
        if head.version < Version::HTTP_2 {
            body = budget::watch_for_abandonment(body, origin.activity.clone());
        }
    }
    if let Some(reason) = guard.browsers.rejection_reason(&head) {
        return denied_response(
            &info,
            StatusCode::FORBIDDEN,
            Refusal::new(Code::NotAllowed, reason),
        );
    }
    if guard.is_for_another_cluster(&head.headers) {
        let text = "this server belongs to another cluster with the same name; check the addresses";
        return error_response(
            &info,
            StatusCode::MISDIRECTED_REQUEST,
            Refusal::new(Code::WrongCluster, text),
        );
    }
    if info.need == Some(RequiredAccess::Nothing) {
        head.extensions.insert(guard.anonymous_caller(origin.as_ref()));
        return serve_health_check(guard, &info, Request::from_parts(head, body), next).await;
    }
    if info.need == Some(RequiredAccess::OtherCluster) {
        return match guard.authorize_other_cluster(origin.as_ref()) {
            Ok(()) => serve(guard, kind, &info, Request::from_parts(head, body), next).await,
            Err(refusal) => denied_response(&info, StatusCode::UNAUTHORIZED, refusal),
        };
    }
    let access = guard.access();
    let is_open = access.as_ref().is_some_and(|access| !access.on && !access.tls);
    let is_audited = info.need.is_some_and(RequiredAccess::is_administrative);
    let wants_caller_name = head.headers.contains_key(CALLER_HEADER);
    // Streams must end when their permission is revoked. Sessions are exempt, because they authorize each call.
    let is_streaming = kind.is_none() && !matches!(info.need, Some(RequiredAccess::Table(_)));
    // The HTTP gateway reads rows with the server's own identity, and a query can run indefinitely, so the caller is
    // re-checked meanwhile.
    let reads_rows = kind == Some("http")
        && ([Method::GET, Method::HEAD].contains(&head.method)
            || info.need == Some(RequiredAccess::Database(Role::Reader, "")));
    if is_open && !is_audited && !wants_caller_name && !is_streaming {
        // A session still needs a caller, because it authorizes each call.
        let caller = guard.anonymous_caller(origin.as_ref());
        head.extensions.insert(caller.clone());
        let served = serve(guard, kind, &info, Request::from_parts(head, body), next);
        return while_allowed(served, reads_rows.then_some(&caller), &info).await;
    }
    let authorization = head.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let found = guard.authenticate(origin.as_ref(), authorization).await;
    let is_server = found.as_ref().is_ok_and(Caller::is_peer);
    if info.need == Some(RequiredAccess::Peer)
        && !is_open
        && !is_server
        && guard.accepts_unauthenticated_peers().await
    {
        head.extensions.insert(guard.anonymous_caller(origin.as_ref()));
        return serve(guard, kind, &info, Request::from_parts(head, body), next).await;
    }
    let caller = match found {
        Ok(caller) => caller,
        Err(_) if is_open => guard.anonymous_caller(origin.as_ref()),
        Err(busy) if busy.code == Code::Busy => {
            return denied_response(&info, StatusCode::SERVICE_UNAVAILABLE, busy);
        }
        Err(refusal) => {
            audit::record_failed_login(origin.as_ref(), &head, &refusal);
            return denied_response(&info, StatusCode::UNAUTHORIZED, refusal);
        }
    };
    // The policy may have changed during authentication.
    let Some(access) = guard.access() else {
        let is_public = info.is_discovery && !guard.restricts_discovery.load(Ordering::Relaxed);
        if caller.is_peer() || is_public {
            head.extensions.insert(caller);
            let request = Request::from_parts(head, body);
            let mut response = serve(guard, kind, &info, request, next).await;
            response.headers_mut().insert(CALLER_HEADER, HeaderValue::from_static(UNKNOWN_CALLER));
            return response;
        }
        let text = "this server has not received the access policy yet; try again";
        return denied_response(
            &info,
            StatusCode::SERVICE_UNAVAILABLE,
            Refusal::new(Code::NotServing, text),
        );
    };
    let is_user = match caller.user(&access) {
        Ok(user) => user.is_some(),
        Err(old) if old.code == Code::NotServing => {
            return denied_response(&info, StatusCode::SERVICE_UNAVAILABLE, old);
        }
        Err(refusal) => return denied_response(&info, StatusCode::UNAUTHORIZED, refusal),
    };
    if is_user
        && !info.grpc
        && matches!(info.need, Some(RequiredAccess::Database(..)))
        && let Some(reason) = guard.policy_freshness.isolation_reason()
    {
        let refusal = Refusal::new(Code::NotServing, reason);
        return denied_response(&info, StatusCode::SERVICE_UNAVAILABLE, refusal);
    }
    // Read the body if it is needed to determine the database or for the audit log.
    let mut message = None;
    let by_message =
        matches!(info.need, Some(RequiredAccess::Database(_, field)) if !field.is_empty());
    if is_audited || (info.grpc && by_message && is_user) {
        // The routes of OpenMLDB's tools have a lower limit than gRPC and the REST API.
        let limit = if info.grpc || kind == Some("http") {
            MAX_ADMIN_BODY_BYTES
        } else {
            json_body::MAX_BODY_BYTES
        };
        let account = account(guard, &info, Some(&caller), origin.as_ref());
        let bytes = match read_body(body, limit, &account).await {
            Ok(bytes) => bytes,
            Err((status, refusal)) => return denied_response(&info, status, refusal),
        };
        message = audit::Message::from_body(head.uri.path(), &bytes, info.grpc);
        body = Body::from(bytes);
    }
    let permission = info.permission(message.as_ref());
    if is_user && let Err(refusal) = permission.check_user(&caller) {
        if is_audited {
            audit::record(&caller, origin.as_ref(), &head, message.as_ref(), Err(&refusal));
        }
        return denied_response(&info, StatusCode::FORBIDDEN, refusal);
    }
    let name = wants_caller_name.then(|| HeaderValue::from_str(caller.name()).ok()).flatten();
    head.extensions.insert(caller.clone());
    let record = is_audited.then(|| head.clone());
    let served = serve(guard, kind, &info, Request::from_parts(head, body), next);
    let mut response = while_allowed(served, reads_rows.then_some(&caller), &info).await;
    if let Some(head) = record {
        response =
            audit::record_response(&caller, origin.as_ref(), &head, message.as_ref(), response)
                .await;
    }
    if let Some(name) = name {
        response.headers_mut().insert(CALLER_HEADER, name);
    }
    if !is_streaming {
        return response;
    }
    revocable::end_on_revocation(response, async move { permission.until_lost(&caller).await })
}

/// Waits for a response. If `caller` is given, the request is aborted when the caller loses permission.
async fn while_allowed(
    served: impl Future<Output = Response>,
    caller: Option<&Caller>,
    info: &RequestInfo,
) -> Response {
    let Some(caller) = caller else { return served.await };
    let lost = async {
        tokio::time::sleep(REAUTHORIZE_DELAY).await;
        info.permission(None).until_lost(caller).await;
    };
    tokio::select! {
        biased;
        response = served => response,
        () = lost => {
            let text = "read permission was revoked while the request was in progress";
            denied_response(info, StatusCode::FORBIDDEN, Refusal::new(Code::NotAllowed, text))
        }
    }
}

fn denied_response(info: &RequestInfo, status: StatusCode, refusal: Refusal) -> Response {
    let mut response = error_response(info, status, refusal);
    response.extensions_mut().insert(Denied);
    response
}

fn error_response(info: &RequestInfo, status: StatusCode, refusal: Refusal) -> Response {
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
    let mut response = match info.influx {
        Some(api) if refusal == login_required() => api.error(status, LOGIN_HINT),
        Some(api) => api.error(status, &refusal.text),
        None => rejected((status, refusal)),
    };
    if status == StatusCode::UNAUTHORIZED {
        // This header makes a browser prompt for a user name and password.
        let challenge = HeaderValue::from_static("Basic realm=\"stela\", charset=\"UTF-8\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    response
}
