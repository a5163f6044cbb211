//! Tests a listening server with valid and invalid certificates, tokens and secrets.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SanType,
};
use rustls::crypto::aws_lc_rs::kx_group;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, HandshakeKind};
use stela_client::secure::{self, Credentials, Security, SendsSecret};
use stela_test_support::Poller;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use super::Route;
use super::{
    Access, Guard, Role, SecurityFiles, Token, User, new_token, server_uri, token_hash, user_uri,
};
use crate::http::ApiRouter;
use crate::listen;

const CLUSTER: &str = "c1";

/// A CA and the directory of certificates that it has signed.
struct Authority {
    dir: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        crate::fs::write(dir.path().join("ca.pem"), params.self_signed(&key).unwrap().pem())
            .unwrap();
        Self { dir, issuer: Issuer::new(params, key) }
    }

    fn ca(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// Signs a certificate, and returns its files.
    fn sign(&self, name: &str, host: Option<&str>, uri: &str, until: i32) -> (PathBuf, PathBuf) {
        self.sign_for(name, host, uri, until, &[])
    }

    fn sign_for(
        &self,
        name: &str,
        host: Option<&str>,
        uri: &str,
        until: i32,
        uses: &[ExtendedKeyUsagePurpose],
    ) -> (PathBuf, PathBuf) {
        let mut params = CertificateParams::default();
        params.extended_key_usages = uses.to_vec();
        params.serial_number = Some(name.as_bytes().to_vec().into());
        params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
        params.subject_alt_names.extend(host.map(|host| SanType::IpAddress(host.parse().unwrap())));
        params.not_after = rcgen::date_time_ymd(until, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let file = |kind: &str| self.dir.path().join(format!("{name}{kind}.pem"));
        crate::fs::write(file("-key"), key.serialize_pem()).unwrap();
        crate::fs::write(file(""), certificate.pem()).unwrap();
        (file(""), file("-key"))
    }

    /// Writes a certificate revocation list with the named certificates.
    fn revoke(&self, names: &[&str]) -> PathBuf {
        let revoked = names.iter().map(|name| RevokedCertParams {
            serial_number: name.as_bytes().to_vec().into(),
            revocation_time: rcgen::date_time_ymd(2026, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2026, 1, 1),
            next_update: rcgen::date_time_ymd(2100, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let path = self.dir.path().join("crl.pem");
        crate::fs::write(&path, list.signed_by(&self.issuer).unwrap().pem().unwrap()).unwrap();
        path
    }
}

/// Starts a server. Returns its address.
async fn serve(guard: Arc<Guard>) -> String {
    serve_routes(guard, ApiRouter::default()).await
}

async fn serve_routes(guard: Arc<Guard>, own: ApiRouter) -> String {
    let listener = listen::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();

    let mut routes = Routes::builder();
    crate::discovery::attach(&mut routes, "test");
    crate::http::attach(&mut routes, own, guard.clone());
    let server = Server::builder().accept_http1(true).add_routes(routes.routes());
    let (links, mut opened) = mpsc::unbounded_channel::<listen::Link>();
    let incoming = listen::incoming(listener, guard.clone(), Some(links));
    tokio::spawn(server.serve_with_incoming(incoming));

    tokio::spawn(async move {
        while let Some(link) = opened.recv().await {
            let echo = async |wire| {
                let (mut from, mut to) = tokio::io::split(wire);
                let _ = tokio::io::copy(&mut from, &mut to).await;
            };
            tokio::spawn(link.serve_if_authorized(guard.clone(), echo));
        }
    });
    address
}

async fn get_log(
    at: &str,
    ca: Option<&Path>,
    cert: Option<(PathBuf, PathBuf)>,
) -> Result<(), String> {
    let credentials =
        Credentials { tls_ca: ca.map(Into::into), tls_cert: cert, ..Default::default() };
    let security = Security::new(&credentials).unwrap();
    security.get(at, "/log").await.map(drop)
}

#[tokio::test]
async fn only_valid_certificates_connect_and_authenticate() {
    let ours = Authority::new();
    let other = Authority::new();
    let server = server_uri(CLUSTER);
    let user = user_uri(CLUSTER, "ann");
    let good = ours.sign("good", Some("127.0.0.1"), &server, 2100);
    let guarded = |own| {
        let files =
            SecurityFiles { tls: Some(own), tls_ca: Some(ours.ca()), ..SecurityFiles::default() };
        Arc::new(Guard::new(CLUSTER, &files).unwrap())
    };
    let guard = guarded(good.clone());
    let at = serve(guard.clone()).await;
    let ca = ours.ca();

    assert!(
        get_log(&at, Some(&ca), None)
            .await
            .unwrap_err()
            .contains("has not received the access policy")
    );

    guard.update_policy(&Access::default());
    get_log(&at, Some(&ca), None).await.unwrap();
    get_log(&at, None, None).await.unwrap();

    let roles = [("*".to_owned(), Role::Reader)].into();
    let users = [("ann".to_owned(), User { roles, ..User::default() })].into();
    guard.update_policy(&Access { on: true, tls: true, users, ..Access::default() });
    let refused = get_log(&at, None, None).await.unwrap_err();
    assert!(refused.contains("only encrypted connections"), "{refused}");
    assert!(get_log(&at, Some(&ca), None).await.unwrap_err().contains("log in"));

    let mine = |name: &str, uri: &str| Some(ours.sign(name, None, uri, 2100));
    get_log(&at, Some(&ca), mine("ann", &user)).await.unwrap();
    get_log(&at, Some(&ca), mine("server", &server)).await.unwrap();
    for (name, uri) in [("bob", user_uri(CLUSTER, "bob")), ("away", server_uri("c2"))] {
        assert!(
            get_log(&at, Some(&ca), mine(name, &uri)).await.unwrap_err().contains("log in"),
            "{name}"
        );
    }

    // The failure cases: another CA on either side, an expired certificate, a certificate for another address, and no
    // TLS.
    assert!(get_log(&at, Some(&ca), Some(other.sign("ann", None, &user, 2100))).await.is_err());
    assert!(
        get_log(&at, Some(&other.ca()), None)
            .await
            .unwrap_err()
            .contains("invalid peer certificate")
    );

    for (host, until, reason) in
        [("127.0.0.1", 2000, "Expired"), ("127.0.0.9", 2100, "not valid for name")]
    {
        let at = serve(guarded(ours.sign("wrong", Some(host), &server, until))).await;
        let refused = get_log(&at, Some(&ca), None).await.unwrap_err();
        assert!(refused.to_lowercase().contains(&reason.to_lowercase()), "{refused}");
    }

    let plain = serve(Arc::default()).await;
    assert!(get_log(&plain, Some(&ca), None).await.unwrap_err().contains("does not speak TLS"));

    // A certificate that replaces the old one is used without a restart.
    let poller = Poller::start(Duration::from_secs(30), Duration::from_millis(50));
    ours.sign("good", Some("127.0.0.9"), &server, 2101);
    while get_log(&at, Some(&ca), mine("ann", &user)).await.is_ok() {
        assert!(poller.next_attempt_async().await, "the old one is still in use");
    }
}

/// A hello retry would cost another round trip.
#[tokio::test]
async fn x25519_clients_need_no_hello_retry() {
    let ours = Authority::new();
    let own = ours.sign("server", Some("127.0.0.1"), &server_uri(CLUSTER), 2100);
    let files =
        SecurityFiles { tls: Some(own), tls_ca: Some(ours.ca()), ..SecurityFiles::default() };
    let at = serve(Arc::new(Guard::new(CLUSTER, &files).unwrap())).await;

    let mut theirs = rustls::crypto::aws_lc_rs::default_provider();
    theirs.kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    let roots = secure::roots(&crate::fs::read(ours.ca()).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(theirs))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let tcp = TcpStream::connect(&at).await.unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let stream = TlsConnector::from(Arc::new(config)).connect(name, tcp).await.unwrap();
    assert_eq!(stream.get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
}

#[tokio::test]
async fn new_token_is_accepted_immediately() {
    let guard = Arc::new(Guard::new(CLUSTER, &SecurityFiles::default()).unwrap());
    guard.update_policy(&Access { on: true, ..Access::default() });
    let at = serve(guard.clone()).await;
    let token = new_token();
    let credentials = Credentials { token: Some(token.clone()), ..Default::default() };
    let security = Security::new(&credentials).unwrap();

    let rows = "/dbs/d/tables/t/rows?key=k";
    let stranger = security.clone();
    let there = at.clone();
    let reading = tokio::spawn(async move { stranger.get(&there, rows).await });
    let log_request = tokio::spawn(async move { security.get(&at, "/log").await });

    // Wait until the requests have arrived, before the server knows the token.
    while guard.access.receiver_count() < 2 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(guard.budget.used(), 0, "an unauthenticated request draws from the budget");

    // The waiting requests proceed once a policy with their token arrives.
    let token = Token { hash: token_hash(&token), made: 0, until: 0 };
    let user = User {
        roles: [("*".to_owned(), Role::Admin)].into(),
        tokens: [("ci".to_owned(), token)].into(),
        ..User::default()
    };
    let users = [("ann".to_owned(), user)].into();
    guard.update_policy(&Access { on: true, users, ..Access::default() });

    log_request.await.unwrap().unwrap();
    assert!(reading.await.unwrap().unwrap_err().contains("404"));
}

#[tokio::test]
async fn long_read_is_aborted_when_permission_is_revoked() {
    let token = new_token();
    let with = |db: &str| {
        let stored_token = Token { hash: token_hash(&token), made: 0, until: 0 };
        let roles = [(db.to_owned(), Role::Reader)];
        let tokens = [("ci".to_owned(), stored_token)];
        let user = User { roles: roles.into(), tokens: tokens.into(), ..User::default() };
        Access { on: true, users: [("ann".to_owned(), user)].into(), ..Access::default() }
    };
    let nobody = || Access { on: true, ..Access::default() };
    let changes =
        [(with("d"), nobody()), (with("d"), with("other")), (Access::default(), nobody())];

    for (before, after) in changes {
        let guard = Arc::new(Guard::new(CLUSTER, &SecurityFiles::default()).unwrap());
        guard.update_policy(&before);

        let (began, mut begins) = mpsc::unbounded_channel();
        let endless = async move || {
            let (work, ends) = tokio::sync::oneshot::channel::<()>();
            began.send(ends).unwrap();
            std::future::pending::<()>().await;
            drop(work);
        };
        let rows = "/dbs/d/tables/t/rows";
        let at =
            serve_routes(guard.clone(), ApiRouter::default().route(Route::ReadRows, endless)).await;

        let credentials = Credentials { token: Some(token.clone()), ..Default::default() };
        let security = Security::new(&credentials).unwrap();
        let reading = tokio::spawn(async move { security.get(&at, rows).await });
        let ends = begins.recv().await.unwrap();

        guard.update_policy(&after);
        let refusal = reading.await.unwrap().unwrap_err();
        assert!(refusal.contains("403") || refusal.contains("was revoked"), "{refusal}");
        assert!(ends.await.is_err(), "the work is dropped");
    }
}

#[tokio::test]
async fn aborted_request_holds_its_memory_until_its_work_ends() {
    let token = new_token();
    let guard = Arc::new(Guard::new(CLUSTER, &SecurityFiles::default()).unwrap());
    guard.update_policy(&Access::default());

    let (began, mut begins) = mpsc::unbounded_channel();
    let uninterruptible = async move || {
        crate::bulk_threads::enter().await.keep();
        let (finish, finishes) = std::sync::mpsc::channel::<()>();
        began.send(finish).unwrap();
        let _ = finishes.recv();
    };
    let routes = ApiRouter::default().route(Route::ReadRows, uninterruptible);
    let at = serve_routes(guard.clone(), routes).await;

    let credentials = Credentials { token: Some(token), ..Default::default() };
    let security = Security::new(&credentials).unwrap();
    let reading = tokio::spawn(async move { security.get(&at, "/dbs/d/tables/t/rows").await });
    let finish = begins.recv().await.unwrap();
    let held_bytes = guard.budget.used();
    assert!(held_bytes > 0);

    // A revocation aborts the request like a disconnect, and its response shows that this has happened.
    guard.update_policy(&Access { on: true, ..Access::default() });
    reading.await.unwrap().unwrap_err();
    assert_eq!(guard.budget.used(), held_bytes);

    drop(finish);
    until("the memory is released", async || guard.budget.used() == 0).await;
}

/// Polls until the condition holds.
async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let poller = Poller::start(Duration::from_secs(30), Duration::from_millis(50));
    while !condition().await {
        assert!(poller.next_attempt_async().await, "{what}");
    }
}

#[tokio::test]
async fn peer_secret_authenticates_until_it_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, secrets: &str| {
        crate::fs::write(dir.path().join(name), secrets).unwrap();
        dir.path().join(name)
    };
    let secrets_file = file("known", "the first secret\nthe second secret");
    let files = SecurityFiles { peer_secrets: Some(secrets_file), ..SecurityFiles::default() };
    let guard = Arc::new(Guard::new(CLUSTER, &files).unwrap());
    let at = serve(guard.clone()).await;

    let server = |secret: &str| {
        let peer_secrets = Some(file(secret, secret));
        Security::new(&Credentials { peer_secrets, ..Default::default() }).unwrap()
    };
    let first = server("the first secret");
    let other = server("the third secret");

    first.get(&at, "/log").await.unwrap();
    assert!(
        other.get(&at, "/log").await.unwrap_err().contains("has not received the access policy")
    );

    guard.update_policy(&Access { on: true, ..Access::default() });
    first.get(&at, "/log").await.unwrap();
    assert!(other.get(&at, "/log").await.unwrap_err().contains("log in"));

    // A client that requires peer authentication detects that the server is not in its cluster.
    other.require_peer_auth(true);
    assert!(other.get(&at, "/log").await.unwrap_err().contains("none of these secrets"));

    file("known", "the second secret");
    until("a removed secret is still good", async || first.get(&at, "/log").await.is_err()).await;
    server("the second secret").get(&at, "/log").await.unwrap();
}

#[tokio::test]
async fn links_require_valid_peer_credentials_when_auth_is_on() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, secret: &str| {
        crate::fs::write(dir.path().join(name), secret).unwrap();
        Some(dir.path().join(name))
    };
    let secrets_file = file("known", "the first secret");
    let files = SecurityFiles { peer_secrets: secrets_file, ..SecurityFiles::default() };
    let guard = Arc::new(Guard::new(CLUSTER, &files).unwrap());
    let at = serve(guard.clone()).await;

    let with = |credentials| Security::new(&credentials).unwrap();
    let secret = |name, text| Credentials { peer_secrets: file(name, text), ..Default::default() };
    let server = with(secret("ours", "the first secret"));
    let token = || Credentials { token: Some("a token".into()), ..Default::default() };
    let strangers =
        [with(Credentials::default()), with(token()), with(secret("other", "the other secret"))];

    // Until the policy arrives, only a peer with the secret may open a link.
    for stranger in &strangers {
        let refused = stranger.open_link(&at).await.unwrap_err().to_string();
        assert!(refused.contains("has not received the access policy"), "{refused}");
    }
    let mut link = server.open_link(&at).await.unwrap();

    guard.update_policy(&Access { on: true, ..Access::default() });
    for stranger in &strangers {
        let refused = stranger.open_link(&at).await.unwrap_err().to_string();
        assert!(refused.contains("log in"), "{refused}");
    }

    // The link that the peer opened earlier still works.
    let mut echo = [0; 5];
    link.write_all(b"still").await.unwrap();
    link.read_exact(&mut echo).await.unwrap();
    assert_eq!(&echo, b"still");

    // The server periodically checks that the link's secret is still valid.
    file("known", "the second secret");
    assert_eq!(timeout(Duration::from_secs(30), link.read(&mut echo)).await.unwrap().unwrap(), 0);

    guard.update_policy(&Access::default());
    for stranger in &strangers {
        stranger.open_link(&at).await.unwrap();
    }
}

#[tokio::test]
async fn an_older_server_gets_the_secret_only_where_that_is_allowed() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secrets");
    crate::fs::write(&file, "the first secret").unwrap();
    let credentials = Credentials { peer_secrets: Some(file), ..Default::default() };
    let security = Security::new(&credentials).unwrap();

    // Imitate an older server, and echo the `Authorization` header of every request.
    let echo_authorization = |headers: axum::http::HeaderMap| async move {
        let text = headers.get("authorization").map_or("nothing", |text| text.to_str().unwrap());
        text.to_owned()
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap().to_string();
    let routes = Router::new().route("/log", axum::routing::get(echo_authorization));
    let routes = Routes::from(routes);
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    let server = Server::builder().accept_http1(true).add_routes(routes);
    tokio::spawn(server.serve_with_incoming(incoming));

    assert_eq!(security.get(&at, "/log").await.unwrap(), "nothing");
    security.set_secret_recipients(SendsSecret::To(vec!["127.0.0.1:1".into()]));
    assert_eq!(security.get(&at, "/log").await.unwrap(), "nothing");

    for allowed in [SendsSecret::To(vec![at.clone()]), SendsSecret::ToAll] {
        security.set_secret_recipients(allowed);
        assert_eq!(security.get(&at, "/log").await.unwrap(), "Peer the first secret");
    }
}

#[tokio::test]
async fn revoked_certificate_is_rejected_even_on_an_open_connection() {
    let ours = Authority::new();
    let own = ours.sign("server", Some("127.0.0.1"), &server_uri(CLUSTER), 2100);
    let crl = ours.revoke(&["somebody"]);
    let files = SecurityFiles {
        tls: Some(own),
        tls_ca: Some(ours.ca()),
        tls_crl: Some(crl),
        ..SecurityFiles::default()
    };
    let guard = Arc::new(Guard::new(CLUSTER, &files).unwrap());
    let roles = [("*".to_owned(), Role::Reader)].into();
    let users = [("ann".to_owned(), User { roles, ..User::default() })].into();
    guard.update_policy(&Access { on: true, users, ..Access::default() });
    let at = serve(guard).await;

    let uri = user_uri(CLUSTER, "ann");
    let lost = ours.sign("lost", None, &uri, 2100);
    let credentials =
        |cert| Credentials { tls_ca: Some(ours.ca()), tls_cert: Some(cert), ..Default::default() };
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{at}")).unwrap();
    let channel = Security::new(&credentials(lost)).unwrap().connect(&endpoint).await.unwrap();
    let mut reflection = ServerReflectionClient::new(channel);
    let mut ask = async || {
        let list = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let replies = reflection.server_reflection_info(futures::stream::iter([list])).await;
        replies.map(drop).map_err(|status| status.message().to_owned())
    };
    ask().await.unwrap();

    ours.revoke(&["lost"]);
    until("it is still good", async || ask().await.is_err()).await;
    assert!(ask().await.unwrap_err().contains("was revoked"));

    let new = ours.sign("new", None, &uri, 2100);
    Security::new(&credentials(new)).unwrap().get(&at, "/log").await.unwrap();
}

/// CAs often issue server-only certificates, which cannot authenticate a client.
#[tokio::test]
async fn server_only_certificate_requires_a_peer_secret() {
    let ours = Authority::new();
    let uses = [ExtendedKeyUsagePurpose::ServerAuth];
    let own = ours.sign_for("server", Some("127.0.0.1"), &server_uri(CLUSTER), 2100, &uses);
    let secrets = ours.dir.path().join("secrets");
    crate::fs::write(&secrets, "the secret of c1").unwrap();

    let credentials =
        Credentials { tls_ca: Some(ours.ca()), tls_cert: Some(own.clone()), ..Default::default() };
    let refused = Security::new(&credentials).unwrap_err();
    assert!(
        refused.contains("lacks clientAuth") && refused.contains("--peer_secrets"),
        "{refused}"
    );

    let files = SecurityFiles {
        tls: Some(own),
        tls_ca: Some(ours.ca()),
        peer_secrets: Some(secrets.clone()),
        ..SecurityFiles::default()
    };
    let guard = Arc::new(Guard::new(CLUSTER, &files).unwrap());
    guard.update_policy(&Access { on: true, tls: true, ..Access::default() });
    let at = serve(guard).await;

    let credentials = Credentials { peer_secrets: Some(secrets), ..credentials };
    Security::new(&credentials).unwrap().get(&at, "/log").await.unwrap();
}

/// The expiry metric must cover intermediate certificates, and must describe the chain that is actually served.
#[tokio::test]
async fn expiry_is_that_of_the_served_chain() {
    let ours = Authority::new();
    let uri = server_uri(CLUSTER);
    let own = ours.sign("server", Some("127.0.0.1"), &uri, 2090);
    let middle = ours.sign("middle", None, &uri, 2080);
    let chain = [&own.0, &middle.0].map(|file| crate::fs::read(file).unwrap()).concat();
    crate::fs::write(&own.0, chain).unwrap();

    let files = SecurityFiles { tls: Some(own.clone()), ..SecurityFiles::default() };
    let guard = Guard::new(CLUSTER, &files).unwrap();
    let year = || 1970 + guard.certificate_expiry().unwrap().as_secs() / 31_556_952;
    assert_eq!(year(), 2080);

    // A new certificate is not served until its key is in place.
    let new = ours.sign("new", Some("127.0.0.1"), &uri, 2095);
    crate::fs::write(&own.0, crate::fs::read(&new.0).unwrap()).unwrap();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert_eq!(year(), 2080);

    crate::fs::write(&own.1, crate::fs::read(&new.1).unwrap()).unwrap();
    until("the new one is not served", async || year() == 2095).await;
}
