//! A command that revokes its own caller's access reports its true result, even if the reply is lost.

use std::sync::Arc;

use parking_lot::Mutex;
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_proto::nameserver::nameserver_server::{Nameserver, NameserverServer};
use stela_test_support::ClosedPort;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use crate::deployment::{Deployment, LOGIN, NAMESERVER_PORT, PASSWORD, PEER, SECURED};
use crate::process::{Outcome, Server};

/// What happens to the next change that passes through the proxy.
enum Fault {
    /// The nameserver applies the change, and the connection breaks.
    LostReply,
    /// The nameserver applies the change, and its reply never arrives.
    LateReply,
    /// The nameserver applies the change, and is unreachable from then on.
    LostNameserver,
    /// The change does not arrive, and this function runs before the connection breaks.
    LostRequest(Box<dyn FnOnce() + Send>),
}

/// A proxy for one nameserver.
struct Proxy {
    nameserver: Mutex<Endpoint>,
    nowhere: ClosedPort,
    fault: Arc<Mutex<Option<Fault>>>,
}

impl Proxy {
    fn client(&self) -> NameserverClient<Channel> {
        NameserverClient::new(self.nameserver.lock().connect_lazy())
    }

    async fn forward_change<R>(
        &self,
        change: impl Future<Output = Result<R, Status>>,
    ) -> Result<R, Status> {
        let fault = self.fault.lock().take();
        match fault {
            None => return change.await,
            Some(Fault::LostRequest(meanwhile)) => {
                tokio::task::spawn_blocking(meanwhile).await.unwrap()
            }
            Some(Fault::LostReply) => drop(change.await?),
            Some(Fault::LostNameserver) => {
                drop(change.await?);
                *self.nameserver.lock() =
                    Endpoint::from_shared(format!("http://{}", self.nowhere.endpoint)).unwrap();
            }
            Some(Fault::LateReply) => {
                drop(change.await?);
                std::future::pending::<()>().await;
            }
        }
        Err(Status::unavailable("the connection broke"))
    }
}

#[tonic::async_trait]
impl Nameserver for Proxy {
    async fn cluster(
        &self,
        request: Request<pb::ClusterRequest>,
    ) -> Result<Response<pb::ClusterReply>, Status> {
        // The client must not learn an address that bypasses the proxy.
        let reply = self.client().cluster(request).await?.into_inner();
        Ok(Response::new(pb::ClusterReply {
            leader: String::new(),
            nameservers: Vec::new(),
            ..reply
        }))
    }

    async fn show_access(
        &self,
        request: Request<pb::ShowAccessRequest>,
    ) -> Result<Response<pb::ShowAccessReply>, Status> {
        self.client().show_access(request).await
    }

    async fn set_access(
        &self,
        request: Request<pb::SetAccessRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        self.forward_change(self.client().set_access(request)).await
    }

    async fn change_user(
        &self,
        request: Request<pb::ChangeUserRequest>,
    ) -> Result<Response<pb::ChangeUserReply>, Status> {
        self.forward_change(self.client().change_user(request)).await
    }

    async fn confirm_access_change(
        &self,
        request: Request<pb::ConfirmAccessChangeRequest>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        self.client().confirm_access_change(request).await
    }
}

/// Starts a cluster that requires a login.
fn secured_cluster() -> (Arc<Deployment>, Server) {
    let cluster = Deployment::new(1);
    let nameserver = cluster.nameserver(0, SECURED);
    cluster.wait_for_login(LOGIN);
    (Arc::new(cluster), nameserver)
}

/// Runs a command whose first change suffers the fault.
fn run_with(fault: Fault, cluster: &Deployment, line: &str, input: &str) -> Outcome {
    let nameserver =
        Endpoint::from_shared(format!("http://{}:{NAMESERVER_PORT}", cluster.ip)).unwrap();
    let fault = Arc::new(Mutex::new(Some(fault)));
    let service = NameserverServer::new(Proxy {
        nameserver: nameserver.into(),
        nowhere: ClosedPort::reserve(),
        fault: fault.clone(),
    });
    let proxy = stela_test_support::Server::start(|_| Routes::new(service));

    let outcome = cluster.run(&format!("{line} --nameservers={}", proxy.endpoint), input);
    assert!(fault.lock().is_none(), "no change has reached the proxy: {outcome:?}");
    outcome
}

#[test]
fn an_admin_changes_their_own_password() {
    let (cluster, _nameserver) = secured_cluster();
    let mut login = LOGIN.to_owned();
    for (fault, password) in
        [(Fault::LostReply, "second-password"), (Fault::LateReply, "third-password")]
    {
        let changed =
            run_with(fault, &cluster, &format!("user set root --new-password {login}"), password);
        assert_eq!(changed.out, "user root is changed\n", "{changed:?}");

        login = format!("--user=root --password={password}");
        cluster.wait_for_login(&login);
    }
}

#[test]
fn an_admin_replaces_and_revokes_their_own_token() {
    let (cluster, _nameserver) = secured_cluster();
    cluster.write("old", cluster.expect_ok(&format!("user token root laptop {LOGIN}")));

    let replaced =
        run_with(Fault::LostReply, &cluster, "user token root laptop --token_file=old", "");
    assert_eq!(replaced.status, 0, "{replaced:?}");
    cluster.write("new", replaced.out);

    let revoked = run_with(
        Fault::LostReply,
        &cluster,
        "user token root laptop --revoke --token_file=new",
        "",
    );
    assert_eq!(revoked.status, 0, "{revoked:?}");
    assert!(!cluster.expect_ok(&format!("user list {LOGIN}")).contains("laptop"));
}

#[test]
fn an_admin_demotes_or_removes_themselves() {
    let (cluster, _nameserver) = secured_cluster();
    for (name, command) in [("ann", "set ann --role reader"), ("bob", "remove bob")] {
        cluster.expect_ok(&format!("user add {name} --role admin --no-password {LOGIN}"));
        cluster.write("token", cluster.expect_ok(&format!("user token {name} t {LOGIN}")));
        let changed =
            run_with(Fault::LostReply, &cluster, &format!("user {command} --token_file=token"), "");
        assert_eq!(changed.status, 0, "{changed:?}");
    }

    let users = cluster.expect_ok(&format!("user list {LOGIN}"));
    assert!(users.contains("*=reader") && !users.contains("bob"), "{users}");
}

#[test]
fn an_anonymous_operator_requires_a_login() {
    let cluster = Deployment::new(1);
    let _nameserver = cluster.nameserver(0, PEER);
    cluster.wait_for_login("");
    cluster.wait_for_newest_level();
    assert_eq!(cluster.run("user add root --role admin", PASSWORD).status, 0);

    let switched = run_with(Fault::LostReply, &cluster, "access on --output=json", "");
    assert_eq!(switched.status, 0, "{switched:?}");
    let settings = cluster.expect_ok(&format!("access show --output=json {LOGIN}"));
    assert!(settings.contains(r#""login":"required""#), "{settings}");
    assert_eq!(switched.out, settings);
}

#[test]
fn a_change_is_not_confirmed_if_another_one_has_locked_out_its_caller() {
    let (cluster, _nameserver) = secured_cluster();
    cluster.write("token", cluster.expect_ok(&format!("user token root laptop {LOGIN}")));

    let other_admin = cluster.clone();
    let revoke = move || {
        other_admin.expect_ok(&format!("user token root laptop --revoke {LOGIN}"));
    };
    let lost = run_with(
        Fault::LostRequest(Box::new(revoke)),
        &cluster,
        "user add ann --no-password --token_file=token",
        "",
    );
    assert!(lost.status != 0 && lost.err.contains("user ann may have changed"), "{lost:?}");
    assert!(!cluster.expect_ok(&format!("user list {LOGIN}")).contains("ann"));
}

#[test]
fn a_token_is_printed_even_if_the_outcome_stays_unknown() {
    let (cluster, _nameserver) = secured_cluster();
    cluster.write("old", cluster.expect_ok(&format!("user token root laptop {LOGIN}")));

    let unknown = run_with(
        Fault::LostNameserver,
        &cluster,
        "user token root laptop --token_file=old --timeout=4",
        "",
    );
    assert!(unknown.status == 1 && unknown.err.contains("may have changed"), "{unknown:?}");

    cluster.write("new", unknown.out);
    cluster.wait_for_login("--token_file=new");
}
