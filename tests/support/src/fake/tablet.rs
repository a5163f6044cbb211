//! The tablet of the fake cluster.

use std::fmt::Debug;

use crate::{CallAction, put_reply, session};
use stela_proto::tablet as pb;
use stela_proto::tablet::answer::Kind as AnswerKind;
use stela_proto::tablet::call::Kind as CallKind;
use stela_proto::tablet::tablet_server::Tablet;
use stela_types::code::Code;
use stela_types::wire;
use tonic::{Request, Response, Status};

use super::{Model, Service, StoredRow};

impl Model {
    fn newest_first(&self, tid: u32, index: u32, key: &[u8]) -> Vec<StoredRow> {
        let mut rows: Vec<_> = self
            .rows
            .iter()
            .rev()
            .filter(|row| row.tid == tid && row.index == index && row.key == key)
            .cloned()
            .collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row.ts));
        rows
    }

    fn handle_call(&mut self, call: CallKind) -> AnswerKind {
        let tid = |target: Option<pb::Target>| target.unwrap().tid;
        match call {
            CallKind::Put(request) => AnswerKind::Put(self.put(request)),
            CallKind::Delete(request) => {
                let tid = tid(request.target);
                self.rows.retain(|stored| {
                    !(stored.tid == tid
                        && request.dimensions.iter().any(|dimension| {
                            dimension.index == stored.index && dimension.key == stored.key
                        }))
                });
                AnswerKind::Put(put_reply(wire::ok(), 1, "", 1))
            }
            CallKind::Get(request) => {
                let matching = self.newest_first(tid(request.target), request.index, &request.key);
                AnswerKind::Get(
                    match matching.iter().find(|stored| request.ts == 0 || stored.ts == request.ts)
                    {
                        Some(stored) => pb::GetReply {
                            status: wire::ok(),
                            ts: stored.ts,
                            value: stored.value.clone(),
                            ..Default::default()
                        },
                        None => pb::GetReply {
                            status: wire::refused(&Code::KeyNotFound.into()),
                            ..Default::default()
                        },
                    },
                )
            }
            CallKind::Scan(request) => AnswerKind::Scan(self.scan(tid(request.target), &request)),
            CallKind::Traverse(request) => AnswerKind::Traverse(self.traverse(&request)),
            CallKind::PutIfNewest(_)
            | CallKind::Changes(_)
            | CallKind::Aggregate(_)
            | CallKind::ScanColumns(_) => {
                unreachable!("no command sends it")
            }
            CallKind::Count(request) => {
                let count = self
                    .newest_first(tid(request.target), request.index, &request.key)
                    .len() as u64;
                AnswerKind::Count(pb::CountReply {
                    status: wire::ok(),
                    count,
                    ..Default::default()
                })
            }
        }
    }

    /// Stores each row under all of its keys, unless the test has injected an error.
    fn put(&mut self, request: pb::PutRequest) -> pb::PutReply {
        if let Some(refusal) = &self.put_error {
            return put_reply(wire::refused(refusal), 1, "", 1);
        }

        for row in request.rows {
            for dimension in row.dimensions {
                let tid = request.target.unwrap().tid;
                let key = dimension.key.to_vec();
                self.rows.push(StoredRow {
                    tid,
                    index: dimension.index,
                    key,
                    ts: row.time,
                    value: row.value.clone(),
                });
            }
        }
        put_reply(wire::ok(), 1, "", 1)
    }

    /// Returns a page of rows in key order. The cursor is the number of rows that were already returned.
    fn traverse(&self, request: &pb::TraverseRequest) -> pb::TraverseReply {
        let target = request.target.unwrap();
        let table = self
            .tables
            .iter()
            .find_map(|table| table.table.as_ref().filter(|table| table.tid == target.tid));
        let count = table.map_or(1, |table| table.partition_num);
        let is_in_partition = |stored: &&StoredRow| {
            let pid = stela_types::route::partition_of(&stored.key, count).0;
            (stored.tid, stored.index, pid) == (target.tid, request.index, target.pid)
        };
        let mut matching: Vec<_> =
            self.rows.iter().rev().filter(is_in_partition).cloned().collect();
        matching.sort_by_key(|stored| (stored.key.clone(), std::cmp::Reverse(stored.ts)));

        let from = request.cursor.first().map_or(0, |n| usize::from(*n));
        let limit = [request.limit as usize, self.page_size].into_iter().filter(|n| *n > 0).min();
        let upto = limit.map_or(matching.len(), |limit| (from + limit).min(matching.len()));

        let row = |stored: &StoredRow| pb::TraverseRow {
            key: stored.key.clone().into(),
            ts: stored.ts,
            value: stored.value.clone(),
        };
        pb::TraverseReply {
            status: wire::ok(),
            rows: matching[from..upto].iter().map(row).collect(),
            finished: upto == matching.len(),
            cursor: vec![u8::try_from(upto).unwrap()].into(),
            ..Default::default()
        }
    }

    fn scan(&self, tid: u32, request: &pb::ScanRequest) -> pb::ScanReply {
        if request.st != 0 && request.st < request.et {
            return pb::ScanReply {
                status: wire::refused(&Code::StartBeforeEnd.into()),
                ..Default::default()
            };
        }

        let mut matching = self.newest_first(tid, request.index, &request.key);
        matching.retain(|stored| {
            (request.st == 0 || stored.ts <= request.st) && stored.ts > request.et
        });

        let limit = [request.limit as usize, self.page_size]
            .into_iter()
            .filter(|n| *n > 0)
            .min()
            .unwrap_or(usize::MAX);
        let finished = matching.len() <= limit;
        let rows = matching
            .into_iter()
            .take(limit)
            .map(|stored| pb::ScanRow { ts: stored.ts, value: stored.value })
            .collect();
        pb::ScanReply { status: wire::ok(), rows, finished, ..Default::default() }
    }
}

impl Service {
    /// Records a manual request. Returns the error that the test injected, or success.
    fn record_manual_request(
        &self,
        name: &str,
        request: &dyn Debug,
    ) -> Option<stela_proto::common::Status> {
        let mut model = self.0.lock();
        model.manual_requests.push(format!("{name} {request:?}"));
        model.manual_error.as_ref().map_or_else(wire::ok, wire::refused)
    }
}

#[tonic::async_trait]
impl Tablet for Service {
    async fn identity(
        &self,
        _: Request<pb::IdentityRequest>,
    ) -> Result<Response<pb::IdentityReply>, Status> {
        Ok(Response::new(pb::IdentityReply {
            cluster: "test".into(),
            nameservers: vec![self.0.lock().nameserver.clone()],
            ..Default::default()
        }))
    }

    async fn session(
        &self,
        request: Request<tonic::Streaming<pb::SessionFrame>>,
    ) -> Result<Response<tonic::codegen::BoxStream<pb::SessionAnswer>>, Status> {
        let model = self.0.clone();
        let script = move |call: &pb::Call| {
            CallAction::Reply(model.lock().handle_call(call.kind.clone().unwrap()))
        };
        Ok(session(request.into_inner(), script))
    }

    async fn get_table_status(
        &self,
        request: Request<pb::GetTableStatusRequest>,
    ) -> Result<Response<pb::GetTableStatusReply>, Status> {
        let request = request.into_inner();
        let mut rows = self.0.lock().status.clone();
        rows.retain(|row| {
            request.tid.is_none_or(|tid| tid == row.tid)
                && request.pid.is_none_or(|pid| pid == row.pid)
        });
        Ok(Response::new(pb::GetTableStatusReply { status: wire::ok(), rows }))
    }

    async fn make_snapshot(
        &self,
        request: Request<pb::MakeSnapshotRequest>,
    ) -> Result<Response<pb::MakeSnapshotReply>, Status> {
        let status = self.record_manual_request("make", &request.into_inner());
        Ok(Response::new(pb::MakeSnapshotReply { status, offset: 1 }))
    }

    async fn table_schema(
        &self,
        request: Request<pb::TableSchemaRequest>,
    ) -> Result<Response<pb::TableSchemaReply>, Status> {
        let tid = request.into_inner().tid;
        let tables = &self.0.lock().tables;
        let table =
            tables.iter().filter_map(|table| table.table.clone()).find(|table| table.tid == tid);
        let status = match &table {
            Some(_) => wire::ok(),
            None => wire::refused(&Code::TableNotFound.into()),
        };
        Ok(Response::new(pb::TableSchemaReply { status, table }))
    }

    async fn count(
        &self,
        request: Request<pb::CountRequest>,
    ) -> Result<Response<pb::CountReply>, Status> {
        let request = request.into_inner();
        let status = self.record_manual_request("count", &request);
        let AnswerKind::Count(reply) = self.0.lock().handle_call(CallKind::Count(request)) else {
            unreachable!()
        };
        Ok(Response::new(pb::CountReply { status, ..reply }))
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteRequest>,
    ) -> Result<Response<pb::PutReply>, Status> {
        let request = request.into_inner();
        let status = self.record_manual_request("delete", &request);
        let AnswerKind::Put(reply) = self.0.lock().handle_call(CallKind::Delete(request)) else {
            unreachable!()
        };
        Ok(Response::new(pb::PutReply { status, ..reply }))
    }

    async fn get_follower(
        &self,
        _: Request<pb::GetFollowerRequest>,
    ) -> Result<Response<pb::GetFollowerReply>, Status> {
        let followers = self.0.lock().followers.clone();
        let status = match followers.is_empty() {
            true => wire::refused(&Code::HasNoFollower.into()),
            false => wire::ok(),
        };
        Ok(Response::new(pb::GetFollowerReply { status, leader_offset: 5_923_724, followers }))
    }

    alike! {
        pb::ReplicaReply = |this: &Self, name, request: &dyn Debug| {
            Ok(Response::new(pb::ReplicaReply { status: this.record_manual_request(name, request) }))
        };
        load_table(pb::LoadTableRequest);
        drop_replica(pb::ReplicaRequest);
        pause_snapshot(pb::ReplicaRequest);
        recover_snapshot(pb::ReplicaRequest);
        send_snapshot(pb::SendSnapshotRequest);
        set_expire(pb::SetExpireRequest);
    }
}
