//! Classifies a request by its method, path and headers, and derives the permission that it requires.

use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, request};
use stela_types::access::Role;

use super::influx::InfluxApi;
use super::methods::{self, RequiredAccess};
use super::{AccessPolicy, Caller, audit, routes};
use crate::code::{Code, Refusal};

/// The properties of a request that determine how it is authorized.
pub(super) struct RequestInfo {
    /// The label of the latency metric, or `None` for a stream.
    pub(super) label: Option<&'static str>,
    /// The required access, or `None` if the method or path is not listed.
    pub(super) need: Option<RequiredAccess>,
    /// The database, if it is in the path.
    pub(super) db: Option<String>,
    pub(super) grpc: bool,
    /// Whether this is a discovery call, which servers and clients send first to identify the server.
    pub(super) is_discovery: bool,
    /// The API of InfluxDB to which the request belongs.
    pub(super) influx: Option<InfluxApi>,
}

/// The permission that a request requires, with its database resolved.
pub(super) enum Permission {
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
    pub(super) fn new(head: &request::Parts, label: Option<&'static str>) -> Self {
        // The path of a gRPC call has the form `/package.Service/Method`.
        let path = head.uri.path();
        let call = path.strip_prefix('/').and_then(|path| path.split_once('/'));
        if let Some((service, method)) = call.filter(|(service, _)| service.contains('.')) {
            let need = methods::grpc_requirement(service, method);
            let is_discovery =
                need == Some(RequiredAccess::Login) && matches!(method, "Identity" | "Cluster");
            return Self { label, need, db: None, grpc: true, is_discovery, influx: None };
        }

        let requirement = routes::requirement(&head.method, path);
        let content_type = head.headers.get(CONTENT_TYPE);
        let grpc = content_type
            .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"));
        let need = requirement.as_ref().map(|requirement| requirement.need);
        let db = requirement.and_then(|requirement| requirement.db);

        // InfluxDB names the database in the query string.
        let influx = InfluxApi::of(path);
        let db = influx.map(|api| api.database(&head.uri)).or(db);
        Self { label, need, db, grpc, is_discovery: false, influx }
    }

    pub(super) fn is_audited(&self) -> bool {
        self.need.is_some_and(RequiredAccess::is_administrative)
    }

    /// Returns whether the response is a stream that must end when its permission is revoked. Sessions are exempt,
    /// because they authorize each call.
    pub(super) fn is_streaming(&self) -> bool {
        self.label.is_none() && !matches!(self.need, Some(RequiredAccess::Table(_)))
    }

    /// Returns whether the HTTP gateway reads rows for this request. It does so with the server's own identity, and a
    /// query can run indefinitely, so the caller must be re-checked meanwhile.
    pub(super) fn reads_rows(&self, method: &Method) -> bool {
        self.label == Some("http")
            && ([Method::GET, Method::HEAD].contains(method)
                || self.need == Some(RequiredAccess::Database(Role::Reader, "")))
    }

    pub(super) fn has_database_in_message(&self) -> bool {
        self.grpc
            && matches!(self.need, Some(RequiredAccess::Database(_, field)) if !field.is_empty())
    }

    pub(super) fn permission(&self, message: Option<&audit::Message>) -> Permission {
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
    pub(super) async fn until_lost(&self, caller: &Caller) {
        let check = |access: &AccessPolicy| match caller.user(access)? {
            Some(_) => self.check_user(caller),
            None => Ok(()),
        };
        caller.until_denied(check).await;
    }

    /// Checks that a user has this permission.
    pub(super) fn check_user(&self, caller: &Caller) -> Result<(), Refusal> {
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
