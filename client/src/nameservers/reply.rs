//! Erases the types of requests and replies, so that one retry loop serves all methods.

use std::any::Any;

use bytes::Bytes;
use prost::{DecodeError, Message};
use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};
use stela_types::wire;

use crate::secure::Channel;
use crate::sending::Sending;
use crate::status::unsupported_method_error;
use crate::transport::unary;

/// A reply with a status.
pub(crate) trait Reply: Any + Send {
    /// Converts the reply's status to a result.
    fn outcome(&self) -> Result<(), Refusal>;
}

/// Implements [`Reply`] for messages that have a `status` field.
macro_rules! reply {
    ($($name:ident),*) => {
        $(impl Reply for pb::$name {
            fn outcome(&self) -> Result<(), Refusal> {
                wire::outcome(self.status.as_ref())
            }
        })*
    };
}

reply!(
    ShowTabletReply,
    ShowTableReply,
    ShowOpStatusReply,
    ConfGetReply,
    ShowDbReply,
    CandidatesReply,
    ShowJobsReply,
    ShowLevelReply,
    MembersReply,
    MetadataPart,
    ShowAccessReply,
    ChangeUserReply,
    ShowPlacementReply,
    ShowTimelineReply,
    PlanJobReply,
    CheckStopReply,
    SplitTableReply,
    ShowQuotasReply,
    ChangeReplicationReply,
    ShowReplicationReply,
    WriteReply
);

impl Reply for pb::ClusterReply {
    fn outcome(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

/// An error that takes the place of a reply, and is not retried.
impl Reply for Refusal {
    fn outcome(&self) -> Result<(), Refusal> {
        Err(self.clone())
    }
}

/// A type-erased request, so that the retry loop is compiled once rather than for each request type.
pub(super) type Request<'a> =
    dyn Fn(Channel) -> Sending<'a, Result<Box<dyn Reply>, tonic::Status>> + Send + Sync + 'a;

/// Builds a request that has a single reply message.
pub(super) fn unary_request<'a, R: Reply + Message + Default>(
    call: &'static str,
    request: &impl Message,
) -> Box<Request<'a>> {
    let decode = |reply: Bytes| Ok(Box::new(R::decode(reply)?) as Box<dyn Reply>);
    encoded_request(call, request.encode_to_vec().into(), decode)
}

/// Implements the part of [`unary_request`] that does not depend on the message types.
fn encoded_request<'a>(
    call: &'static str,
    request: Bytes,
    decode: fn(Bytes) -> Result<Box<dyn Reply>, DecodeError>,
) -> Box<Request<'a>> {
    Box::new(move |channel| {
        let request = request.clone();
        Box::pin(async move {
            let reply = match unary::call(channel, call, request).await {
                Ok(reply) => reply,
                Err(status) => match unsupported_method_error(call, &status) {
                    Some(error) => return Ok(Box::new(error) as Box<dyn Reply>),
                    None => return Err(status),
                },
            };
            decode(reply).map_err(|e| tonic::Status::internal(e.to_string()))
        })
    })
}

/// Downcasts a type-erased reply to the type that the request expects.
pub(super) fn downcast_reply<R: Reply>(any: Box<dyn Reply>) -> Result<R, Refusal> {
    let reply = (any as Box<dyn Any>).downcast();
    reply.map(|reply| *reply).map_err(|_| Code::Malformed.into())
}
