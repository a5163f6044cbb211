//! The peer handshake, in which two servers prove to each other that they know a cluster secret before sending anything
//! else.
//!
//! This is a mutual challenge-response, so the secret is never sent. Each side generates a nonce and answers the
//! other's with an HMAC keyed by the secret. The first message is an HTTP/1.1 request, so that an older version replies
//! with an error. Afterwards the connection proceeds like any other, whether or not it was authenticated.
//!
//! ```text
//! client -> server: client nonce, dialed address ("-" with TLS), fingerprints of the offered secrets
//! server -> client: server nonce, position of the chosen secret, server proof; or "none" and a reason
//! client -> server: client proof, if a secret was chosen
//! ```
//!
//! **Invariants**
//! * A proof is valid for one connection only, because it covers both nonces and a channel binding. With TLS, the
//!   binding is exported keying material. Without TLS, it is the address that was dialed, which differs for a relay.
//! * Bytes that were read ahead are never lost.

use std::io;
use std::net::SocketAddr;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

/// The request line that starts a peer handshake.
const PEER_REQUEST_LINE: &[u8] = b"GET /stela-peer HTTP/1.1\r\n";
/// The prefix of the header that carries the handshake values.
const HANDSHAKE_HEADER: &str = "\r\nstela-peer: ";
const HEADERS_END: &[u8] = b"\r\n\r\n";
const MAX_HEADER_BYTES: usize = 2048;
const MAX_OFFERED_SECRETS: usize = 16;
/// The TLS exporter label for the channel binding.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-stela-peer";

// Former names, which released applications use.
#[doc(hidden)]
pub use self::{AcceptedHandshake as Greeted, accept_handshake as greet};

/// A channel binding: a value that identifies the connection to both of its ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Binding {
    /// Keying material exported from the TLS session.
    Keys([u8; 32]),
    /// The address to which the connection was made.
    Address(SocketAddr),
}

impl Binding {
    /// Returns the binding of a TLS connection.
    ///
    /// # Errors
    /// Fails if the TLS handshake is not complete.
    pub fn of_tls(stream: &TlsStream<TcpStream>) -> io::Result<Self> {
        let keys = match stream {
            TlsStream::Client(tls) => {
                tls.get_ref().1.export_keying_material([0; 32], EXPORTER_LABEL, None)
            }
            TlsStream::Server(tls) => {
                tls.get_ref().1.export_keying_material([0; 32], EXPORTER_LABEL, None)
            }
        };
        keys.map(Self::Keys).map_err(io::Error::other)
    }

    fn bytes(self) -> Vec<u8> {
        match self {
            Self::Keys(keys) => keys.to_vec(),
            Self::Address(to) => to.to_string().into_bytes(),
        }
    }
}

/// The result of a peer handshake, as seen by the connecting side.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// Both sides have proven that they know a secret.
    Proven,
    /// Neither side was authenticated, for the given reason. The connection is still usable.
    Unproven(String),
    /// The server is too old to support the handshake. The connection is not usable.
    Unsupported,
}

/// The inputs of one handshake's proofs: both nonces and the channel binding.
struct Exchange<'a> {
    client_nonce: &'a str,
    server_nonce: &'a str,
    binding: Binding,
}

impl Exchange<'_> {
    /// Computes the proof of one side: `asks` is the client, and `answers` the server.
    fn proof(&self, secret: &str, side: &str) -> String {
        let mut context = hmac::Context::with_key(&hmac::Key::new(HMAC_SHA256, secret.as_bytes()));
        for part in [side.as_bytes(), self.client_nonce.as_bytes(), self.server_nonce.as_bytes()] {
            context.update(part);
            context.update(&[0]);
        }
        context.update(&self.binding.bytes());
        hex(context.sign().as_ref())
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn random_nonce() -> String {
    hex(&rand::random::<[u8; 32]>())
}

/// Returns a fingerprint that identifies a secret only to those who know it.
fn secret_fingerprint(secret: &str, client_nonce: &str) -> String {
    let key = hmac::Key::new(HMAC_SHA256, secret.as_bytes());
    hex(&hmac::sign(&key, format!("mark {client_nonce}").as_bytes()).as_ref()[..8])
}

fn constant_time_eq(a: &str, b: &str) -> bool {
    verify_slices_are_equal(a.as_bytes(), b.as_bytes()).is_ok()
}

fn invalid_data(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}

/// Parses the handshake values from a message's headers.
fn parse_handshake_values(headers: &[u8]) -> Option<Vec<&str>> {
    let text = std::str::from_utf8(headers).ok()?;
    let (_, rest) = text.split_once(HANDSHAKE_HEADER)?;
    Some(rest.lines().next()?.split(' ').collect())
}

/// Reads through the end of the headers. Returns the headers and any bytes read after them.
pub(super) async fn read_headers(
    stream: &mut (impl AsyncRead + Unpin),
    mut read: Vec<u8>,
) -> io::Result<(Vec<u8>, Vec<u8>)> {
    loop {
        if let Some(position) = read.windows(HEADERS_END.len()).position(|part| part == HEADERS_END)
        {
            let rest = read.split_off(position + HEADERS_END.len());
            return Ok((read, rest));
        }

        if read.len() > MAX_HEADER_BYTES {
            return Err(invalid_data("the headers are too long"));
        }
        if stream.read_buf(&mut read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Runs the client side of the handshake: proves knowledge of one of the secrets and verifies the server's proof.
pub(super) async fn prove(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    secrets: &[String],
    binding: Binding,
) -> io::Result<Outcome> {
    // Offer the secrets by their fingerprints.
    let client_nonce = random_nonce();
    let fingerprints: Vec<String> = secrets
        .iter()
        .take(MAX_OFFERED_SECRETS)
        .map(|secret| secret_fingerprint(secret, &client_nonce))
        .collect();
    let to = match binding {
        Binding::Keys(_) => "-".to_owned(),
        Binding::Address(to) => to.to_string(),
    };
    let request_line = String::from_utf8_lossy(PEER_REQUEST_LINE);
    let hello = format!(
        "{request_line}host: stela\r\nconnection: upgrade\r\nupgrade: stela-peer{HANDSHAKE_HEADER}{client_nonce} {to} {}\r\n\r\n",
        fingerprints.join(",")
    );
    stream.write_all(hello.as_bytes()).await?;
    stream.flush().await?;

    // The server chooses a secret by its position in the offer, or gives its reason for choosing none.
    let (answer, rest) = read_headers(stream, Vec::new()).await?;
    if !answer.starts_with(b"HTTP/1.1 101 ") {
        return Ok(Outcome::Unsupported);
    }
    let values = if rest.is_empty() { parse_handshake_values(&answer) } else { None };
    let (server_nonce, number, server_proof) = match values.as_deref() {
        Some(["none", reason @ ..]) => return Ok(Outcome::Unproven(reason.join(" "))),
        Some([server_nonce, number, server_proof]) => {
            (*server_nonce, number.parse::<usize>().ok(), *server_proof)
        }
        _ => return Err(invalid_data("the server's proof cannot be read")),
    };

    // This side sends its own proof only after it has verified the server's.
    let exchange = Exchange { client_nonce: &client_nonce, server_nonce, binding };
    let secret = number.and_then(|number| secrets.get(number));
    let Some(secret) =
        secret.filter(|secret| constant_time_eq(&exchange.proof(secret, "answers"), server_proof))
    else {
        return Err(invalid_data("the server failed to prove that it knows the secret"));
    };
    stream.write_all(exchange.proof(secret, "asks").as_bytes()).await?;
    stream.flush().await?;
    Ok(Outcome::Proven)
}

/// The result of the handshake on an accepted connection.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AcceptedHandshake {
    /// Bytes that were read ahead and belong to the protocol that follows.
    pub rest: Vec<u8>,
    /// The secret that the peer proved to know, if any.
    pub secret: Option<String>,
}

/// Reads the start of an accepted connection. If it is a peer handshake, both sides authenticate with one of the
/// secrets that `secrets` returns. `bind` receives the address that the peer claims to have dialed, and returns the
/// channel binding or the reason why that address is not this server's.
///
/// # Errors
/// Fails if the connection closes or a proof is invalid.
pub async fn accept_handshake(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    secrets: impl FnOnce() -> Vec<String>,
    bind: impl AsyncFnOnce(Option<SocketAddr>) -> Result<Binding, String>,
) -> io::Result<AcceptedHandshake> {
    let mut read = Vec::with_capacity(512);
    if !stream_starts_with(PEER_REQUEST_LINE, stream, &mut read).await? {
        return Ok(AcceptedHandshake { rest: read, secret: None });
    }

    let (hello, rest) = read_headers(stream, read).await?;
    let Some([client_nonce, to, fingerprints]) =
        parse_handshake_values(&hello).and_then(|values| <[&str; 3]>::try_from(values).ok())
    else {
        return Err(invalid_data("the request for a proof cannot be read"));
    };
    if !rest.is_empty() {
        return Err(invalid_data("unexpected data before the peer's proof"));
    }

    // Without a common secret and a binding, the connection continues unauthenticated.
    let choice = choose_secret(&secrets(), client_nonce, fingerprints);
    let (number, secret) = match choice {
        Ok(choice) => choice,
        Err(reason) => return decline(stream, reason).await,
    };
    // Call `bind` only after a secret has matched, because resolving this server's address can be expensive.
    let binding = match bind(to.parse().ok()).await {
        Ok(binding) => binding,
        Err(reason) => return decline(stream, &reason).await,
    };

    // The server proves itself first, and then verifies the client's proof.
    let server_nonce = random_nonce();
    let exchange = Exchange { client_nonce, server_nonce: &server_nonce, binding };
    let server_proof = exchange.proof(&secret, "answers");
    let expected = exchange.proof(&secret, "asks");
    send_answer(stream, &format!("{server_nonce} {number} {server_proof}")).await?;

    let mut client_proof = vec![0; expected.len()];
    stream.read_exact(&mut client_proof).await?;
    if verify_slices_are_equal(&client_proof, expected.as_bytes()).is_err() {
        return Err(invalid_data("the other side failed to prove that it knows the secret"));
    }
    Ok(AcceptedHandshake { rest: Vec::new(), secret: Some(secret) })
}

/// Ends a handshake without authenticating either side, and sends the client the reason.
async fn decline(
    stream: &mut (impl AsyncWrite + Unpin),
    reason: &str,
) -> io::Result<AcceptedHandshake> {
    send_answer(stream, &format!("none {reason}")).await?;
    Ok(AcceptedHandshake::default())
}

/// Sends the server's handshake values.
async fn send_answer(stream: &mut (impl AsyncWrite + Unpin), answer: &str) -> io::Result<()> {
    let head = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: stela-peer";
    stream.write_all(format!("{head}{HANDSHAKE_HEADER}{answer}\r\n\r\n").as_bytes()).await?;
    stream.flush().await
}

/// Returns the first offered secret that this server knows and its position in the offer, or the reason why there is
/// none.
fn choose_secret(
    secrets: &[String],
    client_nonce: &str,
    fingerprints: &str,
) -> Result<(usize, String), &'static str> {
    if secrets.is_empty() {
        return Err("it was started without --peer_secrets");
    }

    for (number, fingerprint) in fingerprints.split(',').take(MAX_OFFERED_SECRETS).enumerate() {
        for secret in secrets {
            if constant_time_eq(&secret_fingerprint(secret, client_nonce), fingerprint) {
                return Ok((number, secret.clone()));
            }
        }
    }
    Err("it has none of these secrets in its --peer_secrets")
}

/// Returns whether the connection starts with `hello`, reading as much as needed to decide. The bytes remain in `read`.
pub(super) async fn stream_starts_with(
    hello: &[u8],
    stream: &mut (impl AsyncRead + Unpin),
    read: &mut Vec<u8>,
) -> io::Result<bool> {
    loop {
        let common = read.len().min(hello.len());
        if read[..common] != hello[..common] {
            return Ok(false);
        }
        if common == hello.len() {
            return Ok(true);
        }
        if stream.read_buf(read).await? == 0 {
            return Ok(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    const ADDRESS: &str = "10.0.0.1:6527";

    fn secrets(all: &[&str]) -> Vec<String> {
        all.iter().map(|&secret| secret.to_owned()).collect()
    }

    /// Runs a handshake between a client with the secrets `ours` and a server at address `at` with the secrets
    /// `theirs`.
    async fn handshake(ours: &[&str], theirs: &[&str], at: &str) -> (Outcome, AcceptedHandshake) {
        let (mut client_stream, mut server_stream) = duplex(4096);
        let binding = Binding::Address(ADDRESS.parse().unwrap());
        let ours = secrets(ours);
        let theirs = secrets(theirs);
        let at = at.parse().unwrap();

        let client = async {
            let outcome = prove(&mut client_stream, &ours, binding).await;
            client_stream.write_all(b"PRI").await.unwrap();
            outcome
        };

        let bind = async |to: Option<SocketAddr>| {
            let here = to == Some(at);
            here.then_some(Binding::Address(at)).ok_or_else(|| "it is elsewhere".to_owned())
        };
        let server = async {
            let accepted = accept_handshake(&mut server_stream, || theirs, bind).await.unwrap();
            let mut next = [0; 3];
            server_stream.read_exact(&mut next).await.unwrap();
            assert_eq!(&next, b"PRI", "the connection goes on");
            accepted
        };

        let (outcome, accepted) = tokio::join!(client, server);
        (outcome.unwrap(), accepted)
    }

    #[tokio::test]
    async fn peers_authenticate_only_with_a_shared_secret() {
        for (ours, theirs, common) in [
            (&["a"][..], &["a"][..], Some("a")),
            (&["new", "old"], &["old"], Some("old")),
            (&["old"], &["new", "old"], Some("old")),
            (&["a"], &["b"], None),
            (&["a"], &[], None),
        ] {
            let (outcome, greeted) = handshake(ours, theirs, ADDRESS).await;
            assert_eq!(greeted.secret.as_deref(), common, "{ours:?} {theirs:?}");
            assert_eq!(outcome == Outcome::Proven, common.is_some(), "{outcome:?}");
        }
        let (outcome, greeted) = handshake(&["a"], &["a"], "10.0.0.2:6527").await;
        assert_eq!(outcome, Outcome::Unproven("it is elsewhere".into()));
        assert_eq!(greeted, AcceptedHandshake::default());
    }

    /// Relays a handshake through a man in the middle and inspects the traffic.
    #[tokio::test]
    async fn relay_learns_no_secret_and_cannot_authenticate() {
        let (mut client_stream, mut to_client) = duplex(4096);
        let (mut to_server, mut server_stream) = duplex(4096);
        let binding = |text: &str| Binding::Address(text.parse().unwrap());
        let secret = secrets(&["the secret"]);

        let client = prove(&mut client_stream, &secret, binding("10.0.0.9:1"));
        let relay = async {
            let mut seen = vec![0; 4096];
            let read = to_client.read(&mut seen).await.unwrap();
            seen.truncate(read);
            let hello = String::from_utf8(seen).unwrap();
            assert!(!hello.contains("the secret"));

            // Rewrite the address, because the server would reject the relay's.
            to_server.write_all(hello.replace("10.0.0.9:1", ADDRESS).as_bytes()).await.unwrap();
            let mut answer = vec![0; 4096];
            let read = to_server.read(&mut answer).await.unwrap();
            to_client.write_all(&answer[..read]).await.unwrap();
            to_server.write_all(&[b'0'; 64]).await.unwrap();
        };
        let server =
            accept_handshake(&mut server_stream, || secret.clone(), async |_| Ok(binding(ADDRESS)));

        let (client_result, (), server_result) = tokio::join!(client, relay, server);
        assert!(client_result.unwrap_err().to_string().contains("failed to prove"));
        assert!(server_result.unwrap_err().to_string().contains("failed to prove"));
    }

    #[tokio::test]
    async fn other_traffic_is_preserved_and_older_servers_are_detected() {
        for text in
            [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], b"GET /metrics HTTP/1.1\r\n\r\n", b"G"]
        {
            let (mut one, mut other) = duplex(4096);
            one.write_all(text).await.unwrap();
            drop(one);
            let none = async |_| Err(String::new());
            let greeted = accept_handshake(&mut other, Vec::new, none).await.unwrap();
            assert_eq!(greeted, AcceptedHandshake { rest: text.to_vec(), secret: None });
        }
        let (mut one, mut other) = duplex(4096);
        other.write_all(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        let binding = Binding::Address(ADDRESS.parse().unwrap());
        let asked = prove(&mut one, &secrets(&["a"]), binding).await;
        assert_eq!(asked.unwrap(), Outcome::Unsupported);
    }
}
