//! A TCP proxy that injects faults between leaders and a receiver.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The fault to inject into one connection.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// The connection breaks after this many bytes from the leader.
    BreakAfter(u64),
    /// The receiver's responses are discarded.
    DropResponses,
}

/// Starts a proxy to `to` that injects `faults` into the first connections, one each. Returns the proxy's address and a
/// count of accepted connections.
pub async fn proxy(to: String, faults: Vec<Fault>) -> (String, watch::Receiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (count, counted) = watch::channel(0);
    tokio::spawn(async move {
        let mut faults = faults.into_iter();
        loop {
            let (leader, _) = listener.accept().await.unwrap();
            count.send_modify(|count| *count += 1);
            tokio::spawn(forward(leader, to.clone(), faults.next()));
        }
    });
    (address, counted)
}

async fn forward(mut leader: TcpStream, to: String, fault: Option<Fault>) -> std::io::Result<()> {
    let mut receiver = TcpStream::connect(to).await?;
    let (mut from_leader, mut to_leader) = leader.split();
    let (mut from_receiver, mut to_receiver) = receiver.split();
    let max_bytes =
        if let Some(Fault::BreakAfter(max_bytes)) = fault { max_bytes } else { u64::MAX };
    let requests = async {
        copy(&mut (&mut from_leader).take(max_bytes), &mut to_receiver).await?;
        to_receiver.shutdown().await
    };
    let responses = async {
        match fault {
            Some(Fault::DropResponses) => copy(&mut from_receiver, &mut sink()).await,
            _ => copy(&mut from_receiver, &mut to_leader).await,
        }
    };
    // Responses that the receiver sends before it sees the end of the stream are still delivered.
    tokio::try_join!(requests, responses)?;
    Ok(())
}
