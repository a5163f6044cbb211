//! The start of a connection: TLS, the startup message and authentication.
//!
//! **Invariants**
//! * The server has no credentials of its own, and never presents its certificate to the cluster.
//! * The cluster needs the password itself, which rules out SCRAM. It is requested only over TLS or from loopback.
//! * A cluster without authentication is served beyond loopback only with `--allow-anonymous`.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use pgwire::messages::startup::{
    Authentication, BackendKeyData, NegotiateProtocolVersion, SecretKey,
};
use rustls::ServerConfig;
use stela_client::secure::{self, Credentials, FileError, Reloaded, Security};
use stela_terminal::print::{MAX_QUOTED_CHARS, quoted};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsAcceptor;

use super::registry::{CancelKey, Registration};
use crate::args::Args;
use crate::cluster::{self, CANNOT_CONNECT_NOW, INVALID_PASSWORD, Identity};
use crate::error::{SqlError, sqlstate};
use crate::protocol::backend::{Failure, Writer};
use crate::protocol::frontend::{
    MAX_LOGIN_MESSAGE_BYTES, Reader, StartupPacket, protocol_violation, tag,
};
use crate::session::{Engine, Session};

const PROTOCOL_3_0: u32 = 3 << 16;
const CANCEL_REQUEST: u32 = 80_877_102;
const TLS_REQUEST: u32 = 80_877_103;
const GSS_REQUEST: u32 = 80_877_104;
const INVALID_AUTHORIZATION: &str = "28000";
/// The prefix of every Stela token.
const TOKEN_PREFIX: &str = "stela_";

/// Turns sockets into sessions.
pub struct Authenticator {
    args: Args,
    engine: Engine,
    tls: Option<Reloaded<ServerConfig>>,
    /// The cluster's CA, without any identity.
    anonymous: Credentials,
}

/// A connection that has sent its startup packet.
struct Handshake {
    packet: StartupPacket,
    reader: Reader,
    writer: Writer,
    is_encrypted: bool,
}

impl Authenticator {
    /// Loads the certificates, without contacting the cluster.
    pub fn new(args: Args) -> anyhow::Result<Self> {
        let files = args.listen_cert.as_deref().zip(args.listen_key.as_deref());
        let tls = files.map(|(certificate, key)| load_tls(certificate, key)).transpose()?;

        let tls_ca = args.tls_ca.as_deref().filter(|path| !path.is_empty()).map(Into::into);
        let anonymous = Credentials { tls_ca, ..Credentials::default() };
        Security::load(&anonymous)?;
        Ok(Self { engine: Engine::new(args.limits())?, args, tls, anonymous })
    }

    /// Logs a client in. Returns `None` if it was rejected, or only wanted to cancel a statement.
    pub async fn accept(
        &self,
        socket: TcpStream,
        peer: IpAddr,
        registration: &Registration,
    ) -> io::Result<Option<(Session, Reader, Writer)>> {
        let deadline = Instant::now() + self.args.login_timeout;
        let mut handshake = timeout_at(deadline, self.negotiate_encryption(socket)).await??;
        if handshake.packet.code == CANCEL_REQUEST {
            let body = &mut handshake.packet.body;
            if let (Ok(process_id), Ok(secret)) = (body.integer(), body.integer()) {
                registration.registry.cancel(CancelKey { process_id, secret });
            }
            handshake.writer.close().await?;
            return Ok(None);
        }

        let login = Box::pin(self.open_session(&mut handshake, peer, registration));
        let error = match timeout_at(deadline, login).await {
            Ok(Ok(session)) => return Ok(Some((session, handshake.reader, handshake.writer))),
            Ok(Err(Failure::Io(error))) => return Err(error),
            Ok(Err(Failure::Sql(error))) => error,
            Err(_) => SqlError::new(
                CANNOT_CONNECT_NOW,
                "the login timed out; try again, or raise --login-timeout",
            ),
        };

        // The cluster's audit log has only this server's address, so this is the only record of the client's.
        if error.code == INVALID_PASSWORD {
            tracing::warn!(%peer, reason = error.message.as_str(), "login failed");
        }
        handshake.writer.close_with(error).await?;
        Ok(None)
    }

    async fn negotiate_encryption(&self, mut socket: TcpStream) -> io::Result<Handshake> {
        loop {
            let packet = StartupPacket::read(&mut socket).await?;
            match (packet.code, &self.tls) {
                (TLS_REQUEST, Some(config)) => {
                    socket.write_all(b"S").await?;
                    let mut stream = TlsAcceptor::from(config.get()).accept(socket).await?;
                    let packet = StartupPacket::read(&mut stream).await?;
                    return Ok(Handshake {
                        is_encrypted: true,
                        ..self.new_handshake(stream, packet)
                    });
                }
                (TLS_REQUEST | GSS_REQUEST, _) => socket.write_all(b"N").await?,
                _ => return Ok(self.new_handshake(socket, packet)),
            }
        }
    }

    fn new_handshake(
        &self,
        stream: impl AsyncRead + AsyncWrite + 'static,
        packet: StartupPacket,
    ) -> Handshake {
        let (input, output) = tokio::io::split(stream);
        let writer = Writer::new(output, self.args.write_timeout);
        Handshake { packet, reader: Reader::new(input), writer, is_encrypted: false }
    }

    async fn open_session(
        &self,
        handshake: &mut Handshake,
        peer: IpAddr,
        registration: &Registration,
    ) -> Result<Session, Failure> {
        let settings = handshake.negotiate_protocol()?;
        let setting = |wanted: &str| {
            settings.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
        };
        let user = setting("user").ok_or_else(|| {
            SqlError::new(INVALID_AUTHORIZATION, "the startup message must name a user")
        })?;
        let database = setting("database").unwrap_or_default();

        // Authentication can be enabled or disabled at any time, so each login asks whether it needs a password.
        let mut login = self.identify(&self.anonymous).await?;
        if !matches!(login.identity, Identity::Anonymous) {
            check_password_transport(peer, handshake.is_encrypted)?;
            let password = handshake.request_password().await?;
            login = self.verify_password(user, password).await?;
        }
        let user = session_user(login.identity, user, peer, self.args.allow_anonymous)?;

        let client = cluster::connect(self.args.client_options(), login.security).await?;
        let session = Session::open(&self.engine, client, &user, database, &settings).await?;
        let key = registration.admit(session.canceller())?;
        handshake.writer.send(&Authentication::Ok)?;
        handshake.writer.send(&BackendKeyData::new(key.process_id, SecretKey::I32(key.secret)))?;
        Ok(session)
    }

    /// Verifies a password or a token. A password may look like a token, so it is then tried as both.
    async fn verify_password(&self, user: &str, password: String) -> Result<Login, SqlError> {
        if password.starts_with(TOKEN_PREFIX)
            && password.bytes().all(|byte| byte.is_ascii_graphic())
        {
            let credentials =
                Credentials { token: Some(password.clone()), ..self.anonymous.clone() };
            let login = self.identify(&credentials).await?;
            if !matches!(login.identity, Identity::Denied(_)) {
                return Ok(login);
            }
        }

        let credentials =
            Credentials { user: Some((user.to_owned(), password)), ..self.anonymous.clone() };
        self.identify(&credentials).await
    }

    async fn identify(&self, credentials: &Credentials) -> Result<Login, SqlError> {
        let security = Security::new(credentials)
            .map_err(|reason| SqlError::new(INVALID_AUTHORIZATION, reason))?;
        let identity = cluster::identify(&self.args.client_options(), &security).await?;
        Ok(Login { security, identity })
    }
}

/// Credentials, and the cluster's verdict on them.
struct Login {
    security: Security,
    identity: Identity,
}

impl Handshake {
    /// Agrees on version 3.0 without extensions, and returns the settings in the startup message.
    fn negotiate_protocol(&mut self) -> Result<Vec<(String, String)>, Failure> {
        let major_version = self.packet.code >> 16;
        if major_version != 3 {
            let message = format!(
                "unsupported protocol version {major_version}; use a client with version 3"
            );
            return Err(SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, message).into());
        }

        let mut settings = self.packet.body.settings()?;
        let extensions = settings.extract_if(.., |(name, _)| name.starts_with("_pq_."));
        let extensions: Vec<String> = extensions.map(|(name, _)| name).collect();
        if self.packet.code != PROTOCOL_3_0 || !extensions.is_empty() {
            self.writer.send(&NegotiateProtocolVersion::new(PROTOCOL_3_0 as i32, extensions))?;
        }
        Ok(settings)
    }

    async fn request_password(&mut self) -> Result<String, Failure> {
        self.writer.send(&Authentication::CleartextPassword)?;
        self.writer.flush().await?;

        let frame = self.reader.next(MAX_LOGIN_MESSAGE_BYTES).await?;
        if frame.tag != tag::PASSWORD {
            return Err(protocol_violation("the client must send a password first").into());
        }
        Ok(frame.body?.string()?)
    }
}

fn load_tls(certificate: &Path, key: &Path) -> Result<Reloaded<ServerConfig>, FileError> {
    Reloaded::load(vec![certificate.into(), key.into()], |files| {
        let mut config = ServerConfig::builder_with_provider(secure::provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(secure::certificates(&files[0])?, secure::key(&files[1])?)?;
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(config)
    })
}

/// Checks that a password would not cross the network in plaintext.
fn check_password_transport(peer: IpAddr, is_encrypted: bool) -> Result<(), SqlError> {
    if is_encrypted || peer.to_canonical().is_loopback() {
        return Ok(());
    }
    let message = "a login from outside loopback requires TLS; start stela-sql with --listen-cert and --listen-key, \
                   and connect with sslmode=verify-full";
    Err(SqlError::new(INVALID_AUTHORIZATION, message))
}

/// Returns the user of a new session, or rejects the login. A token logs in as its owner, whatever name is claimed.
fn session_user(
    identity: Identity,
    claimed_name: &str,
    peer: IpAddr,
    allow_anonymous: bool,
) -> Result<String, SqlError> {
    match identity {
        Identity::User(name) => Ok(name),
        Identity::Anonymous if allow_anonymous || peer.to_canonical().is_loopback() => {
            Ok(claimed_name.to_owned())
        }
        Identity::Anonymous => {
            let message = "the cluster has no authentication, so only loopback clients are served; enable \
                           authentication, or start stela-sql with --allow-anonymous";
            Err(SqlError::new(INVALID_AUTHORIZATION, message))
        }
        Identity::Denied(reason) => {
            let name = quoted(claimed_name, MAX_QUOTED_CHARS);
            let message = format!("password authentication failed for user \"{name}\": {reason}");
            Err(SqlError::new(INVALID_PASSWORD, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_may_use_plaintext_passwords_or_an_open_cluster() {
        for (address, is_loopback) in [
            ("127.0.0.9", true),
            ("::1", true),
            ("::ffff:127.0.0.1", true),
            ("192.0.2.1", false),
            ("::ffff:192.0.2.1", false),
            ("2001:db8::1", false),
        ] {
            let peer = address.parse().unwrap();
            assert_eq!(check_password_transport(peer, false).is_ok(), is_loopback, "{address}");
            assert!(check_password_transport(peer, true).is_ok());
            assert_eq!(
                session_user(Identity::Anonymous, "ann", peer, false).is_ok(),
                is_loopback,
                "{address}"
            );
            assert!(session_user(Identity::Anonymous, "ann", peer, true).is_ok());
            assert!(session_user(Identity::Denied(String::new()), "ann", peer, true).is_err());
        }
    }
}
