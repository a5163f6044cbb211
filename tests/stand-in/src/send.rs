//! Sends the snapshot of a partition, file by file.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tokio::time::sleep;

use super::partition::SNAPSHOT_FILE_NAME;
use super::tablet::Shared;
use super::tablet::push::TABLET_AUTHENTICATION;
use stela_openmldb::PartitionId;
use stela_openmldb::push::call::{Channel, Error};
use stela_openmldb::push::messages::{
    CHECK_FILE, CheckFile, GET_MANIFEST, Manifest, ManifestResponse, PAUSE_SNAPSHOT, Partition,
    RECOVER_SNAPSHOT, SEND_DATA, SEND_SNAPSHOT, SERVICE, SendData, SendSnapshot, StatusResponse,
    code,
};
use stela_openmldb::push::server::Failure;

/// The maximum amount of file data in one call.
const BLOCK_BYTES: usize = 1000;

impl Shared {
    /// Handles a snapshot RPC. Returns `None` for any other method.
    pub(crate) fn handle_snapshot_call(
        self: &Arc<Self>,
        method: &str,
        request: &Bytes,
    ) -> Option<Result<Vec<u8>, Failure>> {
        if ![GET_MANIFEST, PAUSE_SNAPSHOT, RECOVER_SNAPSHOT, SEND_SNAPSHOT].contains(&method) {
            return None;
        }

        let decoded = Partition::decode(request.clone()).map_err(|e| Failure::bad_request(&e));
        Some(decoded.map(|Partition { tid, pid }| {
            let mut partitions = self.partitions.lock();
            let partition = partitions
                .get_mut(&PartitionId { tid, pid })
                .filter(|partition| partition.is_leader);
            let Some(partition) = partition else {
                return StatusResponse { code: code::NOT_LEADER, msg: "table is follower".into() }
                    .encode_to_vec();
            };

            let code = match method {
                GET_MANIFEST => {
                    let name = if partition.snapshot > 0 { SNAPSHOT_FILE_NAME } else { "" };
                    let count = (partition.snapshot > 0)
                        .then(|| partition.live_puts(partition.snapshot).len() as u64);
                    let manifest = Some(Manifest {
                        offset: partition.snapshot as u64,
                        name: name.to_owned(),
                        count,
                    });
                    return ManifestResponse { code: 0, msg: "ok".into(), manifest }
                        .encode_to_vec();
                }
                PAUSE_SNAPSHOT if partition.is_loading => code::NOT_NORMAL,
                SEND_SNAPSHOT if !partition.paused => code::NOT_PAUSED,
                SEND_SNAPSHOT if partition.sending => code::SENDING,
                SEND_SNAPSHOT => {
                    if let Ok(transfer) = SendSnapshot::decode(request.clone()) {
                        partition.sending = true;
                        tokio::spawn(send_snapshot(
                            self.clone(),
                            transfer,
                            partition.snapshot_files(),
                        ));
                    }
                    code::OK
                }
                _ => {
                    partition.paused = method == PAUSE_SNAPSHOT;
                    code::OK
                }
            };
            StatusResponse { code, msg: String::new() }.encode_to_vec()
        }))
    }
}

async fn send_snapshot(
    shared: Arc<Shared>,
    transfer: SendSnapshot,
    files: Vec<(&'static str, Vec<u8>)>,
) {
    for (name, bytes) in files {
        if !send_file_with_retries(&shared, &transfer, name, &bytes).await {
            break;
        }
    }
    if let Some(partition) =
        shared.partitions.lock().get_mut(&PartitionId::new(transfer.tid, transfer.pid))
    {
        partition.sending = false;
    }
}

/// Sends a file, with up to three attempts. Returns whether the receiver has it.
async fn send_file_with_retries(
    shared: &Shared,
    transfer: &SendSnapshot,
    name: &str,
    bytes: &[u8],
) -> bool {
    for _ in 0..3 {
        if send_file(transfer, name, bytes).await.is_ok() {
            return true;
        }
        sleep(shared.options.retry_delay).await;
    }
    false
}

async fn send_file(transfer: &SendSnapshot, name: &str, bytes: &[u8]) -> Result<(), Error> {
    let mut channel = Channel::open(&transfer.endpoint, TABLET_AUTHENTICATION).await?;
    let tid = transfer.remote_tid;
    let pid = transfer.pid;

    // An empty block starts the file.
    let blocks = std::iter::once(&[][..]).chain(bytes.chunks(BLOCK_BYTES));
    for (block, block_id) in blocks.zip(0..) {
        let block_size = u32::try_from(block.len()).unwrap_or(u32::MAX);
        let data = SendData {
            tid,
            pid,
            file_name: name.to_owned(),
            block_id,
            block_size,
            dir_name: String::new(),
        };
        into_result(channel.call_service(SERVICE, SEND_DATA, &data, block).await?)?;
    }

    let check = CheckFile {
        tid,
        pid,
        file: name.to_owned(),
        size: bytes.len() as u64,
        dir_name: String::new(),
    };
    into_result(channel.call(CHECK_FILE, &check).await?)
}

fn into_result(StatusResponse { code, msg: text }: StatusResponse) -> Result<(), Error> {
    if code == code::OK { Ok(()) } else { Err(Error::Other { code, text }) }
}
