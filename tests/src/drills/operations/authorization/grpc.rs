//! Calls any gRPC method by its path, and recognizes a denial.

use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::{Buf, BufMut, Bytes};
use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor, Value};
use stela_client::secure::Channel;
use stela_types::code::Code;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http;
use tonic::{Request, Status};

use super::DB;

/// A gRPC codec that passes messages through as raw bytes.
#[derive(Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// The leading status field that most replies have in common.
#[derive(Clone, PartialEq, prost::Message)]
struct ReplyPrefix {
    #[prost(message, optional, tag = "1")]
    status: Option<stela_proto::common::Status>,
}

/// Builds a request in which only the possibly nested field at `path` is set, to `tid` or to the database name.
pub(super) fn build_request(
    descriptor: MessageDescriptor,
    path: &str,
    tid: u32,
) -> Result<DynamicMessage> {
    let mut message = DynamicMessage::new(descriptor.clone());
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let field = descriptor
        .get_field_by_name(name)
        .with_context(|| format!("no {path} in {descriptor:?}"))?;
    let value = match field.kind().as_message() {
        Some(inner) => Value::Message(self::build_request(inner.clone(), rest, tid)?),
        None if name == "tid" => Value::U32(tid),
        None => Value::String(DB.to_owned()),
    };
    message.set_field(&field, value);
    Ok(message)
}

/// Sends a call, and returns whether authentication or authorization denies it.
pub(super) async fn is_denied(
    channel: Channel,
    path: &str,
    message: Bytes,
    time_limit: Duration,
) -> Result<bool> {
    let mut client = tonic::client::Grpc::new(channel);
    let path = http::uri::PathAndQuery::try_from(format!("/stela.{path}"))?;
    let call = async {
        client.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
        client
            .server_streaming(Request::new(message), path, RawCodec)
            .await?
            .into_inner()
            .message()
            .await
    };
    let Ok(response) = tokio::time::timeout(time_limit, call).await else { return Ok(false) };

    Ok(match response {
        Ok(reply) => {
            let decoded = reply
                .and_then(|reply| ReplyPrefix::decode(reply).ok())
                .and_then(|decoded| decoded.status);
            decoded.is_some_and(|status| status.code == Code::NotAllowed as i32)
        }
        Err(status) => match status.code() {
            tonic::Code::Unauthenticated | tonic::Code::PermissionDenied => true,
            _ => status.message().contains("has not received the access policy"),
        },
    })
}
