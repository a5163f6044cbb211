//! The permission that each gRPC method needs. [`Route`](super::Route) lists those of the HTTP routes.
//!
//! **Invariant**: unlisted methods are rejected. A test checks that every method in the protobuf files is listed.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use stela_types::access::Role::{self, Admin, Operator, Reader, Writer};

use crate::descriptors::POOL;

/// Streaming methods, whose duration is not a meaningful latency.
const STREAMING_METHODS: [&str; 10] = [
    "Copy",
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

/// Returns the metric label of a request, or `None` if its latency is not recorded.
#[must_use]
pub fn label(path: &str) -> Option<&'static str> {
    static NAMES: OnceLock<BTreeMap<String, &'static str>> = OnceLock::new();
    let names = NAMES.get_or_init(|| {
        let methods = POOL.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let path = |method: prost_reflect::MethodDescriptor| {
            let name: &'static str = method.name().to_owned().leak();
            (format!("/{}/{name}", method.parent_service().full_name()), name)
        };
        methods.map(path).collect()
    });

    // HTTP paths contain names that users choose, so they share a few fixed labels.
    let name = match names.get(path) {
        Some(name) => name,
        None => match path.split('/').nth(1).unwrap_or_default() {
            "dbs" | "tables" if path.ends_with("/watch") => return None,
            "dbs" | "tables" | "features" | "write" | "api" => "http",
            "console" => "console",
            "NameServer" | "TabletServer" => "tool",
            _ => "other",
        },
    };
    (!STREAMING_METHODS.contains(&name)).then_some(name)
}

/// The permission that a method or route requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequiredAccess {
    /// No authentication is required.
    Nothing,
    /// Any authenticated caller is allowed.
    Login,
    /// The caller must be a server of the cluster.
    Peer,
    /// The caller must be a server of another cluster that knows the replication secret, if one is required.
    OtherCluster,
    /// A role in the database of the table that the request names by id. The tablet checks it.
    Table(Role),
    /// A role for the database in this field of the message, or in the URL if the field's name is empty.
    Database(Role, &'static str),
    /// A role for all databases.
    Cluster(Role),
}

impl RequiredAccess {
    /// Returns whether a call changes the cluster or its tables. Such calls are audited.
    #[must_use]
    pub fn is_administrative(self) -> bool {
        matches!(self, Self::Database(role, _) | Self::Cluster(role) if role >= Operator)
    }
}

/// Returns the permission that a gRPC method requires, or `None` if the method is unknown.
#[must_use]
pub fn grpc_requirement(service: &str, method: &str) -> Option<RequiredAccess> {
    Some(match service {
        "grpc.health.v1.Health" => RequiredAccess::Nothing,
        "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection" => {
            RequiredAccess::Login
        }
        "stela.raft.Raft" | "stela.heartbeat.Registry" | "stela.replication.Replication" => {
            RequiredAccess::Peer
        }
        "stela.standby.Sites" | "stela.standby.Source" => RequiredAccess::OtherCluster,
        "stela.nameserver.Nameserver" => nameserver_requirement(method)?,
        "stela.tablet.Tablet" => tablet_requirement(method)?,
        _ => return None,
    })
}

fn nameserver_requirement(method: &str) -> Option<RequiredAccess> {
    Some(match method {
        // The change may have revoked the caller's credentials.
        "ConfirmAccessChange" => RequiredAccess::Nothing,
        "Cluster" | "ShowDb" | "ShowQuotas" | "ShowReplication" => RequiredAccess::Login,
        "ShowTable" => RequiredAccess::Database(Reader, "db"),
        "UseDb" => RequiredAccess::Database(Reader, "name"),
        "CreateTable" => RequiredAccess::Database(Operator, "table.db"),
        "DropTable" | "SetTable" | "SetTableDefaults" | "SplitTable" => RequiredAccess::Database(Operator, "db"),
        "AlterTable" | "Undrop" => RequiredAccess::Database(Operator, "table.db"),
        "ShowTablet" | "ShowOpStatus" | "ConfGet" | "Candidates" | "ShowJobs" | "ShowLevel"
        | "Members" | "ShowPlacement" | "PlanJob" | "CheckStop" | "ShowTimeline" => RequiredAccess::Cluster(Reader),
        "ConfSet" | "SetQuota" | "CreateDb" | "DropDb" | "ChangeLeader" | "Elect" | "AddReplica"
        | "DelReplica" | "Migrate" | "OfflineEndpoint" | "RecoverEndpoint" | "RecoverTable"
        | "UpdateTableAlive" | "SetTablePartition" | "MakeSnapshot" | "CancelOp" | "DeleteOp"
        | "SetSdkEndpoint" | "StartJob" | "CancelJob" | "RaiseLevel" | "HoldLevel"
        | "ChangeMembers" | "ForgetTablet" | "BeginRestore" | "EndRestore" | "AdoptTable"
        // Only an admin may replicate users.
        | "ChangeReplication"
        // Only an admin receives password hashes.
        | "SaveMetadata" => RequiredAccess::Cluster(Operator),
        "ShowAccess" | "SetAccess" | "ChangeUser" => RequiredAccess::Cluster(Admin),
        _ => return None,
    })
}

fn tablet_requirement(method: &str) -> Option<RequiredAccess> {
    Some(match method {
        "Identity" => RequiredAccess::Login,
        // Each call within a session is authorized separately.
        "Get" | "Scan" | "Count" | "Traverse" | "Changes" | "Aggregate" | "ScanColumns"
        | "Session" => RequiredAccess::Table(Reader),
        "Put" | "Delete" | "PutIfNewest" => RequiredAccess::Table(Writer),
        "GetTableStatus" | "GetFollower" | "TableSchema" => RequiredAccess::Cluster(Reader),
        "MakeSnapshot" | "FillIndex" | "LostList" | "LostRead" | "LostRemove" | "LoadTable"
        | "DropReplica" | "PauseSnapshot" | "RecoverSnapshot" | "SendSnapshot" | "SetExpire"
        | "Backup" | "Restore" | "VerifyStandby" | "MergeRuns" | "LogExpiry" => {
            RequiredAccess::Cluster(Operator)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_is_listed_and_names_a_field_that_exists() {
        let mut seen = 0;
        for method in POOL.services().flat_map(|s| s.methods().collect::<Vec<_>>()) {
            let service = method.parent_service().full_name().to_owned();
            let need = grpc_requirement(&service, method.name());
            let need = need.unwrap_or_else(|| panic!("{} is not listed", method.full_name()));

            if let RequiredAccess::Database(_, path) = need {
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

        assert_eq!(grpc_requirement("stela.tablet.Tablet", "New"), None);
        assert_eq!(grpc_requirement("other.Service", "Get"), None);
    }
}
