//! The start of a connection: TLS, the startup message and authentication.
//!
//! **Invariants**
//! * The server has no credentials of its own, and never presents its certificate to the cluster.
//! * The cluster needs the password itself, which rules out SCRAM. It is requested only over TLS or from loopback.
//! * A cluster without authentication is served beyond loopback only with `--allow-anonymous`.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use pgwire::messages::startup::{Authentication, NegotiateProtocolVersion};
use rustls::ServerConfig;
use stela_client::secure::{self, FileError, Reloaded, Security};
use stela_terminal::print::{MAX_QUOTED_CHARS, quoted};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::registry::Registration;
use super::revocation::{Revocation, Revocations};
use crate::args::Args;
use crate::cluster::{
    self, CANNOT_CONNECT_NOW, INVALID_PASSWORD, Identity, Secret, Site, Verifier,
};
use crate::control::{CancelKey, Login};
use crate::error::sqlstate::INVALID_AUTHORIZATION;
use crate::error::{SqlError, sqlstate};
use crate::protocol::backend::{Failure, Writer};
use crate::protocol::frontend::{
    MAX_LOGIN_MESSAGE_BYTES, Reader, StartupPacket, protocol_violation, tag,
};

const PROTOCOL_3_0: u32 = 3 << 16;
const CANCEL_REQUEST: u32 = 80_877_102;
const TLS_REQUEST: u32 = 80_877_103;
const GSS_REQUEST: u32 = 80_877_104;
/// The prefix of every Stela token.
const TOKEN_PREFIX: &str = "stela_";

/// Verifies the logins of new connections.
pub struct Authenticator {
    args: Args,
    tls: Option<Reloaded<ServerConfig>>,
    revocations: Revocations,
    shutdown: CancellationToken,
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
    pub fn new(args: Args, shutdown: CancellationToken) -> anyhow::Result<Self> {
        let files = args.listen_cert.as_deref().zip(args.listen_key.as_deref());
        let tls = files.map(|(certificate, key)| load_tls(certificate, key)).transpose()?;

        Security::load(&args.anonymous_credentials())?;
        Ok(Self { args, tls, revocations: Revocations::new(), shutdown })
    }

    /// Logs a client in. Returns `None` if it was rejected, or only wanted to cancel a statement.
    pub async fn accept(
        &self,
        socket: TcpStream,
        peer: IpAddr,
        registration: &Registration,
    ) -> io::Result<Option<(Login, Revocation, Reader, Writer)>> {
        let deadline = Instant::now() + self.args.login_timeout;
        let mut handshake = timeout_at(deadline, self.negotiate_encryption(socket)).await??;
        if handshake.packet.code == CANCEL_REQUEST {
            let body = &mut handshake.packet.body;
            if let (Ok(process_id), Ok(secret)) = (body.integer(), body.integer()) {
                let key = CancelKey { process_id, secret };
                timeout_at(deadline, registration.registry.cancel(key)).await?;
            }
            handshake.writer.close().await?;
            return Ok(None);
        }

        let login = Box::pin(self.log_in(&mut handshake, peer, registration, deadline));
        let error = match timeout_at(deadline, login).await {
            Ok(Ok((login, revocation))) => {
                return Ok(Some((login, revocation, handshake.reader, handshake.writer)));
            }
            Ok(Err(Failure::Io(error))) => return Err(error),
            Ok(Err(Failure::Sql(error))) => error,
            Err(_) => cluster::login_timeout_error(),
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

    async fn log_in(
        &self,
        handshake: &mut Handshake,
        peer: IpAddr,
        registration: &Registration,
        deadline: Instant,
    ) -> Result<(Login, Revocation), Failure> {
        if self.shutdown.is_cancelled() {
            let message = "the server is shutting down; connect again after its restart";
            return Err(SqlError::new(CANNOT_CONNECT_NOW, message).into());
        }

        let settings = handshake.negotiate_protocol()?;
        let setting = |wanted: &str| {
            settings.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
        };
        let user = setting("user").ok_or_else(|| {
            SqlError::new(INVALID_AUTHORIZATION, "the startup message must name a user")
        })?;
        let database = setting("database").unwrap_or_default().to_owned();

        // Authentication can be enabled or disabled at any time, so each login asks whether it needs a password.
        let mut verdict = self.identify(Secret::None).await?;
        if !matches!(verdict.identity, Identity::Anonymous) {
            check_cluster_transport(&verdict.identity)?;
            check_password_transport(peer, handshake.is_encrypted)?;
            let password = handshake.request_password().await?;
            verdict = self.verify_password(user, password).await?;
        }
        let user = session_user(verdict.identity.clone(), user, peer, self.args.allow_anonymous)?;

        handshake.writer.flush().await?;
        let verifier = self.verifier(&verdict.secret)?;
        let revocation =
            self.revocations.watch(&verdict.secret, verdict.identity, verdict.site, verifier);
        let login = Login {
            user,
            secret: verdict.secret,
            database,
            settings,
            key: registration.admit().await?,
            timeout: deadline - Instant::now(),
            is_relayed: handshake.is_encrypted,
            unread: handshake.reader.take_unread(),
        };
        Ok((login, revocation))
    }

    /// Verifies a password or a token. A password may look like a token, so it is then tried as both.
    async fn verify_password(&self, user: &str, password: String) -> Result<Verdict, SqlError> {
        if password.starts_with(TOKEN_PREFIX)
            && password.bytes().all(|byte| byte.is_ascii_graphic())
        {
            let verdict = self.identify(Secret::Token(password.clone())).await?;
            if !matches!(verdict.identity, Identity::Denied(_)) {
                return Ok(verdict);
            }
        }
        self.identify(Secret::Password { user: user.to_owned(), password }).await
    }

    async fn identify(&self, secret: Secret) -> Result<Verdict, SqlError> {
        let (identity, site) = self.verifier(&secret)?.identify().await?;
        Ok(Verdict { secret, identity, site })
    }

    fn verifier(&self, secret: &Secret) -> Result<Verifier, SqlError> {
        let security = secret.security(self.args.anonymous_credentials())?;
        Ok(Verifier::new(self.args.client_options(), security))
    }
}

/// A secret, and the cluster's verdict on it.
struct Verdict {
    secret: Secret,
    identity: Identity,
    site: Site,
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

/// Fails if the cluster has rejected the connection for its lack of TLS, which no password can remedy.
fn check_cluster_transport(identity: &Identity) -> Result<(), SqlError> {
    if matches!(identity, Identity::Denied(reason) if reason.contains("only encrypted connections"))
    {
        let message = "the cluster requires TLS; start stela-sql with --tls-ca";
        return Err(SqlError::new(CANNOT_CONNECT_NOW, message));
    }
    Ok(())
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
