//! The permission that each RPC and HTTP route requires.

use std::collections::BTreeSet;

use anyhow::Result;
use prost_reflect::DescriptorPool;
use stela_common::guard::Route;

use self::Permission::{Global, InDb, Login};
use crate::cluster::Role as Server;

/// The permission that a call requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Permission {
    /// The call is open to everyone.
    None,
    /// Any authenticated user may make the call.
    Login,
    /// A minimum role in the target database: 1 is reader, 2 is writer and 3 is operator.
    InDb(u8),
    /// A minimum role in all databases. The ranks are the same, and 4 is admin.
    Global(u8),
    /// Only servers may make the call.
    Server,
}

/// Every RPC, with its required permission and the request field that names the database or table.
pub(super) const CALLS: [(&str, Permission, &str); 112] = [
    ("nameserver.Nameserver/Cluster", Login, ""),
    ("nameserver.Nameserver/ShowDb", Login, ""),
    ("nameserver.Nameserver/ShowQuotas", Login, ""),
    ("nameserver.Nameserver/ShowReplication", Login, ""),
    ("nameserver.Nameserver/ShowTable", InDb(1), "db"),
    ("nameserver.Nameserver/UseDb", InDb(1), "name"),
    ("nameserver.Nameserver/CreateTable", InDb(3), "table.db"),
    ("nameserver.Nameserver/DropTable", InDb(3), "db"),
    ("nameserver.Nameserver/SetTable", InDb(3), "db"),
    ("nameserver.Nameserver/SetTableDefaults", InDb(3), "db"),
    ("nameserver.Nameserver/AlterTable", InDb(3), "table.db"),
    ("nameserver.Nameserver/SplitTable", InDb(3), "db"),
    ("nameserver.Nameserver/Undrop", InDb(3), "table.db"),
    ("nameserver.Nameserver/ShowTablet", Global(1), ""),
    ("nameserver.Nameserver/ShowOpStatus", Global(1), ""),
    ("nameserver.Nameserver/ConfGet", Global(1), ""),
    ("nameserver.Nameserver/Candidates", Global(1), ""),
    ("nameserver.Nameserver/ShowJobs", Global(1), ""),
    ("nameserver.Nameserver/ShowTimeline", Global(1), ""),
    ("nameserver.Nameserver/ShowLevel", Global(1), ""),
    ("nameserver.Nameserver/Members", Global(1), ""),
    ("nameserver.Nameserver/ShowPlacement", Global(1), ""),
    ("nameserver.Nameserver/PlanJob", Global(1), ""),
    ("nameserver.Nameserver/CheckStop", Global(1), ""),
    ("nameserver.Nameserver/ConfSet", Global(3), ""),
    ("nameserver.Nameserver/SetQuota", Global(3), ""),
    ("nameserver.Nameserver/CreateDb", Global(3), ""),
    ("nameserver.Nameserver/DropDb", Global(3), ""),
    ("nameserver.Nameserver/ChangeLeader", Global(3), ""),
    ("nameserver.Nameserver/Elect", Global(3), ""),
    ("nameserver.Nameserver/AddReplica", Global(3), ""),
    ("nameserver.Nameserver/DelReplica", Global(3), ""),
    ("nameserver.Nameserver/Migrate", Global(3), ""),
    ("nameserver.Nameserver/OfflineEndpoint", Global(3), ""),
    ("nameserver.Nameserver/RecoverEndpoint", Global(3), ""),
    ("nameserver.Nameserver/RecoverTable", Global(3), ""),
    ("nameserver.Nameserver/UpdateTableAlive", Global(3), ""),
    ("nameserver.Nameserver/SetTablePartition", Global(3), ""),
    ("nameserver.Nameserver/MakeSnapshot", Global(3), ""),
    ("nameserver.Nameserver/CancelOp", Global(3), ""),
    ("nameserver.Nameserver/DeleteOp", Global(3), ""),
    ("nameserver.Nameserver/SetSdkEndpoint", Global(3), ""),
    ("nameserver.Nameserver/StartJob", Global(3), ""),
    ("nameserver.Nameserver/CancelJob", Global(3), ""),
    ("nameserver.Nameserver/RaiseLevel", Global(3), ""),
    ("nameserver.Nameserver/HoldLevel", Global(3), ""),
    ("nameserver.Nameserver/ChangeReplication", Global(3), ""),
    ("nameserver.Nameserver/ChangeMembers", Global(3), ""),
    ("nameserver.Nameserver/ForgetTablet", Global(3), ""),
    ("nameserver.Nameserver/BeginRestore", Global(3), ""),
    ("nameserver.Nameserver/EndRestore", Global(3), ""),
    ("nameserver.Nameserver/AdoptTable", Global(3), ""),
    ("nameserver.Nameserver/SaveMetadata", Global(3), ""),
    ("nameserver.Nameserver/ShowAccess", Global(4), ""),
    ("nameserver.Nameserver/SetAccess", Global(4), ""),
    ("nameserver.Nameserver/ChangeUser", Global(4), ""),
    ("nameserver.Nameserver/ConfirmAccessChange", Permission::None, ""),
    ("heartbeat.Registry/Register", Permission::Server, ""),
    ("heartbeat.Registry/Heartbeat", Permission::Server, ""),
    ("heartbeat.Registry/ChangeInSync", Permission::Server, ""),
    ("raft.Raft/AppendEntries", Permission::Server, ""),
    ("raft.Raft/Vote", Permission::Server, ""),
    ("raft.Raft/PreVote", Permission::Server, ""),
    ("raft.Raft/CurrentVote", Permission::Server, ""),
    ("raft.Raft/InstallSnapshot", Permission::Server, ""),
    ("raft.Raft/Introduce", Permission::Server, ""),
    ("raft.Raft/Forward", Permission::Server, ""),
    ("raft.Raft/ReadIndex", Permission::Server, ""),
    ("raft.Raft/Reach", Permission::Server, ""),
    ("raft.Raft/Digest", Permission::Server, ""),
    ("raft.Raft/State", Permission::Server, ""),
    ("raft.Raft/Lead", Permission::Server, ""),
    ("raft.Raft/Hold", Permission::Server, ""),
    ("replication.Replication/Stream", Permission::Server, ""),
    ("replication.Replication/Fetch", Permission::Server, ""),
    ("replication.Replication/Compare", Permission::Server, ""),
    ("tablet.Tablet/Identity", Login, ""),
    ("tablet.Tablet/Get", InDb(1), "target.tid"),
    ("tablet.Tablet/Scan", InDb(1), "target.tid"),
    ("tablet.Tablet/Count", InDb(1), "target.tid"),
    ("tablet.Tablet/Traverse", InDb(1), "target.tid"),
    ("tablet.Tablet/Changes", InDb(1), "target.tid"),
    ("tablet.Tablet/Aggregate", InDb(1), "target.tid"),
    ("tablet.Tablet/ScanColumns", InDb(1), "target.tid"),
    ("tablet.Tablet/Put", InDb(2), "target.tid"),
    ("tablet.Tablet/Delete", InDb(2), "target.tid"),
    ("tablet.Tablet/PutIfNewest", InDb(2), "put.target.tid"),
    ("tablet.Tablet/Session", Login, ""),
    ("tablet.Tablet/GetTableStatus", Global(1), ""),
    ("tablet.Tablet/GetFollower", Global(1), ""),
    ("tablet.Tablet/TableSchema", Global(1), ""),
    ("tablet.Tablet/MakeSnapshot", Global(3), ""),
    ("tablet.Tablet/MergeRuns", Global(3), ""),
    ("tablet.Tablet/LogExpiry", Global(3), ""),
    ("tablet.Tablet/FillIndex", Global(3), ""),
    ("tablet.Tablet/LostList", Global(3), ""),
    ("tablet.Tablet/LostRead", Global(3), ""),
    ("tablet.Tablet/LostRemove", Global(3), ""),
    ("tablet.Tablet/LoadTable", Global(3), ""),
    ("tablet.Tablet/DropReplica", Global(3), ""),
    ("tablet.Tablet/PauseSnapshot", Global(3), ""),
    ("tablet.Tablet/RecoverSnapshot", Global(3), ""),
    ("tablet.Tablet/SendSnapshot", Global(3), ""),
    ("tablet.Tablet/SetExpire", Global(3), ""),
    ("tablet.Tablet/Backup", Global(3), ""),
    ("tablet.Tablet/VerifyStandby", Global(3), ""),
    ("standby.Sites/Join", Permission::Server, ""),
    ("standby.Sites/Leave", Permission::Server, ""),
    ("standby.Sites/Exchange", Permission::Server, ""),
    ("standby.Source/Fetch", Permission::Server, ""),
    ("standby.Source/Copy", Permission::Server, ""),
    ("standby.Source/Checksum", Permission::Server, ""),
];

/// Every HTTP route, with its required permission and, if only one kind of server has the route, that kind.
pub(super) const ROUTES: [(&str, &str, Permission, Option<Server>); 40] = [
    ("POST", "/write?db={db}", InDb(2), None),
    ("POST", "/api/v2/write?bucket={db}", InDb(2), None),
    ("POST", "/query", Login, None),
    ("GET", "/query", Login, None),
    ("GET", "/ping", Permission::None, None),
    ("POST", "/dbs/{db}/features", InDb(1), None),
    ("GET", "/health", Permission::None, None),
    ("GET", "/", Permission::None, None),
    ("GET", "/livez", Permission::None, None),
    ("GET", "/readyz", Permission::None, None),
    ("GET", "/openapi.json", Permission::None, None),
    ("GET", "/metrics", Login, None),
    ("GET", "/log", Global(1), None),
    ("PUT", "/log", Global(3), None),
    ("POST", "/log", Global(3), None),
    ("GET", "/console", Global(1), Some(Server::Nameserver)),
    ("GET", "/console/", Global(1), Some(Server::Nameserver)),
    ("GET", "/console/{file}", Global(1), Some(Server::Nameserver)),
    ("POST", "/NameServer/ShowTable", Global(1), Some(Server::Nameserver)),
    ("POST", "/TabletServer/LoadTable", Global(3), Some(Server::Tablet)),
    ("GET", "/dbs", Login, None),
    ("POST", "/refresh", Login, None),
    ("POST", "/dbs", Global(3), None),
    ("GET", "/dbs/{db}", InDb(1), None),
    ("PATCH", "/dbs/{db}", InDb(3), None),
    ("DELETE", "/dbs/{db}", Global(3), None),
    ("GET", "/dbs/{db}/tables", InDb(1), None),
    ("POST", "/dbs/{db}/tables", InDb(3), None),
    ("GET", "/dbs/{db}/tables/{table}", InDb(1), None),
    ("PUT", "/dbs/{db}/tables/{table}", InDb(2), None),
    ("PATCH", "/dbs/{db}/tables/{table}", InDb(3), None),
    ("DELETE", "/dbs/{db}/tables/{table}", InDb(3), None),
    ("GET", "/dbs/{db}/tables/{table}/rows", InDb(1), None),
    ("POST", "/dbs/{db}/tables/{table}/rows", InDb(2), None),
    ("PUT", "/dbs/{db}/tables/{table}/rows", InDb(2), None),
    ("DELETE", "/dbs/{db}/tables/{table}/rows", InDb(2), None),
    ("GET", "/dbs/{db}/tables/{table}/count", InDb(1), None),
    ("GET", "/dbs/{db}/tables/{table}/watch", InDb(1), None),
    ("GET", "/tables", Global(1), None),
    ("GET", "/unknown", Permission::Server, None),
];

/// Returns the gRPC methods and HTTP routes that are missing from [`CALLS`] and [`ROUTES`].
pub(super) fn unlisted_calls() -> Result<Vec<String>> {
    let pool = DescriptorPool::decode(stela_proto::DESCRIPTOR)?;
    let listed_calls: BTreeSet<String> =
        CALLS.iter().map(|(path, ..)| format!("stela.{path}")).collect();
    let calls = pool.services().flat_map(|service| {
        let name = |method: prost_reflect::MethodDescriptor| {
            format!("{}/{}", method.parent_service().full_name(), method.name())
        };
        service.methods().map(name).collect::<Vec<_>>()
    });
    let mut missing: Vec<String> = calls.filter(|call| !listed_calls.contains(call)).collect();
    // `Restore` has no entry of its own. It requires the same permission as `Backup`.
    missing.retain(|call| call != "stela.tablet.Tablet/Restore");

    for route in Route::ALL {
        let method = route.method();
        let path = route.path();
        let is_listed = ROUTES.iter().any(|(listed_method, uri, ..)| {
            *listed_method == method.as_str() && uri.split('?').next() == Some(path)
        });
        if !is_listed {
            missing.push(format!("{method} {path}"));
        }
    }
    Ok(missing)
}
