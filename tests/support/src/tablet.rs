//! A tablet that answers each client call according to a script, and records the calls.

use std::sync::Arc;

use futures::StreamExt as _;
use parking_lot::Mutex;
use stela_proto::common::Status as Outcome;
use stela_proto::tablet as pb;
use stela_proto::tablet::answer::Kind;
use stela_proto::tablet::tablet_server::{Tablet as Service, TabletServer};
use tonic::codegen::BoxStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use crate::{CLUSTER, Server};

/// The action that a scripted tablet takes for a call.
pub enum CallAction {
    /// Sends this reply.
    Reply(Kind),
    /// Never replies to the call.
    Ignore,
    /// Ends the session.
    HangUp,
}

/// Builds the reply to a put or a delete. `offset` is that of its log entry, and `leader` names the leader if it is
/// another tablet.
#[must_use]
pub fn put_reply(status: Option<Outcome>, offset: u64, leader: &str, epoch: u64) -> pb::PutReply {
    pb::PutReply { status, offset, leader: leader.into(), epoch, ..Default::default() }
}

/// A running tablet.
pub struct Tablet {
    /// The address as `host:port`.
    pub endpoint: String,
    /// The calls received so far.
    pub calls: Arc<Mutex<Vec<pb::Call>>>,
    /// The number of frames in which the calls arrived.
    pub frames: Arc<Mutex<usize>>,
    _server: Server,
}

impl Tablet {
    /// Starts a tablet of the cluster [`CLUSTER`].
    pub fn start(script: impl FnMut(&pb::Call) -> CallAction + Send + 'static) -> Self {
        Self::start_in_cluster(CLUSTER, script)
    }

    /// Starts a tablet of the given cluster.
    pub fn start_in_cluster(
        cluster: &str,
        script: impl FnMut(&pb::Call) -> CallAction + Send + 'static,
    ) -> Self {
        let scripted = Scripted {
            cluster: cluster.into(),
            calls: Arc::default(),
            frames: Arc::default(),
            script: Arc::new(Mutex::new(script)),
        };

        let calls = scripted.calls.clone();
        let frames = scripted.frames.clone();
        let server = Server::start(|_| Routes::new(TabletServer::new(scripted)));
        Self { endpoint: server.endpoint.clone(), calls, frames, _server: server }
    }
}

struct Scripted<S> {
    cluster: String,
    calls: Arc<Mutex<Vec<pb::Call>>>,
    frames: Arc<Mutex<usize>>,
    script: Arc<Mutex<S>>,
}

#[tonic::async_trait]
impl<S: FnMut(&pb::Call) -> CallAction + Send + 'static> Service for Scripted<S> {
    async fn identity(
        &self,
        _: Request<pb::IdentityRequest>,
    ) -> Result<Response<pb::IdentityReply>, Status> {
        Ok(Response::new(pb::IdentityReply { cluster: self.cluster.clone(), ..Default::default() }))
    }

    async fn session(
        &self,
        request: Request<Streaming<pb::SessionFrame>>,
    ) -> Result<Response<BoxStream<pb::SessionAnswer>>, Status> {
        let calls = self.calls.clone();
        let frames = self.frames.clone();
        let script = self.script.clone();
        let frames = request.into_inner().inspect(move |_| *frames.lock() += 1);
        Ok(session(frames, move |call| {
            calls.lock().push(call.clone());
            (script.lock())(call)
        }))
    }
}

/// Answers the calls of a session, frame by frame.
pub fn session(
    frames: impl futures::Stream<Item = Result<pb::SessionFrame, Status>> + Send + 'static,
    mut script: impl FnMut(&pb::Call) -> CallAction + Send + 'static,
) -> Response<BoxStream<pb::SessionAnswer>> {
    let answers = frames.flat_map(move |frame| {
        let mut answers = vec![];
        let mut hang_up = false;
        for call in frame.map(|frame| frame.calls).unwrap_or_default() {
            match script(&call) {
                CallAction::Reply(kind) => {
                    answers.push(pb::Answer { id: call.id, kind: Some(kind) })
                }
                CallAction::Ignore => {}
                CallAction::HangUp => hang_up = true,
            }
        }

        let end = hang_up.then(|| Err(Status::unavailable("hung up")));
        futures::stream::iter(std::iter::once(Ok(answers.into())).chain(end))
    });

    // The session ends after the first error.
    let answers = answers.scan(false, |ended, item| {
        let next = (!*ended).then_some(item);
        *ended |= next.as_ref().is_none_or(Result::is_err);
        futures::future::ready(next)
    });
    Response::new(Box::pin(answers))
}
