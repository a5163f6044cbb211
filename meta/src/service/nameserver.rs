//! The gRPC service for clients. Every nameserver accepts their requests.
//!
//! **Invariants**
//! * Reads are linearizable: they reflect everything that was acknowledged before the request (guarantee 2). Only
//!   [`cluster`](Nameserver::cluster) and the confirmation of an access change answer immediately from local state. The
//!   timeline falls back to that state without a quorum.
//! * A write is proposed to the Raft group with its request id. It is never rejected here for a reason that depends on
//!   the state, because an earlier attempt may have been accepted. The state machine decides, so all retries get the
//!   same reply.
//! * A rejection is a status in the reply. The gRPC call itself fails only if the request cannot be decoded.

use std::sync::Arc;

use stela_common::clock::wall_ms;
use stela_common::guard::{ALL, Caller, Role, may_read};
use stela_common::version;
use stela_meta_state::apply::ACCESS;
use stela_meta_state::command::{Command, RequestId};
use stela_meta_state::order::Alter;
use stela_meta_state::order::{Order, TableRef};
use stela_meta_state::plan;
use stela_meta_state::reply::Reply;
use stela_meta_state::state::{
    AUTO_BALANCE, BACKUP_SCHEDULE, DEFAULT_MIN_INSYNC, LEADERS_TOGETHER, MAJORITY, State,
};
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_server::Nameserver;
use stela_types::code::{Code, Refusal};
use stela_types::ids::TableId;
use stela_types::level::Level;
use stela_types::schema::{Hidden, check_name};
use stela_types::wire::{self, Member};
use tonic::{Request, Response, Status};

use super::forward::{Forwarder, Peer, Routed};
use super::orders::IntoOrder;
use super::{manual, orders};
use crate::control::failpoints::{self, When};
use crate::control::{Control, backups, standby};
use crate::group::Committed;
use crate::group::Group;

/// Internal databases that OpenMLDB's tools refer to. They can be used, but are never listed.
const INTERNAL_DATABASES: [&str; 3] = ["__INTERNAL_DB", "__PRE_AGG_DB", "INFORMATION_SCHEMA"];

/// Implements the RPCs that map directly to an operator command. Each line has the form `rpc(Request) = conversion;`.
/// An order that may take replicas away goes to the active controller, and any other is proposed from here. The
/// optional `, unless FIELD` names the field with which an operator overrides the controller's refusal (R22c).
///
/// The methods return boxed futures, because `async_trait` does not rewrite the output of a macro.
macro_rules! orders {
    ($($name:ident($request:ident) = $order:expr $(, unless $force:ident)?;)*) => {
        $(
            fn $name<'s, 'a>(
                &'s self,
                request: Request<pb::$request>,
            ) -> std::pin::Pin<
                Box<dyn Future<Output = Result<Response<pb::WriteReply>, Status>> + Send + 'a>,
            >
            where
                's: 'a,
                Self: 'a,
            {
                Box::pin(async move {
                    let id = request.get_ref().request;
                    let is_forced = false $(|| request.get_ref().$force)?;
                    let order: Result<Order, Refusal> = ($order)(request.get_ref().clone());
                    Ok(Response::new(match order {
                        Ok(order) if plan::needs_safety_check(&order) => {
                            let ask = |mut peer: Peer, request| async move { peer.$name(request).await };
                            match self.route_to_controller(request, ask).await {
                                Ok(Routed::Local(_)) => self.propose_replica_removal(order, is_forced, id).await,
                                Ok(Routed::Forwarded(reply)) => reply,
                                Err(refusal) => write_reply(Err(refusal)),
                            }
                        }
                        Ok(order) => self.write(Command::Order(order), id).await,
                        Err(refusal) => write_reply(Err(refusal)),
                    }))
                })
            }
        )*
    };
}

/// The service for clients, over gRPC and over HTTP.
pub struct NameserverService {
    group: Group,
    control: Arc<Control>,
    pub(super) forward: Forwarder,
    /// The minimum length of a new password, in characters.
    pub(super) min_password: usize,
    /// Held from the check of an order that takes replicas away until it is applied, so that the next check sees it.
    pub(super) removals: tokio::sync::Mutex<()>,
}

impl NameserverService {
    pub(crate) fn new(group: Group, control: Arc<Control>, min_password: usize) -> Self {
        let forward = Forwarder::new(&group);
        Self { group, control, forward, min_password, removals: tokio::sync::Mutex::default() }
    }

    /// Performs a linearizable read: the state reflects everything that was acknowledged before the call.
    pub(super) async fn read<T>(&self, inspect: impl FnOnce(&State) -> T) -> Result<T, Refusal> {
        self.group.linearizable().await?;
        Ok(self.group.store().read(inspect))
    }

    pub(crate) fn group(&self) -> &Group {
        &self.group
    }

    pub(crate) fn control(&self) -> &Arc<Control> {
        &self.control
    }

    /// Calls [`write()`] with this nameserver's Raft group.
    pub(super) async fn write(
        &self,
        command: Command,
        request: Option<pb::RequestId>,
    ) -> pb::WriteReply {
        write(&self.group, command, request).await
    }
}

/// Proposes a command, and converts the outcome to a reply. The client ID 0 means that there is no request ID.
pub(super) async fn write(
    group: &Group,
    command: Command,
    request: Option<pb::RequestId>,
) -> pb::WriteReply {
    let request =
        request.filter(|id| id.client != 0).map(|id| RequestId { client: id.client, seq: id.seq });

    let steps = failpoints::pass(group, [&command], When::Before);
    let level = group.store().read(|state| state.level);
    let command = command.by_user(stela_client::acting_user::current(), level);
    let outcome = group.propose(command, request).await.map_err(Refusal::from);
    failpoints::pass_again(&steps, When::After);

    write_reply(outcome.and_then(|Committed { reply, index }| match reply.refusal() {
        Some(refusal) => Err(refusal),
        None => Ok(Committed { reply, index }),
    }))
}

pub(super) fn write_reply(outcome: Result<Committed, Refusal>) -> pb::WriteReply {
    match outcome {
        Ok(Committed { reply, index }) => {
            let tid = if let Reply::Created(tid) = reply { tid.0 } else { 0 };
            let job = if let Reply::Job(job) = reply { job.0 } else { 0 };
            pb::WriteReply { status: wire::ok(), index, tid, job, ..Default::default() }
        }
        Err(refusal) => pb::WriteReply { status: wire::refused(&refusal), ..Default::default() },
    }
}

/// Rejects a database name that is reserved or invalid.
pub(super) fn check_database(name: &str) -> Result<(), Refusal> {
    let invalid = |text| Err(Refusal::new(Code::InvalidParameter, text));
    if INTERNAL_DATABASES.contains(&name) {
        return Err(Code::DatabaseExists.into());
    }
    if name == ALL {
        return invalid(format!(
            "a database cannot be named {ALL}: in roles, {ALL} stands for all databases"
        ));
    }
    check_name("database", name).or_else(|e| invalid(e.to_string()))
}

/// Returns whether the caller is an admin, and may therefore see password hashes.
fn is_admin(caller: Option<&Caller>) -> bool {
    caller.is_none_or(|caller| caller.require_role(Role::Admin, None).is_ok())
}

/// Returns the rows of `confget` for a key, or the listed switches if the key is empty.
fn conf_rows(state: &State, key: String) -> Result<Vec<pb::ConfRow>, Refusal> {
    if ["", "auto_failover", AUTO_BALANCE, LEADERS_TOGETHER, DEFAULT_MIN_INSYNC].contains(&&*key) {
        return Ok(switch_rows(state, &key));
    }

    // The access policy contains password hashes, so it is never returned.
    match state.config.get(&key) {
        Some(setting) if key != ACCESS => {
            Ok(vec![pb::ConfRow { key, value: setting.value.clone() }])
        }
        _ => Err(Refusal::new(Code::InvalidParameter, format!("cannot found key {key}"))),
    }
}

/// Returns the row of the switch `key`, or those of the listed switches if `key` is empty.
fn switch_rows(state: &State, key: &str) -> Vec<pb::ConfRow> {
    let balance = state.auto_balance();
    let together = state.leaders_together();
    let min_insync = state.default_min_insync();

    // Each switch has a name, a value, and whether it is listed without a key.
    let switches = [
        ("auto_failover", state.auto_failover().to_string(), true),
        // Released clients expect a single row.
        (AUTO_BALANCE, balance.to_string(), !balance && state.level >= Level(3)),
        (LEADERS_TOGETHER, together.to_string(), together),
        (DEFAULT_MIN_INSYNC, min_insync.to_owned(), min_insync == MAJORITY),
    ];

    switches
        .into_iter()
        .filter(|(name, _, is_listed)| *name == key || (key.is_empty() && *is_listed))
        .map(|(name, value, _)| pb::ConfRow { key: name.into(), value })
        .collect()
}

/// Returns the reply of a read, or on error an empty reply with the error status.
fn read_response<T: Default>(
    outcome: Result<T, Refusal>,
    status: impl FnOnce(&mut T) -> &mut Option<stela_proto::common::Status>,
) -> Response<T> {
    Response::new(outcome.unwrap_or_else(|refusal| {
        let mut reply = T::default();
        *status(&mut reply) = wire::refused(&refusal);
        reply
    }))
}

#[tonic::async_trait]
impl Nameserver for NameserverService {
    async fn cluster(
        &self,
        _: Request<pb::ClusterRequest>,
    ) -> Result<Response<pb::ClusterReply>, Status> {
        let leader = self.group.leadership().borrow().leader.clone().unwrap_or_default();
        let voters = self.group.voters();
        let tablets = self.group.store().read(|state| state.tablets.len());
        let row = |(id, endpoint): (stela_types::ids::NodeId, String)| pb::NameserverRow {
            id: id.0,
            voter: voters.contains(&id.0),
            leader: endpoint == leader,
            endpoint,
        };

        Ok(Response::new(pb::ClusterReply {
            cluster: self.group.cluster().to_owned(),
            nameservers: self.group.members().into_iter().map(row).collect(),
            leader: leader.clone(),
            version: version::VERSION.to_owned(),
            build: version::with_commit(),
            cluster_id: self.group.store().read(|state| state.cluster_id().to_owned()),
            tablets: u32::try_from(tablets).unwrap_or(u32::MAX),
            role: self.group.store().read(State::replication).as_ref().map(standby::wire::role),
        }))
    }

    async fn show_tablet(
        &self,
        request: Request<pb::ShowTabletRequest>,
    ) -> Result<Response<pb::ShowTabletReply>, Status> {
        let send_request = |mut peer: Peer, request| async move { peer.show_tablet(request).await };
        let tablets = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(_)) => self.tablets().await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(read_response(tablets, |reply| &mut reply.status))
    }

    async fn show_table(
        &self,
        request: Request<pb::ShowTableRequest>,
    ) -> Result<Response<pb::ShowTableReply>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let permitted = self.tables(request).await.map(|mut reply| {
            let db =
                |row: &pb::TableRow| row.table.as_ref().map_or("", |table| &table.db).to_owned();
            reply.tables.retain(|row| may_read(caller.as_ref(), &db(row)));
            reply
        });
        Ok(read_response(permitted, |reply| &mut reply.status))
    }

    async fn show_op_status(
        &self,
        request: Request<pb::ShowOpStatusRequest>,
    ) -> Result<Response<pb::ShowOpStatusReply>, Status> {
        Ok(read_response(self.ops(request).await, |reply| &mut reply.status))
    }

    async fn conf_get(
        &self,
        request: Request<pb::ConfGetRequest>,
    ) -> Result<Response<pb::ConfGetReply>, Status> {
        let key = request.into_inner().key;
        let rows = self.read(|state| conf_rows(state, key)).await;
        let outcome =
            rows.unwrap_or_else(Err).map(|rows| pb::ConfGetReply { status: wire::ok(), rows });
        Ok(read_response(outcome, |reply| &mut reply.status))
    }

    async fn conf_set(
        &self,
        request: Request<pb::ConfSetRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let by = request.remote_addr().map(|a| a.to_string()).unwrap_or_default();
        let caller = request.extensions().get::<Caller>().cloned();
        let pb::ConfSetRequest { key, mut value, request } = request.into_inner();
        if key == BACKUP_SCHEDULE {
            value = backups::with_admin_flag(&value, is_admin(caller.as_ref()));
        }
        Ok(Response::new(self.write(Command::SetConfig { key, value, by }, request).await))
    }

    async fn show_db(
        &self,
        request: Request<pb::ShowDbRequest>,
    ) -> Result<Response<pb::ShowDbReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        let names = self.read(|state| {
            let names =
                state.databases.keys().filter(|name| !INTERNAL_DATABASES.contains(&name.as_str()));
            let names = names.filter(|name| may_read(caller, name));
            let defaults = state.all_table_defaults().filter(|(db, _)| may_read(caller, db));
            pb::ShowDbReply {
                status: wire::ok(),
                names: names.cloned().collect(),
                table_defaults: defaults.map(|(db, defaults)| (db, defaults.into())).collect(),
            }
        });
        Ok(read_response(names.await, |reply| &mut reply.status))
    }

    async fn create_db(
        &self,
        request: Request<pb::DbRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let pb::DbRequest { name, request } = request.into_inner();
        if let Err(refusal) = check_database(&name) {
            return Ok(Response::new(write_reply(Err(refusal))));
        }
        Ok(Response::new(self.write(Command::CreateDatabase { name }, request).await))
    }

    async fn set_table_defaults(
        &self,
        request: Request<pb::SetTableDefaultsRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let changed = self.change_table_defaults(caller, request.into_inner()).await;
        Ok(Response::new(manual::reply_or_error(changed)))
    }

    async fn drop_db(
        &self,
        request: Request<pb::DbRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let pb::DbRequest { name, request } = request.into_inner();
        Ok(Response::new(self.write(Command::DropDatabase { name }, request).await))
    }

    async fn use_db(
        &self,
        request: Request<pb::DbRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let name = request.into_inner().name;
        let outcome = self.read(|state| {
            let exists =
                INTERNAL_DATABASES.contains(&name.as_str()) || state.databases.contains_key(&name);
            if exists {
                Ok(Committed::done(state.applied))
            } else {
                Err(Refusal::from(Code::DatabaseNotFound))
            }
        });
        Ok(Response::new(write_reply(outcome.await.and_then(|outcome| outcome))))
    }

    async fn create_table(
        &self,
        request: Request<pb::CreateTableRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        self.create(request, None).await
    }

    async fn begin_restore(
        &self,
        request: Request<pb::CreateTableRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let db = request.get_ref().table.as_ref().map_or("", |table| &table.db);
        if !db.is_empty()
            && let Err(refusal) = check_database(db)
        {
            return Ok(Response::new(write_reply(Err(refusal))));
        }
        self.create(request, Some(Hidden::Restoring(wall_ms()))).await
    }

    async fn end_restore(
        &self,
        request: Request<pb::EndRestoreRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let pb::EndRestoreRequest { tables, remove, request } = request.into_inner();
        let members =
            |partition: &pb::RestoredPartition| partition.replicas.iter().map(Into::into).collect();
        let restored = |table: pb::RestoredTable| {
            let partitions: Vec<Vec<Member>> = table.partitions.iter().map(members).collect();
            (TableId(table.tid), partitions)
        };

        let command = match remove {
            0 => Command::EndRestore { restored: tables.into_iter().map(restored).collect() },
            tid => Command::Purge { tid: TableId(tid) },
        };
        Ok(Response::new(self.write(command, request).await))
    }

    async fn drop_table(
        &self,
        request: Request<pb::DropTableRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let pb::DropTableRequest { db, name, request } = request.into_inner();
        let table = TableRef::Name { db: db.clone(), name: name.clone() };
        Ok(Response::new(self.change_table(&table, Command::DropTable { db, name }, request).await))
    }

    async fn set_table(
        &self,
        request: Request<pb::SetTableRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let changed = self.change_options(request.into_inner()).await;
        Ok(Response::new(manual::reply_or_error(changed)))
    }

    orders! {
        change_leader(ChangeLeaderRequest) = IntoOrder::order;
        add_replica(ReplicasRequest) = orders::add_replica;
        del_replica(ReplicasRequest) = orders::del_replica, unless force;
        migrate(MigrateRequest) = IntoOrder::order, unless force;
        offline_endpoint(EndpointRequest) = |request| Ok(orders::offline(request)), unless force;
        recover_endpoint(EndpointRequest) = |request| Ok(orders::recover(request));
        recover_table(ReplicaRequest) = IntoOrder::order;
        update_table_alive(AliveRequest) = IntoOrder::order;
        set_table_partition(SetTablePartitionRequest) = IntoOrder::order;
        make_snapshot(PartitionRequest) = IntoOrder::order;
        cancel_op(OpRequest) = IntoOrder::order;
        delete_op(DeleteOpRequest) = IntoOrder::order;
        set_sdk_endpoint(SetSdkEndpointRequest) = IntoOrder::order;
        forget_tablet(EndpointRequest) = |request: pb::EndpointRequest| Ok(Order::Forget { endpoint: request.endpoint });
        adopt_table(AdoptTableRequest) = IntoOrder::order;
        start_job(StartJobRequest) = IntoOrder::order, unless force;
        cancel_job(JobRequest) = IntoOrder::order;
    }

    async fn undrop(
        &self,
        request: Request<pb::UndropRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let request = request.into_inner();
        let id = request.request;
        let order = match request.order() {
            Ok(order) => self.check_undrop(&order).await.map(|()| order),
            Err(refusal) => Err(refusal),
        };

        Ok(Response::new(match order {
            Ok(order) => self.write(Command::Order(order), id).await,
            Err(refusal) => write_reply(Err(refusal)),
        }))
    }

    async fn alter_table(
        &self,
        request: Request<pb::AlterTableRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let request = request.into_inner();
        let id = request.request;
        let name = request.table.clone();
        let check = async {
            let (table, change) = orders::alteration(request)?;
            match &change {
                Alter::AddIndex(index) => self.check_add_index(name, &index.name).await?,
                Alter::Ttl { ttl, index } => self.prepare_ttl(name, *ttl, index).await?,
                _ => {}
            }
            Ok::<_, Refusal>((table, change))
        };

        Ok(Response::new(match check.await {
            Ok((table, change)) => {
                let order = Order::Alter { table: table.clone(), change };
                self.change_table(&table, Command::Order(order), id).await
            }
            Err(refusal) => write_reply(Err(refusal)),
        }))
    }

    async fn save_metadata(
        &self,
        request: Request<pb::SaveMetadataRequest>,
    ) -> Result<Response<tonic::codegen::BoxStream<pb::MetadataPart>>, Status> {
        let caller_is_admin = is_admin(request.extensions().get());
        let passwords = caller_is_admin && !request.into_inner().without_passwords;

        let chunks = self.metadata_chunks(passwords).await.unwrap_or_else(|refusal| {
            vec![pb::MetadataPart { status: wire::refused(&refusal), ..Default::default() }]
        });
        Ok(Response::new(Box::pin(futures::stream::iter(chunks.into_iter().map(Ok)))))
    }

    async fn show_jobs(
        &self,
        request: Request<pb::JobRequest>,
    ) -> Result<Response<pb::ShowJobsReply>, Status> {
        let send_request = |mut peer: Peer, request| async move { peer.show_jobs(request).await };
        let jobs = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(request)) => self.jobs(request.id).await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(read_response(jobs, |reply| &mut reply.status))
    }

    async fn show_placement(
        &self,
        request: Request<pb::ShowPlacementRequest>,
    ) -> Result<Response<pb::ShowPlacementReply>, Status> {
        let send_request =
            |mut peer: Peer, request| async move { peer.show_placement(request).await };
        let placement = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(_)) => self.placement().await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(read_response(placement, |reply| &mut reply.status))
    }

    async fn plan_job(
        &self,
        request: Request<pb::PlanJobRequest>,
    ) -> Result<Response<pb::PlanJobReply>, Status> {
        let send_request = |mut peer: Peer, request| async move { peer.plan_job(request).await };
        let forecast = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(request)) => self.dry_run(request).await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(read_response(forecast, |reply| &mut reply.status))
    }

    async fn split_table(
        &self,
        request: Request<pb::SplitTableRequest>,
    ) -> Result<Response<pb::SplitTableReply>, Status> {
        let send_request = |mut peer: Peer, request| async move { peer.split_table(request).await };
        let outcome = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(request)) => self.start_split(request).await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(read_response(outcome, |reply| &mut reply.status))
    }

    async fn show_timeline(
        &self,
        request: Request<pb::ShowTimelineRequest>,
    ) -> Result<Response<pb::ShowTimelineReply>, Status> {
        Ok(read_response(self.timeline(request.into_inner()).await, |reply| &mut reply.status))
    }

    async fn set_quota(
        &self,
        request: Request<pb::SetQuotaRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let pb::SetQuotaRequest { db, max_bytes, write_bytes_per_second, request } =
            request.into_inner();
        Ok(Response::new(
            self.write(Command::SetQuota { db, max_bytes, write_bytes_per_second }, request).await,
        ))
    }

    async fn show_quotas(
        &self,
        request: Request<pb::ShowQuotasRequest>,
    ) -> Result<Response<pb::ShowQuotasReply>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let send_request = |mut peer: Peer, request| async move { peer.show_quotas(request).await };
        let quotas = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(_)) => self.quotas().await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };

        let permitted = quotas.map(|mut reply| {
            reply.quotas.retain(|row| may_read(caller.as_ref(), &row.db));
            reply
        });
        Ok(read_response(permitted, |reply| &mut reply.status))
    }

    async fn change_replication(
        &self,
        request: Request<pb::ChangeReplicationRequest>,
    ) -> Result<Response<pb::ChangeReplicationReply>, Status> {
        let needs_admin = match &request.get_ref().change {
            // A new standby receives the password hashes if the group replicates users.
            Some(pb::change_replication_request::Change::Add(add)) => {
                add.users
                    || self
                        .group
                        .store()
                        .read(State::replication)
                        .is_some_and(|replication| replication.membership.users)
            }
            Some(pb::change_replication_request::Change::Allow(_)) => true,
            _ => false,
        };
        if needs_admin
            && let Some(caller) = request.extensions().get::<Caller>()
            && let Err(refusal) = caller.require_role(Role::Admin, None)
        {
            return Ok(read_response(Err(refusal), |reply: &mut pb::ChangeReplicationReply| {
                &mut reply.status
            }));
        }

        let send_request =
            |mut peer: Peer, request| async move { peer.change_replication(request).await };
        let changed = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(request)) => {
                let warning = self.apply_replication_change(request).await;
                warning.map(|warning| pb::ChangeReplicationReply { status: wire::ok(), warning })
            }
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(read_response(changed, |reply| &mut reply.status))
    }

    async fn show_replication(
        &self,
        request: Request<pb::ShowReplicationRequest>,
    ) -> Result<Response<pb::ShowReplicationReply>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let send_request =
            |mut peer: Peer, request| async move { peer.show_replication(request).await };
        let status = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(_)) => {
                self.read(|_| ()).await.map(|()| self.control.replication_status())
            }
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };

        let permitted = status.map(|mut reply| {
            reply.databases.retain(|db| may_read(caller.as_ref(), db));
            reply.repairs.retain(|repair| may_read(caller.as_ref(), &repair.db));
            reply.canceled_repairs.retain(|repair| may_read(caller.as_ref(), &repair.db));
            for row in &mut reply.clusters {
                row.tables.retain(|table| may_read(caller.as_ref(), &table.db));
            }
            reply
        });
        Ok(read_response(permitted, |reply| &mut reply.status))
    }

    async fn show_level(
        &self,
        request: Request<pb::ShowLevelRequest>,
    ) -> Result<Response<pb::ShowLevelReply>, Status> {
        let send_request = |mut peer: Peer, request| async move { peer.show_level(request).await };
        let level = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(_)) => self.level().await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(read_response(level, |reply| &mut reply.status))
    }

    async fn raise_level(
        &self,
        request: Request<pb::RaiseLevelRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let send_request = |mut peer: Peer, request| async move { peer.raise_level(request).await };
        let raised = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(_)) => Ok(write_reply(self.control.raise_level().await)),
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(Response::new(manual::reply_or_error(raised)))
    }

    async fn hold_level(
        &self,
        request: Request<pb::HoldLevelRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let outcome = self.group.hold_level(request.into_inner().hold).await;
        let outcome =
            outcome.map_err(|reason| Refusal::new(Code::WriteDataFailed, reason.to_string()));
        let reply = write_reply(outcome.map(|()| Committed::done(0)));
        Ok(Response::new(pb::WriteReply { spreads: true, ..reply }))
    }

    async fn members(
        &self,
        request: Request<pb::MembersRequest>,
    ) -> Result<Response<pb::MembersReply>, Status> {
        let send_request = |mut peer: Peer, request| async move { peer.members(request).await };
        let members = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(_)) => self.members().await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(read_response(members, |reply| &mut reply.status))
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let send_request =
            |mut peer: Peer, request| async move { peer.change_members(request).await };
        let changed = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(request)) => Ok(self.change(request).await),
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(Response::new(manual::reply_or_error(changed)))
    }

    async fn check_stop(
        &self,
        request: Request<pb::CheckStopRequest>,
    ) -> Result<Response<pb::CheckStopReply>, Status> {
        let send_request = |mut peer: Peer, request| async move { peer.check_stop(request).await };
        let verdict = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(request)) => self.judge_stop(request).await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(read_response(verdict, |reply| &mut reply.status))
    }

    async fn candidates(
        &self,
        request: Request<pb::CandidatesRequest>,
    ) -> Result<Response<pb::CandidatesReply>, Status> {
        let send_request = |mut peer: Peer, request| async move { peer.candidates(request).await };
        let candidates = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(request)) => self.candidates_of(&request).await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(read_response(candidates, |reply| &mut reply.status))
    }

    async fn elect(
        &self,
        request: Request<pb::ElectRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let send_request = |mut peer: Peer, request| async move { peer.elect(request).await };
        let elected = match self.route_to_controller(request, send_request).await {
            Ok(Routed::Local(request)) => self.elect_unclean(request).await,
            Ok(Routed::Forwarded(reply)) => Ok(reply),
            Err(refusal) => Err(refusal),
        };
        Ok(Response::new(manual::reply_or_error(elected)))
    }

    async fn show_access(
        &self,
        _: Request<pb::ShowAccessRequest>,
    ) -> Result<Response<pb::ShowAccessReply>, Status> {
        Ok(read_response(self.access().await, |reply| &mut reply.status))
    }

    async fn set_access(
        &self,
        request: Request<pb::SetAccessRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        Ok(Response::new(Self::set_access(self, request.into_inner()).await))
    }

    async fn change_user(
        &self,
        request: Request<pb::ChangeUserRequest>,
    ) -> Result<Response<pb::ChangeUserReply>, Status> {
        Ok(read_response(Self::change_user(self, request.into_inner()).await, |reply| {
            &mut reply.status
        }))
    }

    async fn confirm_access_change(
        &self,
        request: Request<pb::ConfirmAccessChangeRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let outcome = Self::confirm_access_change(self, request.get_ref());
        Ok(Response::new(write_reply(outcome.map(|()| Committed::done(0)))))
    }
}
