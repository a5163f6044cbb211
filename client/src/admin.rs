//! Requests to the nameservers.
//!
//! Invariant: a retry repeats the request with the same id, so it is applied once. The meta group remembers only the
//! answer to the last request of each number of a client, so requests at the same time have different numbers.

use std::sync::Arc;
use std::time::Instant;

use stela_proto::nameserver as pb;
use stela_proto::nameserver::change_members_request::Change;

use super::Shared;
use super::nameservers::Client;
use super::requests::Sending;
use stela_types::code::{Code, Refusal};
use stela_types::schema::{self, OptionChanges};
use stela_types::table::{Ack, Read, Sync, Table};
use stela_types::wire;

/// Changes to the options of a table. Options that are `None` stay as they are.
///
/// Programs build this type field by field, so it never gets another field. [`OptionChanges`] has all options.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TableOptions {
    /// Which replicas must have a write before it is acknowledged.
    pub ack: Option<Ack>,
    /// When a replica syncs a write to disk.
    pub sync: Option<Sync>,
    /// The number of replicas that must be in sync. With fewer, writes are refused.
    pub min_insync: Option<u32>,
    /// How the leader makes sure that its reads are linearizable.
    pub read: Option<Read>,
}

impl From<TableOptions> for OptionChanges {
    #[allow(clippy::needless_update, reason = "newer options stay as they are")]
    fn from(o: TableOptions) -> Self {
        Self { ack: o.ack, sync: o.sync, min_insync: o.min_insync, read: o.read, ..Self::default() }
    }
}

/// Requests to the nameservers. If a nameserver does not answer, the request goes to the next one, until the client's
/// timeout. The replies are the messages of the protocol; their status is always a success. Endpoints are `host:port`,
/// and an empty `db` means a table of no database.
#[derive(Clone)]
pub struct Admin(pub(super) Arc<Shared>);

// Each request has a function `send` that is not async: it is compiled once, here, and not again in each crate that awaits
// the request.

/// The name of a call. The closure lets the compiler check that the call has these messages, and is never used.
macro_rules! call {
    ($call:ident($request:ident) -> $reply:ident) => {{
        let _ = |mut client: Client, request: pb::$request| async move {
            let _: Result<tonic::Response<pb::$reply>, _> = client.$call(request).await;
        };
        stringify!($call)
    }};
}

macro_rules! reads {
    ($($(#[$doc:meta])* $name:ident($($arg:ident: $type:ty),*) -> $reply:ident
        = $call:ident(pb::$request:ident { $($field:tt)* });)*) => {
        $($(#[$doc])*
        ///
        /// # Errors
        /// The refusal of the nameserver, or [`RpcFailed`](stela_types::code::Code::RpcFailed) if none answers within the
        /// client's timeout.
        pub async fn $name(&self, $($arg: $type),*) -> Result<pb::$reply, Refusal> {
            fn send(this: &Admin, request: pb::$request) -> Sending<'_, Result<pb::$reply, Refusal>> {
                let call = call!($call($request) -> $reply);
                this.0.nameservers.ask(false, this.deadline(), call, &request)
            }
            send(self, pb::$request { $($field)* }).await
        })*
    };
}

macro_rules! writes {
    ($($(#[$doc:meta])* $name:ident($($arg:ident: $type:ty),*)
        = $call:ident(|$id:ident| pb::$request:ident { $($field:tt)* });)*) => {
        $($(#[$doc])*
        ///
        /// # Errors
        /// The refusal of the nameserver. [`RpcFailed`](stela_types::code::Code::RpcFailed) if none was reached within the
        /// client's timeout, and [`SetFailed`](stela_types::code::Code::SetFailed) if the change may have been applied.
        pub async fn $name(&self, $($arg: $type),*) -> Result<pb::WriteReply, Refusal> {
            fn send(this: &Admin, request: pb::$request) -> Sending<'_, Result<pb::WriteReply, Refusal>> {
                let call = call!($call($request) -> WriteReply);
                this.0.nameservers.ask(true, this.deadline(), call, &request)
            }
            let id = self.0.request_ids.next();
            let $id = Some(id);
            let reply = send(self, pb::$request { $($field)* }).await;
            self.0.request_ids.release(id);
            reply
        })*
    };
}

impl Admin {
    fn deadline(&self) -> Instant {
        Instant::now() + self.0.timeout
    }

    reads! {
        /// Returns the name of the cluster and its nameservers.
        cluster() -> ClusterReply = cluster(pb::ClusterRequest {});
        /// Returns all tablets.
        show_tablet() -> ShowTabletReply = show_tablet(pb::ShowTabletRequest {});
        /// Returns the recorded operations. An empty `db` or `name` and a `pid` of `None` match all.
        show_op_status(db: &str, name: &str, pid: Option<u32>) -> ShowOpStatusReply
            = show_op_status(pb::ShowOpStatusRequest { db: db.into(), name: name.into(), pid });
        /// Returns one setting, or all if `key` is empty.
        conf_get(key: &str) -> ConfGetReply = conf_get(pb::ConfGetRequest { key: key.into() });
        /// Returns the names of all databases.
        show_db() -> ShowDbReply = show_db(pb::ShowDbRequest {});
        /// Returns what is known of each replica of a partition, to choose one for [`elect`](Self::elect) (R16).
        candidates(db: &str, name: &str, pid: u32) -> CandidatesReply
            = candidates(pb::CandidatesRequest { db: db.into(), name: name.into(), pid });
        /// Returns one job over many partitions, or all recorded ones if `id` is 0.
        show_jobs(id: u64) -> ShowJobsReply = show_jobs(pb::JobRequest { id, request: None });
        /// Returns the nameservers as the leading one sees them.
        members() -> MembersReply = members(pb::MembersRequest {});
        /// Raises the format level now, without waiting for offline tablets.
        raise_level() -> WriteReply = raise_level(pb::RaiseLevelRequest {});
        /// Returns the users, and whether they have to log in.
        show_access() -> ShowAccessReply = show_access(pb::ShowAccessRequest {});
        /// Succeeds if the database exists.
        use_db(name: &str) -> WriteReply = use_db(pb::DbRequest { name: name.into(), request: None });
    }

    /// Asks each nameserver for the format level in force and the level that each process supports. Returns the
    /// endpoint and the answer of each. Nameservers of the first release do not know this request and refuse it.
    pub async fn show_level(&self) -> Vec<(String, Result<pb::ShowLevelReply, Refusal>)> {
        fn send(this: &Admin) -> Sending<'_, Vec<(String, Result<pb::ShowLevelReply, Refusal>)>> {
            let call = call!(show_level(ShowLevelRequest) -> ShowLevelReply);
            Box::pin(this.0.nameservers.ask_each(this.deadline(), call, &pb::ShowLevelRequest {}))
        }
        send(self).await
    }

    /// Tells each nameserver to keep the format level (`true`), or to let it rise again (`false`). Returns the endpoint
    /// and the answer of each. If `spreads` is set in one of them, the nameservers that were not reached hear of it.
    pub async fn hold_level(&self, hold: bool) -> Vec<(String, Result<pb::WriteReply, Refusal>)> {
        type Answers = Vec<(String, Result<pb::WriteReply, Refusal>)>;
        fn send(this: &Admin, hold: bool) -> Sending<'_, Answers> {
            let call = call!(hold_level(HoldLevelRequest) -> WriteReply);
            Box::pin(async move {
                let request = pb::HoldLevelRequest { hold };
                this.0.nameservers.ask_each(this.deadline(), call, &request).await
            })
        }
        send(self, hold).await
    }

    /// Creates, changes or removes a user.
    ///
    /// # Errors
    /// The refusal of the nameserver, with the reason.
    pub async fn change_user(
        &self,
        request: pb::ChangeUserRequest,
    ) -> Result<pb::ChangeUserReply, Refusal> {
        type Answer = Result<pb::ChangeUserReply, Refusal>;
        fn send(this: &Admin, request: pb::ChangeUserRequest) -> Sending<'_, Answer> {
            let call = call!(change_user(ChangeUserRequest) -> ChangeUserReply);
            this.0.nameservers.ask(true, this.deadline(), call, &request)
        }
        let id = self.0.request_ids.next();
        let reply = send(self, pb::ChangeUserRequest { request: Some(id), ..request }).await;
        self.0.request_ids.release(id);
        reply
    }

    /// Changes which nameservers vote, or which one leads.
    ///
    /// # Errors
    /// The refusal of the leading nameserver, with the reason.
    pub async fn change_members(
        &self,
        request: pb::ChangeMembersRequest,
    ) -> Result<pb::WriteReply, Refusal> {
        type Answer = Result<pb::WriteReply, Refusal>;
        fn send(this: &Admin, request: pb::ChangeMembersRequest) -> Sending<'_, Answer> {
            let call = call!(change_members(ChangeMembersRequest) -> WriteReply);
            this.0.nameservers.ask(true, this.deadline(), call, &request)
        }
        let is_done = async || {
            let members = self.members().await.ok()?.members;
            Some(are_changed(&members, &request))
        };
        let before = is_done().await;
        let reply = send(self, request.clone()).await;
        // If the answer to the first attempt was lost, its repetition finds nothing left to do, and is refused.
        let only_answer_was_lost =
            reply.is_err() && before == Some(false) && is_done().await == Some(true);
        if only_answer_was_lost { Ok(pb::WriteReply::default()) } else { reply }
    }

    /// Returns tables with their partitions and replicas: one table, all tables of a database if `name` is empty, or
    /// all tables if `all_databases` is set. A long result is collected from several replies. It has every change that
    /// was acknowledged before the call, but is no snapshot of one moment.
    ///
    /// # Errors
    /// The refusal of the nameserver, or [`RpcFailed`](Code::RpcFailed) if none answers within the client's timeout.
    pub async fn show_table(
        &self,
        db: &str,
        name: &str,
        all_databases: bool,
    ) -> Result<pb::ShowTableReply, Refusal> {
        self.show_tables(pb::ShowTableRequest {
            db: db.into(),
            name: name.into(),
            all_databases,
            ..Default::default()
        })
        .await
    }

    /// Returns the dropped tables of all databases that can be brought back.
    ///
    /// # Errors
    /// The same as [`show_table`](Self::show_table).
    pub async fn show_dropped(&self) -> Result<pb::ShowTableReply, Refusal> {
        let (all_databases, dropped) = (true, true);
        self.show_tables(pb::ShowTableRequest { all_databases, dropped, ..Default::default() })
            .await
    }

    /// Like [`show_dropped`](Self::show_dropped), for a user who has a role in one database.
    ///
    /// # Errors
    /// The same as [`show_table`](Self::show_table).
    pub async fn show_dropped_in(&self, db: &str) -> Result<pb::ShowTableReply, Refusal> {
        self.show_tables(pb::ShowTableRequest {
            db: db.into(),
            dropped: true,
            ..Default::default()
        })
        .await
    }

    /// Returns the table with that number, which is being restored.
    ///
    /// # Errors
    /// The same as [`show_table`](Self::show_table).
    pub async fn show_restoring(&self, tid: u32) -> Result<pb::ShowTableReply, Refusal> {
        self.show_tables(pb::ShowTableRequest { restoring: tid, ..Default::default() }).await
    }

    /// Returns the whole metadata of the cluster, as `stela cluster restore` takes it.
    ///
    /// # Errors
    /// The same as [`show_table`](Self::show_table).
    pub async fn metadata(&self) -> Result<pb::MetadataPart, Refusal> {
        self.saved_metadata(true).await
    }

    /// The same; `passwords`: with the hashes of passwords and tokens, if the user is an admin.
    ///
    /// # Errors
    /// The same as [`show_table`](Self::show_table).
    pub async fn saved_metadata(&self, passwords: bool) -> Result<pb::MetadataPart, Refusal> {
        fn send(
            this: &Admin,
            without_passwords: bool,
        ) -> Sending<'_, Result<pb::MetadataPart, Refusal>> {
            Box::pin(this.0.nameservers.collect(this.deadline(), move |mut client| {
                Box::pin(async move {
                    let request = pb::SaveMetadataRequest { without_passwords };
                    let mut parts = client.save_metadata(request).await?.into_inner();
                    let (mut all, mut data) = (pb::MetadataPart::default(), Vec::new());
                    while let Some(part) = parts.message().await? {
                        data.extend_from_slice(&part.data);
                        all.access += &part.access;
                        all.without_passwords = part.without_passwords;
                        all.status = part.status;
                    }
                    Ok(pb::MetadataPart { data: data.into(), ..all })
                })
            }))
        }
        send(self, !passwords).await
    }

    fn show_tables(
        &self,
        asked: pb::ShowTableRequest,
    ) -> Sending<'_, Result<pb::ShowTableReply, Refusal>> {
        Box::pin(self.collect_tables(asked))
    }

    async fn collect_tables(
        &self,
        asked: pb::ShowTableRequest,
    ) -> Result<pb::ShowTableReply, Refusal> {
        let deadline = self.deadline();
        let mut all = pb::ShowTableReply::default();
        let mut after = Some(pb::TableName::default());
        while after.is_some() {
            let request = pb::ShowTableRequest { after, ..asked.clone() };
            let next = self.0.nameservers.ask(false, deadline, "show_table", &request);
            after = wire::add_tables(&mut all, next.await?);
        }
        Ok(all)
    }

    /// Returns whether the tablet at `endpoint` leads a partition, according to the nameservers.
    ///
    /// # Errors
    /// [`TableNotFound`](Code::TableNotFound) or [`PidNotFound`](Code::PidNotFound) if there is no such partition.
    /// Otherwise the same as [`show_table`](Self::show_table).
    pub async fn leads(&self, tid: u32, pid: u32, endpoint: &str) -> Result<bool, Refusal> {
        let tables = self.show_table("", "", true).await?.tables;
        let table = tables.iter().find(|t| t.table.as_ref().is_some_and(|t| t.tid == tid));
        let partition = table
            .ok_or(Code::TableNotFound)?
            .partitions
            .iter()
            .find(|p| p.pid == pid)
            .ok_or(Code::PidNotFound)?;
        Ok(partition.replicas.iter().any(|r| r.endpoint == endpoint && r.leader && r.alive))
    }

    /// [`create`](Self::create) for a definition with the options of the first release.
    ///
    /// # Errors
    /// The same.
    pub async fn create_table(&self, table: &Table) -> Result<pb::WriteReply, Refusal> {
        self.create(&table.into()).await
    }

    /// [`change_options`](Self::change_options) for the options of the first release.
    ///
    /// # Errors
    /// The same.
    pub async fn set_table(
        &self,
        db: &str,
        name: &str,
        options: TableOptions,
    ) -> Result<pb::WriteReply, Refusal> {
        self.change_options(db, name, &options.into()).await
    }

    writes! {
        /// Like [`change_leader`](Self::change_leader), with the table given by its number.
        hand_over(tid: u32, pid: u32, endpoint: &str)
            = change_leader(|request| pb::ChangeLeaderRequest {
                tid, pid, endpoint: endpoint.into(), request, ..Default::default()
            });
        /// Says whether users have to log in, and connections have to be encrypted. What is `None` does not change.
        set_access(on: Option<bool>, tls: Option<bool>)
            = set_access(|request| pb::SetAccessRequest { on, tls, request, users: String::new() });
        /// Gives the users of a backup, as JSON, to a cluster without any, and says whether they have to log in.
        bring_users(users: &str, on: Option<bool>)
            = set_access(|request| pb::SetAccessRequest {
                on, tls: None, request, users: users.into(),
            });
        /// Changes a setting.
        conf_set(key: &str, value: &str)
            = conf_set(|request| pb::ConfSetRequest { key: key.into(), value: value.into(), request });
        /// Creates a database.
        create_db(name: &str) = create_db(|request| pb::DbRequest { name: name.into(), request });
        /// Removes an empty database.
        drop_db(name: &str) = drop_db(|request| pb::DbRequest { name: name.into(), request });
        /// Creates a table. The cluster chooses its number and its creation index.
        create(table: &schema::Table)
            = create_table(|request| pb::CreateTableRequest { table: Some(table.into()), request });
        /// Changes the options of a table.
        change_options(db: &str, name: &str, changes: &OptionChanges)
            = set_table(|request| pb::SetTableRequest {
                db: db.into(), name: name.into(), request, ..changes.into()
            });
        /// Hands the leadership of a partition over to a replica (R12). If `endpoint` is empty, the cluster chooses
        /// one. The change is recorded when this returns, and done when `showopstatus` shows that the operation has
        /// ended.
        change_leader(db: &str, name: &str, pid: u32, endpoint: &str)
            = change_leader(|request| pb::ChangeLeaderRequest {
                db: db.into(), name: name.into(), pid, endpoint: endpoint.into(), request,
                ..Default::default()
            });
        /// The command `changeleader`. It is refused while `auto_failover` is on. A `candidate` of `None` is refused
        /// while the partition has a leader. If `candidate` is empty, the cluster chooses a replica.
        change_leader_by_hand(db: &str, name: &str, pid: u32, candidate: Option<&str>)
            = change_leader(|request| pb::ChangeLeaderRequest {
                db: db.into(), name: name.into(), pid, request, by_hand: true,
                endpoint: candidate.unwrap_or_default().into(),
                if_leaderless: candidate.is_none(),
                tid: 0,
            });
        /// The command `addreplica`: adds a replica of each partition on the tablet `endpoint`.
        add_replica(table: pb::TableName, pids: Vec<u32>, endpoint: &str)
            = add_replica(|request| pb::ReplicasRequest {
                table: Some(table), pids, endpoint: endpoint.into(), request,
            });
        /// The command `delreplica`: removes the replica of each partition from the tablet `endpoint`.
        del_replica(table: pb::TableName, pids: Vec<u32>, endpoint: &str)
            = del_replica(|request| pb::ReplicasRequest {
                table: Some(table), pids, endpoint: endpoint.into(), request,
            });
        /// The command `migrate`: moves replicas from the tablet `from` to the tablet `to`.
        migrate(from: &str, table: pb::TableName, pids: Vec<u32>, to: &str)
            = migrate(|request| pb::MigrateRequest {
                from: from.into(), table: Some(table), pids, to: to.into(), request,
            });
        /// The command `offlineendpoint`: takes a tablet out of its partitions, where another replica becomes the leader.
        /// `concurrency` (at most 8) has no effect: all partitions change at once.
        offline_endpoint(endpoint: &str, concurrency: u32)
            = offline_endpoint(|request| pb::EndpointRequest {
                endpoint: endpoint.into(), need_restore: false, concurrency, request,
            });
        /// The command `recoverendpoint`: takes back the replicas of a tablet that is online again. With `need_restore` it
        /// also leads the partitions again that it led before. `concurrency` (at most 8) limits the operations of each
        /// kind that run at a time; 0 means no limit.
        recover_endpoint(endpoint: &str, need_restore: bool, concurrency: u32)
            = recover_endpoint(|request| pb::EndpointRequest {
                endpoint: endpoint.into(), need_restore, concurrency, request,
            });
        /// The command `recovertable`: takes back the replica of one partition on the tablet `endpoint`.
        recover_table(table: pb::TableName, pid: u32, endpoint: &str)
            = recover_table(|request| pb::ReplicaRequest {
                table: Some(table), pid, endpoint: endpoint.into(), request,
            });
        /// The command `updatetablealive`: marks a replica as alive or not. A `pid` of `None` means all partitions of
        /// the table.
        update_table_alive(table: pb::TableName, pid: Option<u32>, endpoint: &str, alive: bool)
            = update_table_alive(|request| pb::AliveRequest {
                table: Some(table), pid, endpoint: endpoint.into(), alive, request,
            });
        /// The command `settablepartition`: sets the recorded state of the replicas of a partition.
        set_table_partition(table: pb::TableName, pid: u32, rows: Vec<pb::ReplicaState>)
            = set_table_partition(|request| pb::SetTablePartitionRequest {
                table: Some(table), pid, rows, request,
            });
        /// The command `makesnapshot`: makes a snapshot of a partition.
        make_snapshot(table: pb::TableName, pid: u32)
            = make_snapshot(|request| pb::PartitionRequest { table: Some(table), pid, request });
        /// The command `cancelop`: cancels an operation.
        cancel_op(id: u64) = cancel_op(|request| pb::OpRequest { id, request });
        /// The command `deleteop` for one operation: deletes its record.
        delete_op(id: u64) = delete_op(|request| pb::DeleteOpRequest {
            id, status: String::new(), db: String::new(), request,
        });
        /// The command `deleteop` for all operations of a database with the status `done`, `failed` or `canceled`.
        delete_ops(status: &str, db: &str) = delete_op(|request| pb::DeleteOpRequest {
            id: 0, status: status.into(), db: db.into(), request,
        });
        /// The commands `setttl`, `addtablefield`, `addindex` and `deleteindex`: change the definition of a table.
        alter_table(table: pb::TableName, change: pb::alter_table_request::Change)
            = alter_table(|request| pb::AlterTableRequest {
                table: Some(table), change: Some(change), request,
            });
        /// The command `setsdkendpoint`: records the address of a server for external clients. An empty `endpoint`
        /// removes it.
        set_sdk_endpoint(server: &str, endpoint: &str)
            = set_sdk_endpoint(|request| pb::SetSdkEndpointRequest {
                server: server.into(), endpoint: endpoint.into(), request,
            });
        /// Forgets a tablet that is offline and has no replicas.
        forget_tablet(endpoint: &str)
            = forget_tablet(|request| pb::EndpointRequest {
                endpoint: endpoint.into(), request, ..Default::default()
            });
        /// Starts a job over many partitions. `kind` is `recoverdata`, `scaleout`, `scalein`, `pre-upgrade` or
        /// `post-upgrade`. The reply has the number of the job.
        start_job(kind: &str, endpoints: &[String], allow_single_replica: bool)
            = start_job(|request| pb::StartJobRequest {
                kind: kind.into(), endpoints: endpoints.to_vec(), allow_single_replica, request,
            });
        /// Cancels a job. The steps that are done stay done.
        cancel_job(id: u64) = cancel_job(|request| pb::JobRequest { id, request });
        /// Makes a replica the leader although it may lack acknowledged writes (R16). `version` is that of the reply of
        /// [`candidates`](Self::candidates) on which the choice is based.
        elect(db: &str, name: &str, pid: u32, endpoint: &str, version: u64)
            = elect(|request| pb::ElectRequest {
                db: db.into(), name: name.into(), pid, endpoint: endpoint.into(), version, request,
            });
        /// Brings a dropped table back, as `name` or, if that is empty, under the name that it had.
        undrop(table: pb::TableName, name: &str)
            = undrop(|request| pb::UndropRequest { table: Some(table), name: name.into(), request });
        /// Adds the copies that tablets have and the metadata does not name, after the nameservers were lost. Their table
        /// is added if it is unknown.
        adopt_table(table: &schema::Table, partitions: Vec<pb::AdoptedPartition>)
            = adopt_table(|request| pb::AdoptTableRequest {
                table: Some(table.into()), partitions, request,
            });
        /// Creates a table that users do not see, so that its tablets can restore its rows.
        begin_restore(table: &schema::Table)
            = begin_restore(|request| pb::CreateTableRequest { table: Some(table.into()), request });
        /// Shows and serves restored tables.
        end_restore(tables: Vec<pb::RestoredTable>)
            = end_restore(|request| pb::EndRestoreRequest { tables, remove: 0, request });
        /// Removes a table that is being restored.
        give_up_restore(tid: u32)
            = end_restore(|request| pb::EndRestoreRequest { tables: Vec::new(), remove: tid, request });
        /// Drops a table. From format level 2 on, [`undrop`](Self::undrop) can bring it back for some time.
        drop_table(db: &str, name: &str)
            = drop_table(|request| pb::DropTableRequest { db: db.into(), name: name.into(), request });
    }
}

/// Whether the nameservers are as a change would make them.
fn are_changed(members: &[pb::MemberRow], request: &pb::ChangeMembersRequest) -> bool {
    let is_member =
        |name: &str| members.iter().any(|m| m.endpoint == name || m.id.to_string() == name);
    let votes = |endpoint: &str| members.iter().any(|m| m.voter && m.endpoint == endpoint);
    match request.change() {
        Change::Promote => votes(&request.endpoint),
        Change::Remove => !is_member(&request.endpoint),
        Change::Replace => votes(&request.endpoint) && !is_member(&request.instead_of),
        Change::Lead => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_the_nameservers_is_recognized_when_it_is_done() {
        let member = |id, voter| pb::MemberRow {
            id,
            endpoint: format!("n{id}:1"),
            voter,
            ..pb::MemberRow::default()
        };
        let members = [member(1, true), member(2, true), member(3, false)];
        let is_done = |change: Change, endpoint: &str, instead_of: &str| {
            let (endpoint, instead_of) = (endpoint.to_owned(), instead_of.to_owned());
            let request = pb::ChangeMembersRequest { change: change.into(), endpoint, instead_of };
            are_changed(&members, &request)
        };
        assert!(is_done(Change::Promote, "n2:1", "") && !is_done(Change::Promote, "n3:1", ""));
        assert!(is_done(Change::Remove, "n4:1", "") && is_done(Change::Remove, "4", ""));
        assert!(!is_done(Change::Remove, "n3:1", "") && !is_done(Change::Remove, "3", ""));
        assert!(is_done(Change::Replace, "n2:1", "n4:1"));
        assert!(!is_done(Change::Replace, "n2:1", "n1:1"));
        assert!(!is_done(Change::Replace, "n3:1", "n4:1"));
        assert!(!is_done(Change::Lead, "n1:1", ""));
    }
}
