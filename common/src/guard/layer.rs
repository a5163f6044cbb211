//! The middleware that authorizes and measures every request, and audits administrative ones.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode, Version, request};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use tonic::transport::server::TcpConnectInfo;

use super::caller::{ANONYMOUS, login_required};
use super::connection::ConnectionAuth;
use super::influx::{InfluxApi, LOGIN_HINT};
use super::methods::{self, RequiredAccess};
use super::request_info::RequestInfo;
use super::{AccessPolicy, Caller, Guard, audit, revocable};
use crate::activity::Activity;
use crate::budget::{self, Account, BodyError, Charge, RequestMemory};
use crate::bulk_threads;
use crate::code::{Code, Refusal};
use crate::json_body::{self, Rejected, rejected};

/// If a request has this header, the response has it too, with the name under which the caller was authenticated.
pub const CALLER_HEADER: &str = "stela-who";
/// The value of that response header while the server does not have the access policy yet.
pub const UNKNOWN_CALLER: &str = "(unknown)";
/// The delay before a running read is authorized again. Most reads finish sooner.
const REAUTHORIZE_DELAY: std::time::Duration = std::time::Duration::from_millis(200);
/// The maximum body size of an administrative request.
const MAX_ADMIN_BODY_BYTES: usize = 4 << 20;
/// The maximum body size of a request that needs no login.
const MAX_PUBLIC_BODY_BYTES: usize = 1024;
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
        self.auth.get().is_some_and(|auth| auth.encrypted)
    }
}

/// Authorizes a request, runs it if it is allowed, and records its metrics.
pub async fn check(State(guard): State<Arc<Guard>>, request: Request, next: Next) -> Response {
    let label = methods::label(request.uri().path());
    let started = Instant::now();

    let (head, body) = request.into_parts();
    let info = RequestInfo::new(&head, label);
    let response = match authorize_and_serve(&guard, &info, head, body, next).await {
        Ok(response) => response,
        Err((status, refusal)) => denied_response(&info, status, refusal),
    };

    if let Some(label) = label {
        guard.requests.add(label, started.elapsed());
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
async fn serve(guard: &Guard, info: &RequestInfo, request: Request, next: Next) -> Response {
    if let Some(origin) = request.extensions().get::<Origin>() {
        origin.activity.mark_authenticated();
    }

    if matches!(info.need, Some(RequiredAccess::Peer | RequiredAccess::OtherCluster)) {
        // Replication, Raft and heartbeats have limits of their own, and must never wait for clients.
        return next.run(request).await;
    }
    within_budget(guard, info, request, next).await
}

/// Runs the service, and charges the request and the response. The services charge what they buffer in between to the
/// [`Account`] among the extensions, and may hand a [`Charge`] over with those of the response.
async fn within_budget(
    guard: &Guard,
    info: &RequestInfo,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, mut body) = request.into_parts();
    let caller = head.extensions.get::<Caller>();
    let user = caller.and_then(|caller| caller.acting_user(&head.headers));
    let mut account = account(guard, info, caller, head.extensions.get());
    if info.grpc
        && head.headers.contains_key(stela_proto::LARGE_READS_HEADER)
        && caller.is_some_and(Caller::may_be_gateway)
    {
        account = account.with_share_for_large_reads().for_large_reads();
    }

    let overhead =
        REQUEST_OVERHEAD_BYTES + PARAMETER_SIZE_FACTOR * head.uri.query().map_or(0, str::len);
    let memory = match account.reserve(overhead).await {
        Ok(charge) => Arc::new(Mutex::new(RequestMemory::from(charge))),
        Err(busy) => return error_response(info, StatusCode::SERVICE_UNAVAILABLE, busy),
    };

    if let Some(origin) = head.extensions.get::<Origin>() {
        body = crate::activity::track_read_lag(body, &origin.activity);
    }
    if info.grpc {
        // A unary call holds its message until it returns, whereas a stream releases each one.
        let unary_memory = info.label.is_some().then(|| memory.clone());
        body = budget::charge_messages(body, head.uri.path(), &account, unary_memory);
    }
    head.extensions.insert(account.clone());

    let served = async move {
        // If the caller leaves, work on the bulk threads continues until it next waits, and still needs its memory.
        let _memory = memory;
        let (mut head, body) = next.run(Request::from_parts(head, body)).await.into_parts();
        let body = budget::charge_frames(body, account);
        // The frames have charges of their own now, so the one that the service handed over is released.
        head.extensions.remove::<Arc<Charge>>();
        Response::from_parts(head, body)
    };
    bulk_threads::movable(stela_client::acting_user::scope(user, served)).await
}

/// Serves a request that needs no login, such as a health check. These have their own budget account, so that a greedy
/// user cannot make them fail.
async fn serve_public(guard: &Guard, info: &RequestInfo, request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let connection = head.extensions.get::<Origin>().map(|origin| origin.activity.clone());
    let account = guard.budget.account("(health checks)", connection);

    match read_body(body, MAX_PUBLIC_BODY_BYTES, &account).await {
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

/// Runs a request if it is allowed. An error counts as an access denial.
async fn authorize_and_serve(
    guard: &Arc<Guard>,
    info: &RequestInfo,
    mut head: request::Parts,
    mut body: Body,
    next: Next,
) -> Result<Response, Rejected> {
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

    // These checks apply whatever the credentials are.
    if let Some(reason) = guard.browsers.rejection_reason(&head) {
        return Err((StatusCode::FORBIDDEN, Refusal::new(Code::NotAllowed, reason)));
    }
    if guard.is_for_another_cluster(&head.headers) {
        let text = "this server belongs to another cluster with the same name; check the addresses";
        let refusal = Refusal::new(Code::WrongCluster, text);
        return Ok(error_response(info, StatusCode::MISDIRECTED_REQUEST, refusal));
    }

    let origin = origin.as_ref();
    match info.need {
        Some(RequiredAccess::Nothing) => {
            head.extensions.insert(guard.anonymous_caller(origin));
            Ok(serve_public(guard, info, Request::from_parts(head, body), next).await)
        }
        Some(RequiredAccess::OtherCluster) => {
            guard
                .authorize_other_cluster(origin)
                .map_err(|refusal| (StatusCode::UNAUTHORIZED, refusal))?;
            Ok(serve(guard, info, Request::from_parts(head, body), next).await)
        }
        _ => {
            PendingRequest { guard, info, origin, head, body, next }.authenticate_and_serve().await
        }
    }
}

/// A request that is subject to the access policy, and has not reached its service yet.
struct PendingRequest<'a> {
    guard: &'a Arc<Guard>,
    info: &'a RequestInfo,
    origin: Option<&'a Origin>,
    head: request::Parts,
    body: Body,
    next: Next,
}

impl PendingRequest<'_> {
    /// Identifies the caller, and runs the request if the policy allows it.
    async fn authenticate_and_serve(self) -> Result<Response, Rejected> {
        let Self { guard, info, origin, .. } = self;

        // An open cluster skips authentication unless the caller's identity is used. A session still needs a caller,
        // because it authorizes each call.
        let is_open = guard.access().is_some_and(|access| access.is_open());
        if is_open && !info.is_audited() && !self.wants_caller_name() && !info.is_streaming() {
            let caller = guard.anonymous_caller(origin);
            let reader = info.reads_rows(&self.head.method).then_some(&caller);
            return Ok(while_allowed(self.serve_as(caller.clone()), reader, info).await);
        }

        let authorization = self.head.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
        let login = guard.authenticate(origin, authorization).await;

        // A restarted nameserver needs its peers' messages to confirm the policy, which may prove to be open.
        let is_server = login.as_ref().is_ok_and(Caller::is_peer);
        if info.need == Some(RequiredAccess::Peer)
            && !is_open
            && !is_server
            && guard.accepts_unauthenticated_peers().await
        {
            return Ok(self.serve_as(guard.anonymous_caller(origin)).await);
        }

        let caller = match login {
            Ok(caller) => caller,
            Err(_) if is_open => guard.anonymous_caller(origin),
            Err(refusal) if refusal.code == Code::Busy => {
                return Err((StatusCode::SERVICE_UNAVAILABLE, refusal));
            }
            Err(refusal) => {
                audit::record_failed_login(origin, &self.head, &refusal);
                return Err((StatusCode::UNAUTHORIZED, refusal));
            }
        };

        // The policy may have changed during authentication.
        match guard.access() {
            Some(access) => self.serve_under_policy(caller, &access).await,
            None => self.serve_without_policy(caller).await,
        }
    }

    /// Serves only other servers and public discovery calls, because the policy is not known yet.
    async fn serve_without_policy(self, caller: Caller) -> Result<Response, Rejected> {
        let is_public =
            self.info.is_discovery && !self.guard.restricts_discovery.load(Ordering::Relaxed);
        if !caller.is_peer() && !is_public {
            let text = "this server has not received the access policy yet; try again";
            return Err((StatusCode::SERVICE_UNAVAILABLE, Refusal::new(Code::NotServing, text)));
        }

        let mut response = self.serve_as(caller).await;
        response.headers_mut().insert(CALLER_HEADER, HeaderValue::from_static(UNKNOWN_CALLER));
        Ok(response)
    }

    /// Checks the caller's permission, runs the request for as long as that lasts, and audits the result.
    async fn serve_under_policy(
        mut self,
        caller: Caller,
        access: &AccessPolicy,
    ) -> Result<Response, Rejected> {
        let Self { info, origin, .. } = self;
        let is_user = self.validate_caller(&caller, access)?;

        // Read the body if it is needed to determine the database or for the audit log.
        let needs_message = info.is_audited() || (is_user && info.has_database_in_message());
        let message = if needs_message { self.read_message(&caller).await? } else { None };

        let permission = info.permission(message.as_ref());
        if is_user && let Err(refusal) = permission.check_user(&caller) {
            if info.is_audited() {
                audit::record(&caller, origin, &self.head, message.as_ref(), Err(&refusal));
            }
            return Err((StatusCode::FORBIDDEN, refusal));
        }

        // The service consumes the request, so keep what is needed afterwards.
        let wants_caller_name = self.wants_caller_name();
        let audited_head = info.is_audited().then(|| self.head.clone());
        let reader = info.reads_rows(&self.head.method).then_some(&caller);
        let mut response = while_allowed(self.serve_as(caller.clone()), reader, info).await;

        if let Some(head) = audited_head {
            response =
                audit::record_response(&caller, origin, &head, message.as_ref(), response).await;
        }
        if wants_caller_name && let Ok(name) = HeaderValue::from_str(caller.name()) {
            response.headers_mut().insert(CALLER_HEADER, name);
        }
        if info.is_streaming() {
            let revocation = async move { permission.until_lost(&caller).await };
            response = revocable::end_on_revocation(response, revocation);
        }
        Ok(response)
    }

    /// Checks that the policy accepts the caller and is fresh enough. Returns whether the caller is a user, and is
    /// therefore restricted by roles.
    fn validate_caller(&self, caller: &Caller, access: &AccessPolicy) -> Result<bool, Rejected> {
        let is_user = match caller.user(access) {
            Ok(user) => user.is_some(),
            Err(refusal) if refusal.code == Code::NotServing => {
                return Err((StatusCode::SERVICE_UNAVAILABLE, refusal));
            }
            Err(refusal) => return Err((StatusCode::UNAUTHORIZED, refusal)),
        };

        // The HTTP gateway forwards requests with the server's own identity, so no other server checks the user.
        if is_user
            && !self.info.grpc
            && matches!(self.info.need, Some(RequiredAccess::Database(..)))
            && let Some(reason) = self.guard.policy_freshness.isolation_reason()
        {
            return Err((StatusCode::SERVICE_UNAVAILABLE, Refusal::new(Code::NotServing, reason)));
        }
        Ok(is_user)
    }

    /// Buffers the body and returns its message. The service can still read the body afterwards.
    async fn read_message(&mut self, caller: &Caller) -> Result<Option<audit::Message>, Rejected> {
        // The routes of OpenMLDB's tools have a lower limit than gRPC and the REST API.
        let limit = if self.info.grpc || self.info.label == Some("http") {
            MAX_ADMIN_BODY_BYTES
        } else {
            json_body::MAX_BODY_BYTES
        };
        let account = account(self.guard, self.info, Some(caller), self.origin);
        let bytes = read_body(std::mem::take(&mut self.body), limit, &account).await?;

        let message = audit::Message::from_body(self.head.uri.path(), &bytes, self.info.grpc);
        self.body = Body::from(bytes);
        Ok(message)
    }

    fn wants_caller_name(&self) -> bool {
        self.head.headers.contains_key(CALLER_HEADER)
    }

    /// Passes the request to its service on behalf of `caller`, without any further check.
    fn serve_as(mut self, caller: Caller) -> impl Future<Output = Response> {
        self.head.extensions.insert(caller);
        serve(self.guard, self.info, Request::from_parts(self.head, self.body), self.next)
    }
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
