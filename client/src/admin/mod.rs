//! Administrative requests to the nameservers. [`manage`] offers the common ones with the client's own types, and
//! [`level`] keeps new table options from nameservers that would ignore them. [`split`] splits tables, and
//! [`access`] changes users and the access policy.
//!
//! Invariant: a retry uses the same request id, so the request is applied at most once. The nameservers remember only
//! the last reply for each client number, so concurrent requests use different client numbers.

mod access;
mod level;
pub(crate) mod manage;
mod split;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_proto::nameserver as pb;
use stela_proto::nameserver::change_members_request::Change;
use stela_types::code::{Code, Refusal};
use stela_types::defaults::{MIN_INSYNC, Unspecified};
use stela_types::schema::{self, OptionChanges};
use stela_types::table::{Ack, Read, Sync, Table};
use stela_types::wire;

use crate::Shared;
use crate::nameservers::{Client, MAX_ATTEMPT_TIMEOUT};
use crate::sending::Sending;

/// The longest attempt to change the nameservers. At the longest supported round trip, the leader waits almost 4 s for a
/// member that is down, and probes a broken link for 8 s.
const MEMBERSHIP_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Changes to the options of a table. Options that are `None` stay as they are.
///
/// Applications construct this type with struct literals, so adding a field would break them. [`OptionChanges`] has all
/// options.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TableOptions {
    /// Which replicas must have a write before it is acknowledged.
    pub ack: Option<Ack>,
    /// When a replica syncs a write to disk.
    pub sync: Option<Sync>,
    /// The minimum number of in-sync replicas. With fewer, writes are rejected.
    pub min_insync: Option<u32>,
    /// How the leader makes sure that its reads are linearizable.
    pub read: Option<Read>,
}

impl From<TableOptions> for OptionChanges {
    #[allow(clippy::needless_update, reason = "newer options stay as they are")]
    fn from(options: TableOptions) -> Self {
        Self {
            ack: options.ack,
            sync: options.sync,
            min_insync: options.min_insync,
            read: options.read,
            ..Self::default()
        }
    }
}

/// Administrative requests to the nameservers.
///
/// If a nameserver does not respond, the request is retried at the next one until the client's timeout expires. Replies
/// are protocol messages whose status is always success. Endpoints are `host:port`, and an empty `db` selects a table
/// outside any database.
#[derive(Clone)]
pub struct Admin(pub(super) Arc<Shared>);

// Each request has an inner non-async function `send`, so that its future is compiled once in this crate rather than in
// every crate that awaits it.

/// Expands to the name of an RPC. The closure is never called: it makes the compiler check the request and reply types.
macro_rules! rpc_name {
    ($call:ident($request:ident) -> $reply:ident) => {{
        let _ = |mut client: Client, request: pb::$request| async move {
            let _: Result<tonic::Response<pb::$reply>, _> = client.$call(request).await;
        };
        stringify!($call)
    }};
}

/// Defines methods whose requests have no request id: the reads, and `raise_level`. An entry has the form
/// `method(arguments) -> Reply = rpc(request);`.
macro_rules! requests_without_id {
    ($($(#[$doc:meta])* $name:ident($($arg:ident: $type:ty),*) -> $reply:ident
        = $call:ident(pb::$request:ident { $($field:tt)* });)*) => {
        $($(#[$doc])*
        /// # Errors
        /// Returns the nameserver's error, or [`RpcFailed`](stela_types::code::Code::RpcFailed) if no nameserver
        /// responds within the client's timeout.
        pub async fn $name(&self, $($arg: $type),*) -> Result<pb::$reply, Refusal> {
            fn send(this: &Admin, request: pb::$request) -> Sending<'_, Result<pb::$reply, Refusal>> {
                let call = rpc_name!($call($request) -> $reply);
                this.0.nameservers.send_request(false, this.deadline(), call, &request)
            }
            send(self, pb::$request { $($field)* }).await
        })*
    };
}

/// Defines methods for metadata writes. An entry has the form `method(arguments) = rpc(|id| request);`, where `id` is
/// the request id that all retries share. A write with `if check(..)` is sent only if that method succeeds.
macro_rules! requests_with_id {
    ($($(#[$doc:meta])* $name:ident($($arg:ident: $type:ty),*)
        = $call:ident(|$id:ident| pb::$request:ident { $($field:tt)* })
        $(if $check:ident($($check_arg:expr),*))?;)*) => {
        $($(#[$doc])*
        /// # Errors
        /// Returns the nameserver's error, [`RpcFailed`](stela_types::code::Code::RpcFailed) if no nameserver was
        /// reached within the client's timeout, or [`SetFailed`](stela_types::code::Code::SetFailed) if the change may
        /// have been applied.
        pub async fn $name(&self, $($arg: $type),*) -> Result<pb::WriteReply, Refusal> {
            fn send(this: &Admin, request: pb::$request) -> Sending<'_, Result<pb::WriteReply, Refusal>> {
                let call = rpc_name!($call($request) -> WriteReply);
                this.0.nameservers.send_request(true, this.deadline(), call, &request)
            }
            $(self.$check($($check_arg),*).await?;)?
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

    requests_without_id! {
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
        /// Returns the known state of each replica of a partition, for choosing the one to pass to
        /// [`elect`](Self::elect) (R16).
        candidates(db: &str, name: &str, pid: u32) -> CandidatesReply
            = candidates(pb::CandidatesRequest { db: db.into(), name: name.into(), pid });
        /// Returns a multi-partition job, or all recorded jobs if `id` is 0.
        show_jobs(id: u64) -> ShowJobsReply = show_jobs(pb::JobRequest { id, request: None });
        /// Returns one page of the cluster's events, newest first. This also works without a quorum. If events may be
        /// missing, the reply's `note` gives the reason.
        show_timeline(filter: &pb::ShowTimelineRequest) -> ShowTimelineReply
            = show_timeline(pb::ShowTimelineRequest { ..filter.clone() });
        /// Returns the nameservers as seen by their leader.
        members() -> MembersReply = members(pb::MembersRequest {});
        /// Raises the format level now, without waiting for offline tablets.
        raise_level() -> WriteReply = raise_level(pb::RaiseLevelRequest {});
        /// Returns the users, and whether authentication is required.
        show_access() -> ShowAccessReply = show_access(pb::ShowAccessRequest {});
        /// Returns the failure domains and capacity of the servers, and the failures that each table survives. A
        /// nameserver of an older release causes [`LevelTooLow`](Code::LevelTooLow).
        show_placement() -> ShowPlacementReply = show_placement(pb::ShowPlacementRequest {});
        /// Returns the moves that a `scaleout` or `scalein` job would make, without starting it. A nameserver of an
        /// older release causes [`LevelTooLow`](Code::LevelTooLow).
        plan_job(kind: &str, endpoints: &[String]) -> PlanJobReply
            = plan_job(pb::PlanJobRequest { kind: kind.into(), endpoints: endpoints.to_vec() });
        /// Tells whether these servers can be stopped now without interrupting the cluster. A host stands for all of
        /// its servers. A nameserver of an older release causes [`LevelTooLow`](Code::LevelTooLow).
        check_stop(servers: &[String], allow_single_replica: bool) -> CheckStopReply
            = check_stop(pb::CheckStopRequest { servers: servers.to_vec(), allow_single_replica });
        /// Returns the quotas and sizes of the databases that the user may read. A nameserver of an older release
        /// causes [`LevelTooLow`](Code::LevelTooLow).
        show_quotas() -> ShowQuotasReply = show_quotas(pb::ShowQuotasRequest {});
        /// Returns this cluster's role in replication between clusters, and the lag of the standbys. A nameserver of an
        /// older release causes [`LevelTooLow`](Code::LevelTooLow).
        show_replication() -> ShowReplicationReply = show_replication(pb::ShowReplicationRequest {});
        /// Succeeds if the database exists.
        use_db(name: &str) -> WriteReply = use_db(pb::DbRequest { name: name.into(), request: None });
    }

    /// Asks every nameserver for the active format level and the level that each process supports. Returns each
    /// nameserver's endpoint and reply. Nameservers of the first release reject this request as unknown.
    pub async fn show_level(&self) -> Vec<(String, Result<pb::ShowLevelReply, Refusal>)> {
        fn send(this: &Admin) -> Sending<'_, Vec<(String, Result<pb::ShowLevelReply, Refusal>)>> {
            let call = rpc_name!(show_level(ShowLevelRequest) -> ShowLevelReply);
            Box::pin(this.0.nameservers.broadcast(this.deadline(), call, &pb::ShowLevelRequest {}))
        }
        send(self).await
    }

    /// Asks every nameserver to pin the format level (`true`) or to let it rise again (`false`). Returns each
    /// nameserver's endpoint and reply. If any reply has `spreads` set, the setting also propagates to the nameservers
    /// that were not reached.
    pub async fn hold_level(&self, hold: bool) -> Vec<(String, Result<pb::WriteReply, Refusal>)> {
        type Answers = Vec<(String, Result<pb::WriteReply, Refusal>)>;
        fn send(this: &Admin, hold: bool) -> Sending<'_, Answers> {
            let call = rpc_name!(hold_level(HoldLevelRequest) -> WriteReply);
            Box::pin(async move {
                let request = pb::HoldLevelRequest { hold };
                this.0.nameservers.broadcast(this.deadline(), call, &request).await
            })
        }
        send(self, hold).await
    }

    /// Adds or removes a standby cluster, or changes which cluster is the primary.
    ///
    /// # Errors
    /// Returns the leading nameserver's error, which gives the reason.
    pub async fn change_replication(
        &self,
        change: pb::change_replication_request::Change,
    ) -> Result<pb::ChangeReplicationReply, Refusal> {
        use pb::change_replication_request::Change;

        type Answer = Result<pb::ChangeReplicationReply, Refusal>;
        fn send(this: &Admin, request: pb::ChangeReplicationRequest) -> Sending<'_, Answer> {
            let call =
                rpc_name!(change_replication(ChangeReplicationRequest) -> ChangeReplicationReply);
            if matches!(request.change, Some(Change::Add(_) | Change::Remove(_))) {
                return this.0.nameservers.send_slow_write(
                    this.deadline(),
                    MAX_ATTEMPT_TIMEOUT,
                    call,
                    &request,
                );
            }
            this.0.nameservers.send_request(true, this.deadline(), call, &request)
        }

        let id = self.0.request_ids.next();
        let reply =
            send(self, pb::ChangeReplicationRequest { request: Some(id), change: Some(change) })
                .await;
        self.0.request_ids.release(id);
        reply
    }

    /// Changes which nameservers vote, or which one leads.
    ///
    /// # Errors
    /// Returns the leading nameserver's error, which gives the reason.
    pub async fn change_members(
        &self,
        request: pb::ChangeMembersRequest,
    ) -> Result<pb::WriteReply, Refusal> {
        type Answer = Result<pb::WriteReply, Refusal>;
        fn send(this: &Admin, request: pb::ChangeMembersRequest) -> Sending<'_, Answer> {
            let call = rpc_name!(change_members(ChangeMembersRequest) -> WriteReply);
            this.0.nameservers.send_slow_write(
                this.deadline(),
                MEMBERSHIP_ATTEMPT_TIMEOUT,
                call,
                &request,
            )
        }

        let was_pending = self.is_applied(&request).await == Some(false);
        let reply = send(self, request.clone()).await;

        // If the reply to the first attempt was lost, the retry is rejected because the change has already been
        // applied.
        let only_answer_was_lost =
            reply.is_err() && was_pending && self.is_applied(&request).await == Some(true);
        if only_answer_was_lost { Ok(pb::WriteReply::default()) } else { reply }
    }

    /// Returns whether a membership change is in effect, or `None` if the members cannot be read.
    async fn is_applied(&self, request: &pb::ChangeMembersRequest) -> Option<bool> {
        let reply = self.members().await.ok()?;
        Some(is_membership_change_applied(&reply.members, request))
    }

    /// Returns tables with their partitions and replicas: one table, all tables of a database if `name` is empty, or
    /// all tables if `all_databases` is set. A large result is fetched in pages. It includes every change acknowledged
    /// before the call, but is not a point-in-time snapshot.
    ///
    /// # Errors
    /// Returns the nameserver's error, or [`RpcFailed`](Code::RpcFailed) if no nameserver responds within the client's
    /// timeout.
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

    /// Returns the dropped tables that can still be undropped, in all databases.
    ///
    /// # Errors
    /// See [`show_table`](Self::show_table).
    pub async fn show_dropped(&self) -> Result<pb::ShowTableReply, Refusal> {
        let request =
            pb::ShowTableRequest { all_databases: true, dropped: true, ..Default::default() };
        self.show_tables(request).await
    }

    /// Like [`show_dropped`](Self::show_dropped), for a user who has a role in one database.
    ///
    /// # Errors
    /// See [`show_table`](Self::show_table).
    pub async fn show_dropped_in(&self, db: &str) -> Result<pb::ShowTableReply, Refusal> {
        self.show_tables(pb::ShowTableRequest {
            db: db.into(),
            dropped: true,
            ..Default::default()
        })
        .await
    }

    /// Returns the table with id `tid` while it is being restored.
    ///
    /// # Errors
    /// See [`show_table`](Self::show_table).
    pub async fn show_restoring(&self, tid: u32) -> Result<pb::ShowTableReply, Refusal> {
        self.show_tables(pb::ShowTableRequest { restoring: tid, ..Default::default() }).await
    }

    /// Returns the cluster's complete metadata, in the format that `stela cluster restore` accepts.
    ///
    /// # Errors
    /// See [`show_table`](Self::show_table).
    pub async fn metadata(&self) -> Result<pb::MetadataPart, Refusal> {
        self.saved_metadata(true).await
    }

    /// Like [`metadata`](Self::metadata), but includes password and token hashes only if `passwords` is set and the
    /// user is an admin.
    ///
    /// # Errors
    /// See [`show_table`](Self::show_table).
    pub async fn saved_metadata(&self, passwords: bool) -> Result<pb::MetadataPart, Refusal> {
        fn send(
            this: &Admin,
            without_passwords: bool,
        ) -> Sending<'_, Result<pb::MetadataPart, Refusal>> {
            Box::pin(this.0.nameservers.send_streaming(this.deadline(), move |mut client| {
                Box::pin(async move {
                    let request = pb::SaveMetadataRequest { without_passwords };
                    let mut parts = client.save_metadata(request).await?.into_inner();

                    let mut metadata = pb::MetadataPart::default();
                    let mut data = Vec::new();
                    while let Some(part) = parts.message().await? {
                        data.extend_from_slice(&part.data);
                        metadata.access += &part.access;
                        metadata.without_passwords = part.without_passwords;
                        metadata.status = part.status;
                    }
                    Ok(pb::MetadataPart { data: data.into(), ..metadata })
                })
            }))
        }

        send(self, !passwords).await
    }

    fn show_tables(
        &self,
        request: pb::ShowTableRequest,
    ) -> Sending<'_, Result<pb::ShowTableReply, Refusal>> {
        Box::pin(self.collect_tables(request))
    }

    /// Fetches and joins all pages of a table listing.
    async fn collect_tables(
        &self,
        template: pb::ShowTableRequest,
    ) -> Result<pb::ShowTableReply, Refusal> {
        let deadline = self.deadline();
        let mut listing = pb::ShowTableReply::default();
        let mut after = Some(pb::TableName::default());
        while after.is_some() {
            let request = pb::ShowTableRequest { after, ..template.clone() };
            // The lookup of one table is urgent, because row requests wait for it, so a late reply makes the client ask
            // a second nameserver. A listing is not hedged like this, since it may be slow on a healthy nameserver too.
            let page = if request.name.is_empty() {
                self.0.nameservers.send_request(false, deadline, "show_table", &request).await?
            } else {
                self.0.nameservers.send_hedged(deadline, "show_table", &request).await?
            };
            after = wire::add_tables(&mut listing, page);
        }
        Ok(listing)
    }

    /// Returns whether the tablet at `endpoint` leads a partition, according to the nameservers.
    ///
    /// # Errors
    /// Returns [`TableNotFound`](Code::TableNotFound) or [`PidNotFound`](Code::PidNotFound) if there is no such
    /// partition. For other errors, see [`show_table`](Self::show_table).
    pub async fn leads(&self, tid: u32, pid: u32, endpoint: &str) -> Result<bool, Refusal> {
        let tables = self.show_table("", "", true).await?.tables;
        let row =
            tables.iter().find(|row| row.table.as_ref().is_some_and(|table| table.tid == tid));
        let partitions = &row.ok_or(Code::TableNotFound)?.partitions;
        let partition = partitions.iter().find(|partition| partition.pid == pid);
        let replicas = &partition.ok_or(Code::PidNotFound)?.replicas;
        Ok(replicas
            .iter()
            .any(|replica| replica.endpoint == endpoint && replica.leader && replica.alive))
    }

    /// Like [`create`](Self::create), for a definition that has only the options of the first release.
    ///
    /// # Errors
    /// See [`create`](Self::create).
    pub async fn create_table(&self, table: &Table) -> Result<pb::WriteReply, Refusal> {
        self.create(&table.into()).await
    }

    /// Like [`change_options`](Self::change_options), with only the options of the first release.
    ///
    /// # Errors
    /// See [`change_options`](Self::change_options).
    pub async fn set_table(
        &self,
        db: &str,
        name: &str,
        options: TableOptions,
    ) -> Result<pb::WriteReply, Refusal> {
        self.change_options(db, name, &options.into()).await
    }

    requests_with_id! {
        /// Like [`change_leader`](Self::change_leader), with the table given by its id.
        hand_over(tid: u32, pid: u32, endpoint: &str)
            = change_leader(|request| pb::ChangeLeaderRequest {
                tid, pid, endpoint: endpoint.into(), request, ..Default::default()
            });
        /// Changes a setting.
        conf_set(key: &str, value: &str)
            = conf_set(|request| pb::ConfSetRequest { key: key.into(), value: value.into(), request });
        /// Creates a database.
        create_db(name: &str) = create_db(|request| pb::DbRequest { name: name.into(), request });
        /// Creates a database together with its [defaults](Self::set_table_defaults).
        create_db_with_defaults(name: &str, defaults: &[(&str, &str)])
            = set_table_defaults(|request| pb::SetTableDefaultsRequest {
                db: name.into(), changes: to_map(defaults), creates_database: true, request,
            });
        /// Changes the defaults of a database for its new tables. The names are `ttl_minutes`, `ttl_rows`,
        /// `partitions`, `replicas`, and those of the table options except `replace`. An empty value removes a default.
        /// Below format level 5, this fails with [`LevelTooLow`](Code::LevelTooLow).
        set_table_defaults(db: &str, changes: &[(&str, &str)])
            = set_table_defaults(|request| pb::SetTableDefaultsRequest {
                db: db.into(), changes: to_map(changes), creates_database: false, request,
            });
        /// Removes an empty database.
        drop_db(name: &str) = drop_db(|request| pb::DbRequest { name: name.into(), request });
        /// Sets the quotas of a database. `None` leaves a limit unchanged, and 0 removes it. Below format level 4, this
        /// fails with [`LevelTooLow`](Code::LevelTooLow).
        set_quota(db: &str, max_bytes: Option<u64>, write_bytes_per_second: Option<u64>)
            = set_quota(|request| pb::SetQuotaRequest {
                db: db.into(), max_bytes, write_bytes_per_second, request,
            });
        /// Creates a table. The cluster assigns its id and its creation index, and replaces a `min_insync` of 1 with
        /// its setting `default_min_insync`.
        create(table: &schema::Table)
            = create_table(|request| pb::CreateTableRequest {
                table: Some(table.into()), request, ..Default::default()
            })
            if require_option_level(&table.db, &table.name, table.options.level());
        /// Like [`create`](Self::create). The defaults of the database and the cluster replace exactly the
        /// `unspecified` settings.
        create_with(table: &schema::Table, unspecified: &Unspecified)
            = create_table(|request| pb::CreateTableRequest {
                request, ..create_request(table, unspecified)
            })
            if require_option_level(&table.db, &table.name, table.options.level());
        /// Like [`create_with`](Self::create_with), but does not need
        /// [all replicas](crate::NewTable::allow_missing_replicas).
        create_degraded(table: &schema::Table, unspecified: &Unspecified)
            = create_table(|request| pb::CreateTableRequest {
                request, allow_missing_replicas: true, ..create_request(table, unspecified)
            })
            if require_option_level(&table.db, &table.name, table.options.level());
        /// Changes the options of a table.
        change_options(db: &str, name: &str, changes: &OptionChanges)
            = set_table(|request| pb::SetTableRequest {
                db: db.into(), name: name.into(), request, ..changes.into()
            })
            if require_option_level(db, name, changes.level());
        /// Transfers the leadership of a partition to a replica (R12). If `endpoint` is empty, the cluster chooses the
        /// replica. The transfer has been recorded when this returns, and is complete when `showopstatus` shows the
        /// operation as finished.
        change_leader(db: &str, name: &str, pid: u32, endpoint: &str)
            = change_leader(|request| pb::ChangeLeaderRequest {
                db: db.into(), name: name.into(), pid, endpoint: endpoint.into(), request,
                ..Default::default()
            });
        /// The command `changeleader`, which is rejected while `auto_failover` is on. A `candidate` of `None` is
        /// rejected while the partition has a leader. If `candidate` is empty, the cluster chooses a replica.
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
                table: Some(table), pids, endpoint: endpoint.into(), request, force: false,
            });
        /// The command `delreplica`: removes the replica of each partition from the tablet `endpoint`.
        del_replica(table: pb::TableName, pids: Vec<u32>, endpoint: &str)
            = del_replica(|request| pb::ReplicasRequest {
                table: Some(table), pids, endpoint: endpoint.into(), request, force: false,
            });
        /// The command `migrate`: moves replicas from the tablet `from` to the tablet `to`.
        migrate(from: &str, table: pb::TableName, pids: Vec<u32>, to: &str)
            = migrate(|request| pb::MigrateRequest {
                from: from.into(), table: Some(table), pids, to: to.into(), request, force: false,
            });
        /// Like [`del_replica`](Self::del_replica), even if a partition then rejects writes.
        force_del_replica(table: pb::TableName, pids: Vec<u32>, endpoint: &str)
            = del_replica(|request| pb::ReplicasRequest {
                table: Some(table), pids, endpoint: endpoint.into(), request, force: true,
            });
        /// Like [`migrate`](Self::migrate), even if a partition then rejects writes.
        force_migrate(from: &str, table: pb::TableName, pids: Vec<u32>, to: &str)
            = migrate(|request| pb::MigrateRequest {
                from: from.into(), table: Some(table), pids, to: to.into(), request, force: true,
            });
        /// Like [`offline_endpoint`](Self::offline_endpoint), even if partitions then stop serving or reject writes.
        force_offline_endpoint(endpoint: &str, concurrency: u32)
            = offline_endpoint(|request| pb::EndpointRequest {
                endpoint: endpoint.into(), need_restore: false, concurrency, request, force: true,
            });
        /// The command `offlineendpoint`: takes a tablet out of service and moves the leadership of its partitions to
        /// other replicas. `concurrency` (at most 8) has no effect, because all partitions change together.
        offline_endpoint(endpoint: &str, concurrency: u32)
            = offline_endpoint(|request| pb::EndpointRequest {
                endpoint: endpoint.into(), need_restore: false, concurrency, request, force: false,
            });
        /// The command `recoverendpoint`: returns to service the replicas of a tablet that is online again. With
        /// `need_restore`, the tablet also regains the leadership of the partitions that it led before. `concurrency`
        /// (at most 8) limits the concurrent operations of each kind; 0 means no limit.
        recover_endpoint(endpoint: &str, need_restore: bool, concurrency: u32)
            = recover_endpoint(|request| pb::EndpointRequest {
                endpoint: endpoint.into(), need_restore, concurrency, request, force: false,
            });
        /// The command `recovertable`: returns to service the replica of one partition on the tablet `endpoint`.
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
        /// Starts a multi-partition job. `kind` is `recoverdata`, `scaleout`, `scalein`, `pre-upgrade` or
        /// `post-upgrade`. The reply contains the job's id.
        start_job(kind: &str, endpoints: &[String], allow_single_replica: bool)
            = start_job(|request| pb::StartJobRequest {
                kind: kind.into(), endpoints: endpoints.to_vec(), allow_single_replica, request, force: false,
            });
        /// Like [`start_job`](Self::start_job), even if partitions cannot do without the tablet of a `pre-upgrade`.
        force_job(kind: &str, endpoints: &[String], allow_single_replica: bool)
            = start_job(|request| pb::StartJobRequest {
                kind: kind.into(), endpoints: endpoints.to_vec(), allow_single_replica, request, force: true,
            });
        /// Cancels a job. Completed steps are not rolled back.
        cancel_job(id: u64) = cancel_job(|request| pb::JobRequest { id, request });
        /// Forces the election of a replica that may lack acknowledged writes (R16). `version` comes from the
        /// [`candidates`](Self::candidates) reply on which the choice is based.
        elect(db: &str, name: &str, pid: u32, endpoint: &str, version: u64)
            = elect(|request| pb::ElectRequest {
                db: db.into(), name: name.into(), pid, endpoint: endpoint.into(), version, request,
            });
        /// Restores a dropped table as `name`, or under its former name if `name` is empty.
        undrop(table: pb::TableName, name: &str)
            = undrop(|request| pb::UndropRequest { table: Some(table), name: name.into(), request });
        /// Registers replicas that exist on tablets but are missing from the metadata after the nameservers were lost.
        /// Their table is added if it is unknown.
        adopt_table(table: &schema::Table, partitions: Vec<pb::AdoptedPartition>)
            = adopt_table(|request| pb::AdoptTableRequest {
                table: Some(table.into()), partitions, request,
            });
        /// Creates a table that is hidden from users while its tablets restore its rows.
        begin_restore(table: &schema::Table)
            = begin_restore(|request| pb::CreateTableRequest {
                table: Some(table.into()), request, has_min_insync: true, ..Default::default()
            })
            if require_option_level(&table.db, &table.name, table.options.level());
        /// Makes restored tables visible and starts serving them.
        end_restore(tables: Vec<pb::RestoredTable>)
            = end_restore(|request| pb::EndRestoreRequest { tables, remove: 0, request });
        /// Removes a table that is being restored.
        give_up_restore(tid: u32)
            = end_restore(|request| pb::EndRestoreRequest { tables: Vec::new(), remove: tid, request });
        /// Drops a table. From format level 2 on, [`undrop`](Self::undrop) can restore it for a limited time.
        drop_table(db: &str, name: &str)
            = drop_table(|request| pb::DropTableRequest { db: db.into(), name: name.into(), request });
    }
}

/// Returns the request for a new table, without a request ID.
fn create_request(table: &schema::Table, unspecified: &Unspecified) -> pb::CreateTableRequest {
    pb::CreateTableRequest {
        table: Some(table.into()),
        has_min_insync: !unspecified.contains(MIN_INSYNC),
        unspecified: unspecified.names(),
        ..Default::default()
    }
}

fn to_map(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns whether `members` already reflects the requested membership change.
fn is_membership_change_applied(
    members: &[pb::MemberRow],
    request: &pb::ChangeMembersRequest,
) -> bool {
    let is_member = |name: &str| {
        members.iter().any(|member| member.endpoint == name || member.id.to_string() == name)
    };
    let votes =
        |endpoint: &str| members.iter().any(|member| member.voter && member.endpoint == endpoint);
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
    fn applied_membership_change_is_detected() {
        let member = |id, voter| pb::MemberRow {
            id,
            endpoint: format!("n{id}:1"),
            voter,
            ..pb::MemberRow::default()
        };
        let members = [member(1, true), member(2, true), member(3, false)];
        let is_done = |change: Change, endpoint: &str, instead_of: &str| {
            let endpoint = endpoint.to_owned();
            let instead_of = instead_of.to_owned();
            let request = pb::ChangeMembersRequest { change: change.into(), endpoint, instead_of };
            is_membership_change_applied(&members, &request)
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
