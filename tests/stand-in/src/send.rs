//! Sends the snapshot of a partition, file by file.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tokio::time::sleep;

use super::partition::SNAPSHOT;
use super::push::TABLET;
use super::tablet::Shared;
use stela_openmldb::PartitionId;
use stela_openmldb::push::call::{Channel, Error};
use stela_openmldb::push::messages::{
    CHECK_FILE, CheckFile, GET_MANIFEST, Manifest, ManifestResponse, PAUSE_SNAPSHOT, Partition,
    RECOVER_SNAPSHOT, SEND_DATA, SEND_SNAPSHOT, SERVICE, SendData, SendSnapshot, StatusResponse,
    code,
};
use stela_openmldb::push::server::Failure;

/// The maximum amount of file data in one call.
const BLOCK: usize = 1000;

impl Shared {
    /// Handles a snapshot RPC. Returns `None` for any other method.
    pub(crate) fn snapshot(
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
            let partition =
                partitions.get_mut(&PartitionId { tid, pid }).filter(|partition| partition.leads);
            let Some(partition) = partition else {
                return StatusResponse { code: code::NOT_LEADER, msg: "table is follower".into() }
                    .encode_to_vec();
            };
            let code = match method {
                GET_MANIFEST => {
                    let name = if partition.snapshot > 0 { SNAPSHOT } else { "" };
                    let count = (partition.snapshot > 0)
                        .then(|| partition.standing(partition.snapshot).len() as u64);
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
                    if let Ok(to) = SendSnapshot::decode(request.clone()) {
                        partition.sending = true;
                        tokio::spawn(send(self.clone(), to, partition.files()));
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

async fn send(shared: Arc<Shared>, to: SendSnapshot, files: Vec<(&'static str, Vec<u8>)>) {
    for (name, bytes) in files {
        if !insist(&shared, &to, name, &bytes).await {
            break;
        }
    }
    if let Some(partition) = shared.partitions.lock().get_mut(&PartitionId::new(to.tid, to.pid)) {
        partition.sending = false;
    }
}

/// Sends a file, with up to three attempts. Returns whether the receiver has it.
async fn insist(shared: &Shared, to: &SendSnapshot, name: &str, bytes: &[u8]) -> bool {
    for _ in 0..3 {
        if send_file(to, name, bytes).await.is_ok() {
            return true;
        }
        sleep(shared.options.again).await;
    }
    false
}

async fn send_file(to: &SendSnapshot, name: &str, bytes: &[u8]) -> Result<(), Error> {
    let mut channel = Channel::open(&to.endpoint, TABLET).await?;
    let (tid, pid) = (to.remote_tid, to.pid);
    let blocks = std::iter::once(&[][..]).chain(bytes.chunks(BLOCK));
    for (block, block_id) in blocks.zip(0..) {
        let block_size = u32::try_from(block.len()).unwrap_or(u32::MAX);
        let (file_name, dir_name) = (name.to_owned(), String::new());
        let data = SendData { tid, pid, file_name, block_id, block_size, dir_name };
        done(channel.call_service(SERVICE, SEND_DATA, &data, block).await?)?;
    }
    let (file, size, dir_name) = (name.to_owned(), bytes.len() as u64, String::new());
    done(channel.call(CHECK_FILE, &CheckFile { tid, pid, file, size, dir_name }).await?)
}

fn done(StatusResponse { code, msg: text }: StatusResponse) -> Result<(), Error> {
    if code == code::OK { Ok(()) } else { Err(Error::Other { code, text }) }
}
