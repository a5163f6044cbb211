//! Unary RPCs on encoded messages, so that the sending code is compiled once rather than for each message type.

use bytes::{Buf, BufMut, Bytes};
use stela_proto::nameserver::nameserver_server::SERVICE_NAME;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status};

use super::connection::MAX_MESSAGE_BYTES;
use crate::secure::Channel;

/// Calls a method of the nameserver service by its Rust name, such as `show_tablet`.
pub(crate) async fn call(channel: Channel, name: &str, request: Bytes) -> Result<Bytes, Status> {
    let path = format!("/{SERVICE_NAME}/{}", grpc_method_name(name));
    let path = PathAndQuery::try_from(path).map_err(|e| Status::invalid_argument(e.to_string()))?;

    let mut client = Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let ready = client.ready().await;
    ready.map_err(|e| Status::unknown(format!("Service was not ready: {e}")))?;

    let mut request = Request::new(request);
    crate::acting_user::pass_on(request.metadata_mut());
    Ok(client.unary(request, path, PassthroughCodec).await?.into_inner())
}

/// Converts a Rust method name to its gRPC name, such as `ShowTablet` for `show_tablet`.
fn grpc_method_name(name: &str) -> String {
    let word = |word: &str| word[..1].to_uppercase() + &word[1..];
    name.split('_').map(word).collect()
}

/// A codec that passes encoded messages through unchanged.
#[derive(Clone, Copy, Default)]
struct PassthroughCodec;

impl Codec for PassthroughCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for PassthroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for PassthroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
