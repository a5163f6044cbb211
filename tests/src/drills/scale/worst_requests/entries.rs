//! Checks the cases against the tables of HTTP routes and gRPC methods, so that no entry point can be added without its
//! most expensive request.

use anyhow::{Result, ensure};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use stela_common::guard::Route;
use stela_common::guard::methods::{RequiredAccess, grpc_requirement};

use super::call::Entry;
use super::tables::Tables;
use super::{Case, grpc, http};

/// The methods whose work does not depend on the size of their message, apart from decoding it, and that read no rows
/// for their caller. Those that read rows for a backup, a merge or a backfill run in the background, within its limits.
const METHODS_WITH_FIXED_WORK: &str = "
    Cluster ShowDb ShowQuotas ShowReplication ShowTable UseDb CreateTable DropTable SetTable AlterTable Undrop ShowTablet
    ShowOpStatus ConfGet Candidates ShowJobs ShowLevel Members ShowPlacement PlanJob
    CheckStop ConfSet SetQuota CreateDb DropDb
    ChangeLeader Elect AddReplica DelReplica Migrate OfflineEndpoint RecoverEndpoint RecoverTable UpdateTableAlive
    SetTablePartition MakeSnapshot CancelOp DeleteOp SetSdkEndpoint StartJob CancelJob RaiseLevel HoldLevel
    ChangeReplication ChangeMembers ForgetTablet BeginRestore EndRestore AdoptTable SaveMetadata ShowAccess SetAccess
    ChangeUser ConfirmAccessChange SetTableDefaults ShowTimeline SplitTable
    Identity GetTableStatus GetFollower TableSchema MergeRuns FillIndex LostList LostRead LostRemove LoadTable DropReplica
    PauseSnapshot RecoverSnapshot SendSnapshot SetExpire Backup Restore VerifyStandby LogExpiry";

/// Returns whether a route takes a body or reads rows. The match has no wildcard, so a new route must be classified.
fn needs_request(route: Route) -> bool {
    use Route::*;
    match route {
        CreateDatabase | CreateTable | AlterTable | PutOpenmldbRows | ReadRows | WriteRows
        | CompareAndPut | DeleteRows | CountRows | WatchRows | ComputeFeatures | InfluxWrite
        | InfluxWriteV2 | InfluxQuery | InfluxReadQuery | PutLogFilter | PostLogFilter
        | ToolShowTable | ToolLoadTable | AlterDatabase => true,
        ListDatabases | DropDatabase | Refresh | ListTables | ShowTable | DropTable
        | InfluxPing | OpenApi | Health | Liveness | Readiness | Metrics | GetLogFilter | Root
        | Console | ConsoleIndex | ConsoleFile | ShowDatabase => false,
    }
}

/// Returns the methods that clients may call. Servers have limits of their own for each other's calls.
fn client_methods() -> Vec<MethodDescriptor> {
    let pool = DescriptorPool::decode(stela_proto::DESCRIPTOR).unwrap_or_default();
    let is_for_clients = |method: &MethodDescriptor| {
        let need = grpc_requirement(method.parent_service().full_name(), method.name());
        !matches!(need, Some(RequiredAccess::Peer | RequiredAccess::OtherCluster))
    };
    let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    methods.filter(is_for_clients).collect()
}

pub(super) fn methods_with_fixed_work() -> Vec<MethodDescriptor> {
    let is_listed = |method: &MethodDescriptor| {
        METHODS_WITH_FIXED_WORK.split_whitespace().any(|name| name == method.name())
    };
    client_methods().into_iter().filter(is_listed).collect()
}

pub(super) fn path_of(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

/// Returns all cases, or an error that names the entry points for which none has a request.
pub(super) fn all_cases() -> Result<Vec<&'static Case>> {
    let cases: Vec<&Case> = http::CASES.iter().chain(grpc::CASES).collect();
    let missing = entries_without_request(&cases);
    ensure!(
        missing.is_empty(),
        "add the most expensive request of these to the drill worst-requests: {missing:?}"
    );
    Ok(cases)
}

fn entries_without_request(cases: &[&Case]) -> Vec<Entry> {
    let routes =
        Route::ALL.iter().filter(|route| needs_request(**route)).map(|route| Entry::Http(*route));
    let methods = client_methods().into_iter().map(|method| Entry::Grpc(path_of(&method)));

    let mut missing: Vec<Entry> = routes.chain(methods).collect();
    for case in cases {
        let calls = (case.build)(&Tables::default());
        missing.retain(|entry| calls.iter().all(|call| call.entry != *entry));
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_and_method_has_its_most_expensive_request() {
        all_cases().unwrap();
    }

    #[test]
    fn an_entry_without_a_request_is_reported() {
        let missing = entries_without_request(&[]);

        assert!(missing.contains(&Entry::Http(Route::ComputeFeatures)));
        assert!(missing.contains(&Entry::Grpc("/stela.tablet.Tablet/Aggregate".into())));
    }
}
