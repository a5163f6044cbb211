//! A network between leaders and a receiver that fails as a test wants.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// What becomes of a connection.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// It breaks after this many bytes of the leader.
    Breaks(u64),
    /// The answers do not arrive.
    LosesAnswers,
}

/// Carries connections to `to`, the first ones with these faults. Returns its address, and how many have come.
pub async fn proxy(to: String, faults: Vec<Fault>) -> (String, watch::Receiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (count, counted) = watch::channel(0);
    tokio::spawn(async move {
        let mut faults = faults.into_iter();
        loop {
            let (leader, _) = listener.accept().await.unwrap();
            count.send_modify(|count| *count += 1);
            tokio::spawn(carry(leader, to.clone(), faults.next()));
        }
    });
    (address, counted)
}

async fn carry(mut leader: TcpStream, to: String, fault: Option<Fault>) -> std::io::Result<()> {
    let mut receiver = TcpStream::connect(to).await?;
    let (mut from_leader, mut to_leader) = leader.split();
    let (mut from_receiver, mut to_receiver) = receiver.split();
    let most = if let Some(Fault::Breaks(most)) = fault { most } else { u64::MAX };
    let requests = async {
        copy(&mut (&mut from_leader).take(most), &mut to_receiver).await?;
        to_receiver.shutdown().await
    };
    let answers = async {
        match fault {
            Some(Fault::LosesAnswers) => copy(&mut from_receiver, &mut sink()).await,
            _ => copy(&mut from_receiver, &mut to_leader).await,
        }
    };
    // What the receiver answers before it sees the end still arrives.
    tokio::try_join!(requests, answers)?;
    Ok(())
}
