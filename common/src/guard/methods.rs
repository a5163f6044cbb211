//! What each call needs: the gRPC methods and the HTTP routes of all servers.
//!
//! **Invariant**: what is not listed is refused. A test asks for every method of the protobuf files.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use stela_types::access::Role::{self, Admin, Operator, Reader, Writer};

/// Calls that go on: how long they take says nothing.
const STREAMS: [&str; 9] = [
    "Session",
    "Heartbeat",
    "Stream",
    "Fetch",
    "Backup",
    "Restore",
    "SaveMetadata",
    "InstallSnapshot",
    "ServerReflectionInfo",
];

/// The name of a request among the figures; `None`: it is not counted.
#[must_use]
pub fn label(path: &str) -> Option<&'static str> {
    static NAMES: OnceLock<BTreeMap<String, &'static str>> = OnceLock::new();
    let names = NAMES.get_or_init(|| {
        let pool =
            prost_reflect::DescriptorPool::decode(stela_proto::DESCRIPTOR).unwrap_or_default();
        let methods = pool.services().flat_map(|s| s.methods().collect::<Vec<_>>());
        let path = |m: prost_reflect::MethodDescriptor| {
            let name: &'static str = m.name().to_owned().leak();
            (format!("/{}/{name}", m.parent_service().full_name()), name)
        };
        methods.map(path).collect()
    });
    let name = match names.get(path) {
        Some(name) => name,
        None => match path.split('/').nth(1).unwrap_or_default() {
            "dbs" | "tables" if path.ends_with("/watch") => return None,
            "dbs" | "tables" => "http",
            "console" => "console",
            "NameServer" | "TabletServer" => "tool",
            _ => "other",
        },
    };
    (!STREAMS.contains(&name)).then_some(name)
}

/// What a caller needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    /// Nothing, not even a login.
    Nothing,
    /// A login.
    Login,
    /// To be a server of the cluster.
    Peer,
    /// A role for the database of the table that the request names by its number. The tablet verifies that.
    Table(Role),
    /// A role for the database in this field of the message.
    Database(Role, &'static str),
    /// A role for all databases.
    Cluster(Role),
}

impl Need {
    /// Whether a call changes the cluster or its tables: such calls are recorded.
    #[must_use]
    pub fn is_administrative(self) -> bool {
        matches!(self, Self::Database(role, _) | Self::Cluster(role) if role >= Operator)
    }
}

/// What a gRPC method needs; `None`: it is not known.
#[must_use]
pub fn of_grpc(service: &str, method: &str) -> Option<Need> {
    Some(match service {
        "grpc.health.v1.Health" => Need::Nothing,
        "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection" => {
            Need::Login
        }
        "stela.raft.Raft" | "stela.heartbeat.Registry" | "stela.replication.Replication" => {
            Need::Peer
        }
        "stela.nameserver.Nameserver" => of_nameserver(method)?,
        "stela.tablet.Tablet" => of_tablet(method)?,
        _ => return None,
    })
}

fn of_nameserver(method: &str) -> Option<Need> {
    Some(match method {
        "Cluster" | "ShowDb" => Need::Login,
        "ShowTable" => Need::Database(Reader, "db"),
        "UseDb" => Need::Database(Reader, "name"),
        "CreateTable" => Need::Database(Operator, "table.db"),
        "DropTable" | "SetTable" => Need::Database(Operator, "db"),
        "AlterTable" | "Undrop" => Need::Database(Operator, "table.db"),
        "ShowTablet" | "ShowOpStatus" | "ConfGet" | "Candidates" | "ShowJobs" | "ShowLevel"
        | "Members" => Need::Cluster(Reader),
        "ConfSet" | "CreateDb" | "DropDb" | "ChangeLeader" | "Elect" | "AddReplica"
        | "DelReplica" | "Migrate" | "OfflineEndpoint" | "RecoverEndpoint" | "RecoverTable"
        | "UpdateTableAlive" | "SetTablePartition" | "MakeSnapshot" | "CancelOp" | "DeleteOp"
        | "SetSdkEndpoint" | "StartJob" | "CancelJob" | "RaiseLevel" | "HoldLevel"
        | "ChangeMembers" | "ForgetTablet" | "BeginRestore" | "EndRestore" | "AdoptTable"
        // Only an admin gets the hashes of passwords.
        | "SaveMetadata" => Need::Cluster(Operator),
        "ShowAccess" | "SetAccess" | "ChangeUser" => Need::Cluster(Admin),
        _ => return None,
    })
}

fn of_tablet(method: &str) -> Option<Need> {
    Some(match method {
        "Identity" => Need::Login,
        // Each call in a session is verified.
        "Get" | "Scan" | "Count" | "Traverse" | "Changes" | "Aggregate" | "Session" => {
            Need::Table(Reader)
        }
        "Put" | "Delete" | "PutIfNewest" => Need::Table(Writer),
        "GetTableStatus" | "GetFollower" | "TableSchema" => Need::Cluster(Reader),
        "MakeSnapshot" | "FillIndex" | "LostList" | "LostRead" | "LostRemove" | "LoadTable"
        | "DropReplica" | "PauseSnapshot" | "RecoverSnapshot" | "SendSnapshot" | "SetExpire"
        | "Backup" | "Restore" => Need::Cluster(Operator),
        _ => return None,
    })
}

/// What an HTTP request needs, and the database in its path; `None`: it is not known.
#[must_use]
pub fn of_http(method: &str, path: &str) -> Option<(Need, Option<String>)> {
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let reads = matches!(method, "GET" | "HEAD");
    Some(match parts[..] {
        ["health" | "livez" | "readyz" | "openapi.json"] => (Need::Nothing, None),
        ["metrics" | "refresh"] => (Need::Login, None),
        ["console", ..] if reads => (Need::Cluster(Reader), None),
        ["log"] => (Need::Cluster(if reads { Reader } else { Operator }), None),
        ["NameServer", "ShowTable"] => (Need::Cluster(Reader), None),
        ["TabletServer", "LoadTable"] => (Need::Cluster(Operator), None),
        ["dbs"] => (if reads { Need::Login } else { Need::Cluster(Operator) }, None),
        ["dbs", _] => (Need::Cluster(Operator), None),
        ["dbs", db, "tables", ref rest @ ..] => (of_rows(method, rest), Some(decoded(db)?)),
        ["tables", ref rest @ ..] => (of_rows(method, rest), Some(String::new())),
        _ => return None,
    })
}

/// What a request for tables or rows needs, by what follows `tables` in its path.
fn of_rows(method: &str, rest: &[&str]) -> Need {
    let role = match (method, rest) {
        ("GET" | "HEAD", _) => Reader,
        ("POST", []) | ("DELETE" | "PATCH", [_]) => Operator,
        _ => Writer,
    };
    Need::Database(role, "")
}

/// A part of a path without percent signs.
fn decoded(part: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(part.len());
    let mut rest = part.bytes();
    while let Some(byte) = rest.next() {
        if byte == b'%' {
            let digit = |d: Option<u8>| char::from(d?).to_digit(16);
            let (high, low) = (digit(rest.next())?, digit(rest.next())?);
            bytes.push(u8::try_from(high * 16 + low).ok()?);
        } else {
            bytes.push(byte);
        }
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn every_method_is_listed_and_names_a_field_that_exists() {
        let pool = DescriptorPool::decode(stela_proto::DESCRIPTOR).unwrap();
        let mut seen = 0;
        for method in pool.services().flat_map(|s| s.methods().collect::<Vec<_>>()) {
            let service = method.parent_service().full_name().to_owned();
            let need = of_grpc(&service, method.name());
            let need = need.unwrap_or_else(|| panic!("{} is not listed", method.full_name()));
            if let Need::Database(_, path) = need {
                let mut message = method.input();
                for name in path.split('.') {
                    let field = message.get_field_by_name(name).expect(path);
                    if let Some(inner) = field.kind().as_message() {
                        message = inner.clone();
                    }
                }
            }
            seen += 1;
        }
        assert!(seen > 80, "only {seen} methods");
        assert_eq!(of_grpc("stela.tablet.Tablet", "New"), None);
        assert_eq!(of_grpc("other.Service", "Get"), None);
    }

    #[test]
    fn routes_need_roles_in_their_database() {
        let need =
            |method, path| of_http(method, path).map(|(need, db)| (need, db.unwrap_or("-".into())));
        let rows = |role, db: &str| Some((Need::Database(role, ""), db.to_owned()));
        assert_eq!(need("GET", "/dbs/a/tables/t/rows"), rows(Reader, "a"));
        assert_eq!(need("POST", "/dbs/a%20b/tables/t/rows"), rows(Writer, "a b"));
        assert_eq!(need("POST", "/tables"), rows(Operator, ""));
        assert_eq!(need("DELETE", "/tables/t"), rows(Operator, ""));
        assert_eq!(need("PATCH", "/tables/t"), rows(Operator, ""));
        assert_eq!(need("DELETE", "/tables/t/rows"), rows(Writer, ""));
        assert_eq!(need("PUT", "/dbs/a/tables/t"), rows(Writer, "a"));
        assert_eq!(need("DELETE", "/dbs/a"), Some((Need::Cluster(Operator), "-".into())));
        for unknown in ["/", "/other", "/dbs/%zz/tables", "/dbs/a/other"] {
            assert_eq!(need("GET", unknown), None, "{unknown}");
        }
    }
}
