//! The nameserver of the fake cluster.

use stela_proto::nameserver as ns;
use stela_proto::nameserver::nameserver_server::Nameserver;
use stela_types::code::Code;
use stela_types::wire;
use tonic::{Request, Response, Status};

use super::{Model, Service};

impl Service {
    /// Returns the error that the test injected, if any, and otherwise `refusal` or success.
    fn status(&self, refusal: Option<Code>) -> Option<stela_proto::common::Status> {
        let injected = self.0.lock().nameserver_error.clone();
        match injected.or(refusal.map(Into::into)) {
            Some(refusal) => wire::refused(&refusal),
            None => wire::ok(),
        }
    }

    fn apply_write(
        &self,
        refusal: Option<Code>,
        change: impl FnOnce(&mut Model),
    ) -> Result<Response<ns::WriteReply>, Status> {
        let status = self.status(refusal);
        if wire::outcome(status.as_ref()).is_ok() {
            change(&mut self.0.lock());
        }
        Ok(Response::new(ns::WriteReply { status, ..Default::default() }))
    }
}

fn error_unless<T>(ok: bool, code: T) -> Option<T> {
    (!ok).then_some(code)
}

#[tonic::async_trait]
impl Nameserver for Service {
    async fn cluster(
        &self,
        _: Request<ns::ClusterRequest>,
    ) -> Result<Response<ns::ClusterReply>, Status> {
        let row = |id, endpoint: &str, leader| ns::NameserverRow {
            id,
            endpoint: endpoint.into(),
            leader,
            voter: true,
        };
        let (leader, down) = {
            let model = self.0.lock();
            (model.nameserver.clone(), model.down.clone())
        };

        // The list has an unreachable nameserver, a reachable follower, the leader and a learner.
        let port = leader.rsplit(':').next().unwrap_or_default();
        let standby = format!("0.0.0.0:{port}");
        let learner = ns::NameserverRow { voter: false, ..row(4, &standby, false) };
        let nameservers =
            vec![row(1, &down, false), row(2, &standby, false), row(3, &leader, true), learner];

        Ok(Response::new(ns::ClusterReply {
            cluster: "test".into(),
            leader,
            nameservers,
            build: "1.2+a".into(),
            ..Default::default()
        }))
    }

    async fn show_tablet(
        &self,
        _: Request<ns::ShowTabletRequest>,
    ) -> Result<Response<ns::ShowTabletReply>, Status> {
        let status = self.status(None);
        let tablets = self.0.lock().tablets.clone();
        Ok(Response::new(ns::ShowTabletReply { status, tablets }))
    }

    async fn show_table(
        &self,
        request: Request<ns::ShowTableRequest>,
    ) -> Result<Response<ns::ShowTableReply>, Status> {
        let status = self.status(None);
        let request = request.into_inner();
        let mut tables = self.0.lock().tables.clone();
        tables.retain(|row| {
            let table = row.table.as_ref().unwrap();
            table.db == request.db && (request.name.is_empty() || table.name == request.name)
        });
        Ok(Response::new(ns::ShowTableReply { status, tables, index: 1, ..Default::default() }))
    }

    async fn show_op_status(
        &self,
        request: Request<ns::ShowOpStatusRequest>,
    ) -> Result<Response<ns::ShowOpStatusReply>, Status> {
        let status = self.status(None);
        let request = request.into_inner();
        let mut ops = self.0.lock().ops.clone();
        ops.retain(|op| {
            (request.name.is_empty() || op.name == request.name)
                && (request.pid.is_none() || op.pid == request.pid)
        });
        Ok(Response::new(ns::ShowOpStatusReply { status, ops }))
    }

    async fn conf_get(
        &self,
        request: Request<ns::ConfGetRequest>,
    ) -> Result<Response<ns::ConfGetReply>, Status> {
        let is_valid = ["", "auto_failover"].contains(&request.into_inner().key.as_str());
        let status = self.status(error_unless(is_valid, Code::InvalidParameter));
        let value = self.0.lock().auto_failover.to_string();
        Ok(Response::new(ns::ConfGetReply {
            status,
            rows: vec![ns::ConfRow { key: "auto_failover".into(), value }],
        }))
    }

    async fn conf_set(
        &self,
        request: Request<ns::ConfSetRequest>,
    ) -> Result<Response<ns::WriteReply>, Status> {
        let request = request.into_inner();
        let value = request.value.parse::<bool>();
        let valid = request.key == "auto_failover" && value.is_ok();
        self.apply_write(error_unless(valid, Code::InvalidParameter), |model| {
            model.auto_failover = value.unwrap()
        })
    }

    async fn show_db(
        &self,
        _: Request<ns::ShowDbRequest>,
    ) -> Result<Response<ns::ShowDbReply>, Status> {
        let status = self.status(None);
        let names = self.0.lock().databases.clone();
        Ok(Response::new(ns::ShowDbReply { status, names, ..Default::default() }))
    }

    async fn show_replication(
        &self,
        _: Request<ns::ShowReplicationRequest>,
    ) -> Result<Response<ns::ShowReplicationReply>, Status> {
        Ok(Response::new(ns::ShowReplicationReply {
            status: self.status(None),
            ..Default::default()
        }))
    }

    async fn create_db(
        &self,
        request: Request<ns::DbRequest>,
    ) -> Result<Response<ns::WriteReply>, Status> {
        let name = request.into_inner().name;
        let exists = self.0.lock().databases.contains(&name);
        self.apply_write(error_unless(!exists, Code::DatabaseExists), |model| {
            model.databases.push(name)
        })
    }

    async fn drop_db(
        &self,
        request: Request<ns::DbRequest>,
    ) -> Result<Response<ns::WriteReply>, Status> {
        let name = request.into_inner().name;
        let has_tables =
            self.0.lock().tables.iter().any(|row| row.table.as_ref().unwrap().db == name);
        self.apply_write(error_unless(!has_tables, Code::DatabaseNotEmpty), |model| {
            model.databases.retain(|n| *n != name)
        })
    }

    async fn use_db(
        &self,
        request: Request<ns::DbRequest>,
    ) -> Result<Response<ns::WriteReply>, Status> {
        let exists = self.0.lock().databases.contains(&request.into_inner().name);
        self.apply_write(error_unless(exists, Code::DatabaseNotFound), |_| {})
    }

    async fn create_table(
        &self,
        request: Request<ns::CreateTableRequest>,
    ) -> Result<Response<ns::WriteReply>, Status> {
        let mut table = request.into_inner().table.unwrap();
        if table.partition_num > 1000 || table.replica_num > 100 {
            return self.apply_write(Some(Code::InvalidParameter), |_| {});
        }

        let (exists, tid) = {
            let model = self.0.lock();
            let has_same_name = |row: &ns::TableRow| {
                row.table.as_ref().is_some_and(|row| row.db == table.db && row.name == table.name)
            };
            (model.tables.iter().any(has_same_name), u32::try_from(model.tables.len() + 1).unwrap())
        };
        table.tid = tid;

        // The fake tablet leads every partition. The followers exist only in the listing.
        let replica = |leader, endpoint: &str| ns::ReplicaRow {
            endpoint: endpoint.into(),
            leader,
            alive: true,
            known: true,
            offset: 8,
            record_cnt: 4,
            memory: 498,
            disk: 9347,
            ..Default::default()
        };
        let mut replicas = vec![replica(true, &self.0.lock().tablet)];
        replicas.extend((1..table.replica_num).map(|n| replica(false, &format!("0.0.0.{n}:1"))));
        let partitions = (0..table.partition_num)
            .map(|pid| ns::PartitionRow {
                pid,
                epoch: 1,
                replicas: replicas.clone(),
                serving: true,
                ..Default::default()
            })
            .collect();

        let row = ns::TableRow {
            complete_until: None,
            table: Some(table),
            partitions,
            replica_change: None,
        };
        self.apply_write(error_unless(!exists, Code::TableExists), |model| model.tables.push(row))
    }

    async fn drop_table(
        &self,
        request: Request<ns::DropTableRequest>,
    ) -> Result<Response<ns::WriteReply>, Status> {
        let request = request.into_inner();
        let is_target = |row: &ns::TableRow| {
            row.table.as_ref().is_some_and(|row| row.db == request.db && row.name == request.name)
        };
        let exists = self.0.lock().tables.iter().any(is_target);
        self.apply_write(error_unless(exists, Code::TableNotFound), |model| {
            model.tables.retain(|row| !is_target(row))
        })
    }

    // These operations are not executed. They are accepted, unless the test has injected an error.
    alike! {
        ns::WriteReply = |this: &Self, _, _: &_| this.apply_write(None, |_| {});
        change_leader(ns::ChangeLeaderRequest);
        add_replica(ns::ReplicasRequest);
        del_replica(ns::ReplicasRequest);
        migrate(ns::MigrateRequest);
        offline_endpoint(ns::EndpointRequest);
        recover_endpoint(ns::EndpointRequest);
        recover_table(ns::ReplicaRequest);
        update_table_alive(ns::AliveRequest);
        set_table_partition(ns::SetTablePartitionRequest);
        make_snapshot(ns::PartitionRequest);
        cancel_op(ns::OpRequest);
        delete_op(ns::DeleteOpRequest);
        alter_table(ns::AlterTableRequest);
        set_sdk_endpoint(ns::SetSdkEndpointRequest);
        undrop(ns::UndropRequest);
    }
}
