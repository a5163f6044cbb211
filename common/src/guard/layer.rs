//! The place where every request is checked, counted and, if it is administrative, recorded.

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

/// A request with this header is told who the server takes its sender for.
pub const WHO: &str = "stela-who";
/// What a server answers to that which does not know yet who may do what.
pub const UNKNOWN: &str = "(unknown)";
/// Most reads end before this, and need no second look at the rights of their caller.
const CHECKED_AGAIN_AFTER: std::time::Duration = std::time::Duration::from_millis(200);
/// The longest message of an administrative request.
const LONGEST: usize = 4 << 20;
/// The longest message of somebody who asks whether the server is there.
const GREETING: usize = 1024;
/// The memory that a request takes besides its body, while it is being served.
const REQUEST_OVERHEAD_BYTES: usize = 4 << 10;

/// Where a request comes from.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The addresses of the connection.
    pub tcp: TcpConnectInfo,
    /// What the other side proved when the connection began.
    pub proven: Arc<OnceLock<Proven>>,
    /// Its progress, and whether it has to close.
    pub activity: Arc<Activity>,
}

impl Origin {
    pub(super) fn is_encrypted(&self) -> bool {
        self.proven.get().is_some_and(|proven| proven.encrypted)
    }
}

/// What a request asks for.
struct Asked {
    need: Option<Need>,
    /// The database, if it is in the path.
    db: Option<String>,
    grpc: bool,
    /// Servers and programs ask this before anything else: who is there.
    greets: bool,
}

/// What the sender of a request has to be, or to have a role for.
enum Right {
    Login,
    Server,
    /// In some database: the service knows which.
    Somewhere(Role),
    /// In this one, or without one in all.
    In(Role, Option<String>),
    /// Nobody has it.
    None,
}

impl Asked {
    fn of(head: &request::Parts) -> Self {
        let path = head.uri.path();
        let call = path.strip_prefix('/').and_then(|path| path.split_once('/'));
        if let Some((service, method)) = call.filter(|(service, _)| service.contains('.')) {
            let need = methods::of_grpc(service, method);
            let greets = need == Some(Need::Login) && matches!(method, "Identity" | "Cluster");
            return Self { need, db: None, grpc: true, greets };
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
    /// Waits until a caller does not have it any more.
    async fn until_lost(&self, caller: &Caller) {
        let check = |access: &super::Known| match caller.user(access)? {
            Some(_) => self.of_user(caller),
            None => Ok(()),
        };
        caller.until_refused(check).await;
    }

    /// Refuses a user who does not have it.
    fn of_user(&self, caller: &Caller) -> Result<(), Refusal> {
        let refuse = |text: &str| Err(Refusal::new(Code::NotAllowed, text));
        match self {
            Self::Login => Ok(()),
            Self::Server => refuse("only servers of the cluster may do this"),
            Self::Somewhere(role) => caller.may_somewhere(*role),
            Self::In(role, db) => caller.may(*role, db.as_deref()),
            Self::None => refuse("there is nothing of that name for users"),
        }
    }
}

/// Lets a request pass if its sender may do that, and counts it.
pub async fn check(State(guard): State<Arc<Guard>>, request: Request, next: Next) -> Response {
    let (kind, begun) = (methods::label(request.uri().path()), Instant::now());
    let response = checked(&guard, kind, request, next).await;
    if let Some(kind) = kind {
        guard.requests.add(kind, begun.elapsed());
    }
    if response.extensions().get::<Denied>().is_some() {
        guard.refused.fetch_add(1, Ordering::Relaxed);
    }
    response
}

/// Marks an answer to somebody who may not ask that.
#[derive(Clone, Copy)]
struct Denied;

/// The account of a request. Without authentication, each address counts as a user. Its HTTP requests are apart from its
/// sessions, because the gateway of a server on the same machine serves the former through the latter.
fn account(
    guard: &Guard,
    asked: &Asked,
    caller: Option<&Caller>,
    origin: Option<&Origin>,
) -> Account {
    let connection = origin.map(|origin| origin.activity.clone());
    if let Some(name) = caller.map(Caller::name).filter(|name| *name != ANYBODY) {
        return guard.budget.account(name, connection);
    }
    let address = origin.and_then(|origin| origin.tcp.remote_addr()).map(|from| from.ip());
    guard.budget.account(&format!("({address:?} {})", asked.grpc), connection)
}

/// Runs the service for a request that has been let in.
async fn serve(
    guard: &Guard,
    kind: Option<&str>,
    asked: &Asked,
    request: Request,
    next: Next,
) -> Response {
    request.extensions().get::<Origin>().into_iter().for_each(|origin| origin.activity.admit());
    if asked.need == Some(Need::Peer) {
        // Replication, Raft and heartbeats have limits of their own, and must never wait for clients.
        return next.run(request).await;
    }
    within_budget(guard, kind.is_some(), asked, request, next).await
}

/// Runs the service, and charges the request and the response. The services charge what they buffer in between to the
/// [`Account`] among the extensions, and may hand a [`Charge`] over with those of the response.
async fn within_budget(
    guard: &Guard,
    is_unary: bool,
    asked: &Asked,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, mut body) = request.into_parts();
    let account = account(guard, asked, head.extensions.get(), head.extensions.get());
    let held = match account.reserve(REQUEST_OVERHEAD_BYTES).await {
        Ok(charge) => Arc::new(Mutex::new(charge)),
        Err(busy) => return answer(asked, StatusCode::SERVICE_UNAVAILABLE, busy),
    };
    if asked.grpc {
        body = budget::charge_messages(body, account.clone(), is_unary.then(|| held.clone()));
    }
    head.extensions.insert(account.clone());
    let (mut head, body) = next.run(Request::from_parts(head, body)).await.into_parts();
    let body = budget::charge_frames(body, account);
    head.extensions.remove::<Arc<Charge>>();
    Response::from_parts(head, body)
}

/// Answers a health check, which needs no login. Its account is that of no user, so a greedy one does not fail it.
async fn greet(guard: &Guard, asked: &Asked, request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let connection = head.extensions.get::<Origin>().map(|origin| origin.activity.clone());
    let account = guard.budget.account("(health checks)", connection);
    match received(body, GREETING, &account).await {
        Ok(bytes) => {
            let response = next.run(Request::from_parts(head, Body::from(bytes))).await;
            response.map(|body| budget::charge_frames(body, account))
        }
        Err((status, refusal)) => refused(asked, status, refusal),
    }
}

async fn received(body: Body, longest: usize, account: &Account) -> Result<Bytes, Rejected> {
    budget::collect(body, longest, account, 1, |_| 0).await.map_err(|error| match error {
        BodyError::TooLong => {
            let text = format!("the message is longer than {longest} bytes");
            (StatusCode::PAYLOAD_TOO_LARGE, Refusal::new(Code::TooLarge, text))
        }
        BodyError::Failed(refusal) => http::unread_body(refusal),
    })
}

async fn checked(guard: &Arc<Guard>, kind: Option<&str>, request: Request, next: Next) -> Response {
    let (mut head, mut body) = request.into_parts();
    let asked = Asked::of(&head);
    let origin = head.extensions.get::<Origin>().cloned();
    if let Some(origin) = &origin {
        // Where the libraries look for it.
        head.extensions.insert(origin.tcp.clone());
        if head.version < Version::HTTP_2 {
            body = budget::watch_for_abandonment(body, origin.activity.clone());
        }
    }
    if let Some(why) = guard.browsers.refuse(&head) {
        return refused(&asked, StatusCode::FORBIDDEN, Refusal::new(Code::NotAllowed, why));
    }
    if guard.is_for_another_cluster(&head.headers) {
        let text = "this server belongs to another cluster with the same name; check the addresses";
        return answer(
            &asked,
            StatusCode::MISDIRECTED_REQUEST,
            Refusal::new(Code::WrongCluster, text),
        );
    }
    if asked.need == Some(Need::Nothing) {
        head.extensions.insert(guard.nobody(origin.as_ref()));
        return greet(guard, &asked, Request::from_parts(head, body), next).await;
    }
    let access = guard.access();
    let free = access.as_ref().is_some_and(|access| !access.on && !access.tls);
    let recorded = asked.need.is_some_and(Need::is_administrative);
    let says_who = head.headers.contains_key(WHO);
    // A session looks after itself.
    let goes_on = kind.is_none() && !matches!(asked.need, Some(Need::Table(_)));
    // The server reads the rows under its own name, and a question about them may take any time.
    let reads_rows = kind == Some("http") && [Method::GET, Method::HEAD].contains(&head.method);
    if free && !recorded && !says_who && !goes_on {
        // A session asks again what its caller may do.
        let caller = guard.nobody(origin.as_ref());
        head.extensions.insert(caller.clone());
        let served = serve(guard, kind, &asked, Request::from_parts(head, body), next);
        return while_allowed(served, reads_rows.then_some(&caller), &asked).await;
    }
    let authorization = head.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let found = guard.caller(origin.as_ref(), authorization).await;
    let is_server = found.as_ref().is_ok_and(Caller::is_peer);
    if asked.need == Some(Need::Peer) && !free && !is_server && guard.takes_unproven().await {
        head.extensions.insert(guard.nobody(origin.as_ref()));
        return serve(guard, kind, &asked, Request::from_parts(head, body), next).await;
    }
    let caller = match found {
        Ok(caller) => caller,
        Err(_) if free => guard.nobody(origin.as_ref()),
        Err(busy) if busy.code == Code::Busy => {
            return refused(&asked, StatusCode::SERVICE_UNAVAILABLE, busy);
        }
        Err(refusal) => {
            audit::failed_login(origin.as_ref(), &head, &refusal);
            return refused(&asked, StatusCode::UNAUTHORIZED, refusal);
        }
    };
    // The rules may have changed while it was found out.
    let Some(access) = guard.access() else {
        if caller.is_peer() || asked.greets {
            head.extensions.insert(caller);
            let request = Request::from_parts(head, body);
            let mut response = serve(guard, kind, &asked, request, next).await;
            response.headers_mut().insert(WHO, HeaderValue::from_static(UNKNOWN));
            return response;
        }
        let text = "this server does not know yet who may do what; try again";
        return refused(
            &asked,
            StatusCode::SERVICE_UNAVAILABLE,
            Refusal::new(Code::NotServing, text),
        );
    };
    let is_user = match caller.user(&access) {
        Ok(user) => user.is_some(),
        Err(old) if old.code == Code::NotServing => {
            return refused(&asked, StatusCode::SERVICE_UNAVAILABLE, old);
        }
        Err(refusal) => return refused(&asked, StatusCode::UNAUTHORIZED, refusal),
    };
    if is_user
        && !asked.grpc
        && matches!(asked.need, Some(Need::Database(..)))
        && let Some(why) = guard.rules.out_of_touch()
    {
        let refusal = Refusal::new(Code::NotServing, why);
        return refused(&asked, StatusCode::SERVICE_UNAVAILABLE, refusal);
    }
    // The message tells the database, and what is recorded.
    let mut message = None;
    let by_message = matches!(asked.need, Some(Need::Database(_, field)) if !field.is_empty());
    if recorded || (asked.grpc && by_message && is_user) {
        // The routes of OpenMLDB's tools have a lower limit than gRPC and the REST API.
        let longest = if asked.grpc || kind == Some("http") { LONGEST } else { http::LONGEST };
        let account = account(guard, &asked, Some(&caller), origin.as_ref());
        let bytes = match received(body, longest, &account).await {
            Ok(bytes) => bytes,
            Err((status, refusal)) => return refused(&asked, status, refusal),
        };
        message = audit::Message::of(head.uri.path(), &bytes, asked.grpc);
        body = Body::from(bytes);
    }
    let right = asked.right(message.as_ref());
    if is_user && let Err(refusal) = right.of_user(&caller) {
        if recorded {
            audit::record(&caller, origin.as_ref(), &head, message.as_ref(), Err(&refusal));
        }
        return refused(&asked, StatusCode::FORBIDDEN, refusal);
    }
    let name = says_who.then(|| HeaderValue::from_str(caller.name()).ok()).flatten();
    head.extensions.insert(caller.clone());
    let record = recorded.then(|| head.clone());
    let served = serve(guard, kind, &asked, Request::from_parts(head, body), next);
    let mut response = while_allowed(served, reads_rows.then_some(&caller), &asked).await;
    if let Some(head) = record {
        response =
            audit::answered(&caller, origin.as_ref(), &head, message.as_ref(), response).await;
    }
    if let Some(name) = name {
        response.headers_mut().insert(WHO, name);
    }
    if !goes_on {
        return response;
    }
    lasting::until(response, async move { right.until_lost(&caller).await })
}

/// Waits for an answer. If there is a `caller`, the work ends when that one loses the right to it.
async fn while_allowed(
    served: impl Future<Output = Response>,
    caller: Option<&Caller>,
    asked: &Asked,
) -> Response {
    let Some(caller) = caller else { return served.await };
    let lost = async {
        tokio::time::sleep(CHECKED_AGAIN_AFTER).await;
        asked.right(None).until_lost(caller).await;
    };
    tokio::select! {
        biased;
        response = served => response,
        () = lost => {
            let text = "the right to read this has ended while the request was in progress";
            refused(asked, StatusCode::FORBIDDEN, Refusal::new(Code::NotAllowed, text))
        }
    }
}

fn refused(asked: &Asked, status: StatusCode, refusal: Refusal) -> Response {
    let mut response = answer(asked, status, refusal);
    response.extensions_mut().insert(Denied);
    response
}

fn answer(asked: &Asked, status: StatusCode, refusal: Refusal) -> Response {
    if asked.grpc {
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
        // A browser asks for the name and the password then.
        let ask = HeaderValue::from_static("Basic realm=\"stela\", charset=\"UTF-8\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, ask);
    }
    response
}
