//! An RPC client for OpenMLDB tablets, mainly to start and stop replication to a receiver.

use std::io;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::{Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::frame;
use super::messages::{
    ADD_REPLICA, DEL_REPLICA, Followers, GET_FOLLOWERS, GET_MANIFEST, GET_STATUS, Manifest,
    ManifestResponse, PAUSE_SNAPSHOT, Partition, RECOVER_SNAPSHOT, Replica, Request, RpcMeta,
    SEND_SNAPSHOT, SERVICE, SendSnapshot, Status, StatusResponse, Statuses, code,
};
use crate::PartitionId;

/// The default timeout of a call.
const DEFAULT_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// An error from a call to a tablet.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The tablet does not have the partition.
    #[error("the tablet does not have this partition")]
    NoTable,
    /// Another tablet leads the partition.
    #[error("the tablet does not lead this partition")]
    NotLeader,
    /// The receiver is already registered, and the leader continues from its old position. If the receiver has lost
    /// entries since, it must be removed first.
    #[error("the receiver is added already")]
    AlreadyAdded,
    /// The tablet could not add the receiver.
    #[error("the tablet cannot add the receiver: {0}")]
    NotAdded(String),
    /// The tablet is making or sending a snapshot.
    #[error("the tablet is busy with a snapshot")]
    Busy,
    /// A file sent by the tablet cannot be written locally.
    #[error("its snapshot cannot be stored: {0}")]
    NotStored(String),
    /// Any other error response.
    #[error("the tablet answers with code {code}: {text}")]
    Other {
        /// OpenMLDB's status code.
        code: i32,
        /// The status message.
        text: String,
    },
    /// brpc rejected the call before it reached the tablet's handler.
    #[error("the server refuses the call with brpc's code {code}: {text}")]
    Refused {
        /// brpc's error code.
        code: i32,
        /// The error message.
        text: String,
    },
    /// The connection was closed. A tablet also closes it if it rejects the user or password.
    #[error(
        "the connection ended without an answer (this may also mean a wrong user or password: see --from-user)"
    )]
    Closed,
    /// The connection failed, or no valid response arrived in time. The call may still have taken effect.
    #[error("no answer: {0}")]
    Unreachable(#[from] io::Error),
}

/// A client for one OpenMLDB tablet server.
#[derive(Clone)]
pub struct Tablet {
    address: String,
    authentication: Bytes,
    call_timeout: Duration,
}

impl Tablet {
    /// Creates a client for `host:port` that logs in as `root` without a password, as in a new installation.
    #[must_use]
    pub fn new(address: impl Into<String>) -> Self {
        Self {
            address: address.into(),
            authentication: authentication("root", ""),
            call_timeout: DEFAULT_CALL_TIMEOUT,
        }
    }

    /// Sets the credentials.
    #[must_use]
    pub fn login(self, user: &str, password: &str) -> Self {
        Self { authentication: authentication(user, password), ..self }
    }

    /// Sets the timeout of each call.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { call_timeout: timeout, ..self }
    }

    /// Asks the leader of a partition to send its log to `receiver` (`host:port`).
    ///
    /// The leader then retains all binlogs that the receiver has not acknowledged, until
    /// [`del_replica`](Self::del_replica) is called or the leader restarts.
    ///
    /// # Errors
    /// Fails if the tablet is unreachable or rejects the request.
    pub async fn add_replica(&self, tid: u32, pid: u32, receiver: &str) -> Result<(), Error> {
        self.call_for_replica(ADD_REPLICA, tid, pid, receiver).await
    }

    /// Asks the leader of a partition to stop sending to `receiver`. This succeeds even if the receiver was not
    /// registered.
    ///
    /// # Errors
    /// Fails if the tablet is unreachable or rejects the request, in which case it may keep sending.
    pub async fn del_replica(&self, tid: u32, pid: u32, receiver: &str) -> Result<(), Error> {
        self.call_for_replica(DEL_REPLICA, tid, pid, receiver).await
    }

    /// Returns the log offset and the followers of each of these partitions.
    ///
    /// # Errors
    /// Fails if the tablet does not respond. Partitions that it does not lead have an error of their own in the result.
    pub async fn log_states(
        &self,
        partitions: &[PartitionId],
    ) -> Result<Vec<Result<Followers, Error>>, Error> {
        let mut channel = self.connect().await?;

        let mut states = Vec::with_capacity(partitions.len());
        for &PartitionId { tid, pid } in partitions {
            let request = Replica { tid, pid, endpoint: String::new() };
            let call = channel.call::<Followers>(GET_FOLLOWERS, &request);
            let response = timeout(self.call_timeout, call).await.map_err(io::Error::from)??;
            states.push(match response.code {
                code::NO_FOLLOWER => Ok(response),
                code => status_to_error(code, response.msg.clone()).map_or(Ok(response), Err),
            });
        }
        Ok(states)
    }

    /// Returns the state of all partitions. The list is empty if the tablet does not report it.
    ///
    /// # Errors
    /// Fails if the tablet does not respond.
    pub async fn statuses(&self) -> Result<Vec<Status>, Error> {
        match self.call_once::<Statuses>(GET_STATUS, &()).await {
            Ok(answer) => Ok(answer.partitions),
            Err(Error::Refused { .. }) => Ok(Vec::new()),
            Err(Error::Unreachable(e)) if e.kind() == io::ErrorKind::InvalidData => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Returns the manifest of the newest snapshot of each partition, or `None` where the tablet does not report one.
    ///
    /// # Errors
    /// Fails if the tablet does not respond.
    pub async fn manifests(
        &self,
        partitions: &[PartitionId],
    ) -> Result<Vec<Option<Manifest>>, Error> {
        let mut channel = self.connect().await?;

        let mut manifests = Vec::with_capacity(partitions.len());
        for &PartitionId { tid, pid } in partitions {
            let request = Partition { tid, pid };
            let call = timeout(
                self.call_timeout,
                channel.call::<ManifestResponse>(GET_MANIFEST, &request),
            );
            manifests.push(match call.await.map_err(io::Error::from)? {
                Ok(response) => response.manifest,
                Err(Error::Refused { .. }) => None,
                Err(error) => return Err(error),
            });
        }
        Ok(manifests)
    }

    /// Opens a connection for several calls.
    async fn connect(&self) -> io::Result<Channel> {
        let connecting = Channel::open(&self.address, self.authentication.clone());
        timeout(self.call_timeout, connecting).await?
    }

    async fn call_for_replica(
        &self,
        method: &str,
        tid: u32,
        pid: u32,
        receiver: &str,
    ) -> Result<(), Error> {
        self.call_for_status(method, &Replica { tid, pid, endpoint: receiver.to_owned() }).await
    }

    async fn call_for_status(&self, method: &str, request: &impl Message) -> Result<(), Error> {
        let StatusResponse { code, msg: text } = self.call_once(method, request).await?;
        status_to_error(code, text).map_or(Ok(()), Err)
    }

    async fn call_once<A: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, Error> {
        let call = timeout(self.call_timeout, async {
            let mut channel = Channel::open(&self.address, self.authentication.clone()).await?;
            channel.call(method, request).await
        });
        call.await.map_err(io::Error::from)?
    }

    /// Whether the leader of a partition has a snapshot of it.
    pub(super) async fn has_snapshot(
        &self,
        PartitionId { tid, pid }: PartitionId,
    ) -> Result<bool, Error> {
        let response: ManifestResponse =
            self.call_once(GET_MANIFEST, &Partition { tid, pid }).await?;
        match status_to_error(response.code, response.msg) {
            Some(error) => Err(error),
            None => Ok(response.manifest.is_some_and(|manifest| !manifest.name.is_empty())),
        }
    }

    /// Asks the leader of a partition to pause making snapshots.
    pub(super) async fn pause_snapshots(
        &self,
        PartitionId { tid, pid }: PartitionId,
    ) -> Result<(), Error> {
        self.call_for_status(PAUSE_SNAPSHOT, &Partition { tid, pid }).await
    }

    /// Asks the leader of a partition to resume making snapshots. This succeeds even if they were not paused.
    ///
    /// # Errors
    /// Fails if the tablet is unreachable or rejects the request, in which case snapshots may stay paused.
    pub async fn resume_snapshots(
        &self,
        PartitionId { tid, pid }: PartitionId,
    ) -> Result<(), Error> {
        self.call_for_status(RECOVER_SNAPSHOT, &Partition { tid, pid }).await
    }

    /// Asks the leader of a partition to send its snapshot. The transfer starts after the response.
    pub(super) async fn send_snapshot(
        &self,
        PartitionId { tid, pid }: PartitionId,
        receiver: &str,
    ) -> Result<(), Error> {
        let endpoint = receiver.to_owned();
        self.call_for_status(SEND_SNAPSHOT, &SendSnapshot { tid, pid, endpoint, remote_tid: tid })
            .await
    }
}

/// Converts a status code to an error, or to `None` for success.
fn status_to_error(code: i32, text: String) -> Option<Error> {
    Some(match code {
        code::OK => return None,
        code::NO_TABLE => Error::NoTable,
        code::NOT_LEADER => Error::NotLeader,
        code::ALREADY_ADDED => Error::AlreadyAdded,
        code::NOT_ADDED => Error::NotAdded(text),
        code::NOT_NORMAL | code::SENDING => Error::Busy,
        code => Error::Other { code, text },
    })
}

/// Returns the authentication data for the first request of a connection.
pub fn authentication(user: &str, password: &str) -> Bytes {
    let hash = digest(&SHA256, password.as_bytes());
    let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    format!("u{user}:1{hash}").into()
}

/// A connection for sequential calls. It must not be used after an error.
pub struct Channel {
    stream: TcpStream,
    read_buffer: BytesMut,
    /// The number of calls so far, which is also the correlation id of the latest one.
    calls: i64,
    /// The credentials, until the first call has sent them.
    authentication: Option<Bytes>,
}

impl Channel {
    /// Connects to `address`. The first call carries the result of [`authentication()`].
    pub async fn open(address: &str, authentication: Bytes) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let authentication = Some(authentication);
        Ok(Self { stream, read_buffer: BytesMut::new(), calls: 0, authentication })
    }

    /// Calls a method of the tablet service.
    pub async fn call<A: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, Error> {
        self.call_service(SERVICE, method, request, &[]).await
    }

    /// Calls a method of the named service, with an attachment after the request.
    pub async fn call_service<A: Message + Default>(
        &mut self,
        service: &str,
        method: &str,
        request: &impl Message,
        attachment: &[u8],
    ) -> Result<A, Error> {
        self.calls += 1;
        let target =
            Request { service_name: service.into(), method_name: method.into(), log_id: 0 };
        let meta = RpcMeta {
            request: Some(target),
            correlation_id: self.calls,
            authentication_data: self.authentication.take(),
            attachment_size: i32::try_from(attachment.len()).unwrap_or(i32::MAX),
            ..RpcMeta::default()
        };

        let mut buffer = BytesMut::new();
        frame::encode_frame(&meta, &[&request.encode_to_vec(), attachment].concat(), &mut buffer);
        self.stream.write_all(&buffer).await?;

        let invalid_data = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
        let reply = loop {
            if let Some(frame) = frame::decode_frame(&mut self.read_buffer)
                .map_err(|e| invalid_data(e.to_string()))?
            {
                break frame;
            }
            if self.stream.read_buf(&mut self.read_buffer).await? == 0 {
                return Err(Error::Closed);
            }
        };

        // Calls are sequential, so the frame must be the response to this one.
        let response = reply.meta.response.filter(|_| reply.meta.correlation_id == self.calls);
        let Some(response) = response else {
            return Err(invalid_data("the answer belongs to another call".into()).into());
        };
        if response.error_code != 0 {
            return Err(Error::Refused { code: response.error_code, text: response.error_text });
        }
        Ok(A::decode(reply.body).map_err(|e| invalid_data(e.to_string()))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authentication_matches_the_openmldb_client() {
        assert_eq!(
            authentication("root", ""),
            "uroot:1e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
        );
    }
}
