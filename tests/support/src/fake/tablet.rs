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
        let mut found: Vec<_> = self
            .rows
            .iter()
            .rev()
            .filter(|r| r.tid == tid && r.index == index && r.key == key)
            .cloned()
            .collect();
        found.sort_by_key(|r| std::cmp::Reverse(r.ts));
        found
    }

    fn handle_call(&mut self, call: CallKind) -> AnswerKind {
        let tid = |target: Option<pb::Target>| target.unwrap().tid;
        match call {
            CallKind::Put(r) => {
                let status = match &self.put_error {
                    Some(refusal) => wire::refused(refusal),
                    None => wire::ok(),
                };
                if self.put_error.is_none() {
                    for row in r.rows {
                        for d in row.dimensions {
                            let (tid, key) = (tid(r.target), d.key.to_vec());
                            self.rows.push(StoredRow {
                                tid,
                                index: d.index,
                                key,
                                ts: row.time,
                                value: row.value.clone(),
                            });
                        }
                    }
                }
                AnswerKind::Put(put_reply(status, 1, "", 1))
            }
            CallKind::Delete(r) => {
                let tid = tid(r.target);
                self.rows.retain(|s| {
                    !(s.tid == tid
                        && r.dimensions.iter().any(|d| d.index == s.index && d.key == s.key))
                });
                AnswerKind::Put(put_reply(wire::ok(), 1, "", 1))
            }
            CallKind::Get(r) => {
                let found = self.newest_first(tid(r.target), r.index, &r.key);
                AnswerKind::Get(match found.iter().find(|s| r.ts == 0 || s.ts == r.ts) {
                    Some(s) => pb::GetReply {
                        status: wire::ok(),
                        ts: s.ts,
                        value: s.value.clone(),
                        ..Default::default()
                    },
                    None => pb::GetReply {
                        status: wire::refused(&Code::KeyNotFound.into()),
                        ..Default::default()
                    },
                })
            }
            CallKind::Scan(r) => AnswerKind::Scan(self.scan(tid(r.target), &r)),
            CallKind::Traverse(r) => AnswerKind::Traverse(self.traverse(&r)),
            CallKind::PutIfNewest(_) | CallKind::Changes(_) | CallKind::Aggregate(_) => {
                unreachable!("no command sends it")
            }
            CallKind::Count(r) => {
                let count = self.newest_first(tid(r.target), r.index, &r.key).len() as u64;
                AnswerKind::Count(pb::CountReply {
                    status: wire::ok(),
                    count,
                    ..Default::default()
                })
            }
        }
    }

    /// Returns a page of rows in key order. The cursor is the number of rows that were already returned.
    fn traverse(&self, r: &pb::TraverseRequest) -> pb::TraverseReply {
        let target = r.target.unwrap();
        let table =
            self.tables.iter().find_map(|t| t.table.as_ref().filter(|t| t.tid == target.tid));
        let count = table.map_or(1, |t| t.partition_num);
        let is_in_partition = |s: &&StoredRow| {
            let pid = stela_types::route::partition_of(&s.key, count).0;
            (s.tid, s.index, pid) == (target.tid, r.index, target.pid)
        };
        let mut found: Vec<_> = self.rows.iter().rev().filter(is_in_partition).cloned().collect();
        found.sort_by_key(|s| (s.key.clone(), std::cmp::Reverse(s.ts)));
        let from = r.cursor.first().map_or(0, |n| usize::from(*n));
        let limit = [r.limit as usize, self.page_size].into_iter().filter(|n| *n > 0).min();
        let upto = limit.map_or(found.len(), |limit| (from + limit).min(found.len()));
        let row = |s: &StoredRow| pb::TraverseRow {
            key: s.key.clone().into(),
            ts: s.ts,
            value: s.value.clone(),
        };
        pb::TraverseReply {
            status: wire::ok(),
            rows: found[from..upto].iter().map(row).collect(),
            finished: upto == found.len(),
            cursor: vec![u8::try_from(upto).unwrap()].into(),
            ..Default::default()
        }
    }

    fn scan(&self, tid: u32, r: &pb::ScanRequest) -> pb::ScanReply {
        if r.st != 0 && r.st < r.et {
            return pb::ScanReply {
                status: wire::refused(&Code::StartBeforeEnd.into()),
                ..Default::default()
            };
        }
        let mut found = self.newest_first(tid, r.index, &r.key);
        found.retain(|s| (r.st == 0 || s.ts <= r.st) && s.ts > r.et);
        let limit = [r.limit as usize, self.page_size]
            .into_iter()
            .filter(|n| *n > 0)
            .min()
            .unwrap_or(usize::MAX);
        let finished = found.len() <= limit;
        let rows = found
            .into_iter()
            .take(limit)
            .map(|s| pb::ScanRow { ts: s.ts, value: s.value })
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
        let say = move |call: &pb::Call| {
            CallAction::Reply(model.lock().handle_call(call.kind.clone().unwrap()))
        };
        Ok(session(request.into_inner(), say))
    }

    async fn get_table_status(
        &self,
        r: Request<pb::GetTableStatusRequest>,
    ) -> Result<Response<pb::GetTableStatusReply>, Status> {
        let r = r.into_inner();
        let mut rows = self.0.lock().status.clone();
        rows.retain(|row| r.tid.is_none_or(|t| t == row.tid) && r.pid.is_none_or(|p| p == row.pid));
        Ok(Response::new(pb::GetTableStatusReply { status: wire::ok(), rows }))
    }

    async fn make_snapshot(
        &self,
        r: Request<pb::MakeSnapshotRequest>,
    ) -> Result<Response<pb::MakeSnapshotReply>, Status> {
        let status = self.record_manual_request("make", &r.into_inner());
        Ok(Response::new(pb::MakeSnapshotReply { status, offset: 1 }))
    }

    async fn table_schema(
        &self,
        r: Request<pb::TableSchemaRequest>,
    ) -> Result<Response<pb::TableSchemaReply>, Status> {
        let tid = r.into_inner().tid;
        let tables = &self.0.lock().tables;
        let table = tables.iter().filter_map(|t| t.table.clone()).find(|t| t.tid == tid);
        let status = match &table {
            Some(_) => wire::ok(),
            None => wire::refused(&Code::TableNotFound.into()),
        };
        Ok(Response::new(pb::TableSchemaReply { status, table }))
    }

    async fn count(
        &self,
        r: Request<pb::CountRequest>,
    ) -> Result<Response<pb::CountReply>, Status> {
        let r = r.into_inner();
        let status = self.record_manual_request("count", &r);
        let AnswerKind::Count(reply) = self.0.lock().handle_call(CallKind::Count(r)) else {
            unreachable!()
        };
        Ok(Response::new(pb::CountReply { status, ..reply }))
    }

    async fn delete(
        &self,
        r: Request<pb::DeleteRequest>,
    ) -> Result<Response<pb::PutReply>, Status> {
        let r = r.into_inner();
        let status = self.record_manual_request("delete", &r);
        let AnswerKind::Put(reply) = self.0.lock().handle_call(CallKind::Delete(r)) else {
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
