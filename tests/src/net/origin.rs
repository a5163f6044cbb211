//! Identifies who opened a connection: a client by its source address, and a server by the process that owns the
//! socket.

use std::net::SocketAddr;

use netlink_packet_core::{NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, IPPROTO_TCP};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use stela_common::fs;

use super::{Party, Shared};

impl Shared {
    /// Returns the party that opened the connection between these addresses, or `None` if the socket no longer exists.
    pub(super) fn identify_party(&self, from: SocketAddr, to: SocketAddr) -> Option<Party> {
        if let Some(group) = self.sources.lock().get(&from.ip()) {
            return Some(Party::Clients(*group));
        }

        // Servers share one address, so only their open file descriptors tell them apart.
        let link = format!("socket:[{}]", inode(from, to)?);
        let pids = self.pids.lock().clone();
        let owns = |pid: &u32| {
            fs::read_dir(format!("/proc/{pid}/fd")).unwrap_or_default().iter().any(|fd| {
                rustix::fs::readlink(fd, Vec::new())
                    .is_ok_and(|target| target.as_bytes() == link.as_bytes())
            })
        };
        let server = pids.iter().find(|(_, pid)| owns(pid)).map(|(server, _)| *server);

        // This harness and the commands that it runs belong to the first group, unless they have a source address.
        Some(server.map_or(Party::Clients(0), Party::Server))
    }
}

/// Returns the inode of the socket that connects `from` to `to`, or `None` if it no longer exists.
///
/// The lookup uses netlink, because `/proc/net/tcp` lists all sockets of the machine, including thousands of closed
/// ones, and takes milliseconds to read.
fn inode(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let request = InetRequest {
        family: AF_INET,
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::all(),
        socket_id: SocketId {
            source_address: from.ip(),
            source_port: from.port(),
            destination_address: to.ip(),
            destination_port: to.port(),
            interface_id: 0,
            cookie: [0xff; 8],
        },
    };

    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST;
    let payload = SockDiagMessage::InetRequest(request).into();
    let mut message = NetlinkMessage::new(header, payload);
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);

    let kernel = Socket::new(NETLINK_SOCK_DIAG).ok()?;
    kernel.connect(&netlink_sys::SocketAddr::new(0, 0)).ok()?;
    kernel.send(&bytes, 0).ok()?;

    let (reply, _) = kernel.recv_from_full().ok()?;
    match NetlinkMessage::<SockDiagMessage>::deserialize(&reply).ok()?.payload {
        NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(socket)) => {
            Some(socket.header.inode).filter(|inode| *inode != 0)
        }
        _ => None,
    }
}
