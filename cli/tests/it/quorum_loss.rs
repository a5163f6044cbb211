//! Whom a nameserver with `--preload-tables` serves without a quorum, and how the access policy ages meanwhile.

use crate::deployment::{Deployment, LOGIN, NAMESERVER_PORT, PEER, SECURED, TABLET_PORT};
use crate::process::Server;
use crate::settings::cluster::wait_until;
use crate::settings::http::Request;

/// The credentials `ann:password-a` and `bob:password-b`.
const ANN: &str = "Authorization: Basic YW5uOnBhc3N3b3JkLWE=\r\n";
const BOB: &str = "Authorization: Basic Ym9iOnBhc3N3b3JkLWI=\r\n";
/// At this age of its policy, a nameserver serves users only if the tablets have the same one.
const ISOLATED_AGE_SECS: f64 = 11.0;

struct Cluster {
    nameservers: Vec<(u16, Server)>,
    _tablets: [Server; 2],
    deployment: Deployment,
}

impl Cluster {
    fn start() -> Self {
        let deployment = Deployment::new(3);
        let flags = format!("{SECURED} --preload-tables --tablet-heartbeat-timeout=10000");
        let start_nameserver =
            |number| (NAMESERVER_PORT + number, deployment.nameserver(number, &flags));
        let nameservers = (0..3).map(start_nameserver).collect();

        let flags = format!("{PEER} --replica-lag-ms=60000 --slow-follower-ms=0");
        let mut tablets =
            [TABLET_PORT, TABLET_PORT + 1].map(|port| deployment.start("tablet", port, &flags));
        tablets.iter_mut().for_each(|tablet| tablet.wait_for_line("ready"));

        deployment.wait_for_login(LOGIN);
        for (user, password) in [("ann", "password-a"), ("bob", "password-b")] {
            let added = deployment.run(&format!("user add {user} --role admin {LOGIN}"), password);
            assert_eq!(added.status, 0, "{added:?}");
        }
        deployment.expect_ok(&format!("table create t --partitions=1 --replicas=2 {LOGIN}"));
        Self { nameservers, _tablets: tablets, deployment }
    }

    fn request(&self, port: u16, method: &str, path: &str, user: &str, body: &str) -> Request {
        Request::send_with(&format!("{}:{port}", self.deployment.ip), method, path, user, body)
    }

    fn put_status(&self, port: u16, user: &str) -> u16 {
        self.request(port, "POST", "/tables/t/rows", user, r#"{"key":"k","value":"v"}"#).json().0
    }

    fn metric(&self, port: u16, name: &str) -> Option<f64> {
        let (_, metrics) = self.request(port, "GET", "/metrics?diagnose=false", ANN, "").json();
        metrics.as_str()?.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }

    /// Takes the leader or a follower out of the list, once it serves the table.
    fn take_nameserver(&mut self, is_leader: bool) -> (u16, Server) {
        let has_role = |port| self.metric(port, "stela_raft_is_leader") == Some(is_leader.into());
        let mut position = None;
        wait_until("a nameserver with that role serves the table", || {
            position = self
                .nameservers
                .iter()
                .position(|(port, _)| has_role(*port) && self.put_status(*port, BOB) == 200);
            position.is_some()
        });
        self.nameservers.remove(position.unwrap())
    }

    fn wait_for_old_policy(&self, port: u16) {
        wait_until(&format!("the access policy at port {port} is old"), || {
            self.metric(port, "stela_rules_age_seconds") > Some(ISOLATED_AGE_SECS)
        });
    }
}

#[test]
fn a_leader_without_a_quorum_serves_users_but_confirms_no_policy() {
    let mut cluster = Cluster::start();
    let (port, _leader) = cluster.take_nameserver(true);
    cluster.nameservers.clear();

    cluster.wait_for_old_policy(TABLET_PORT);
    cluster.wait_for_old_policy(port);
    wait_until("the nameserver serves a user", || cluster.put_status(port, BOB) == 200);
}

#[test]
fn a_nameserver_that_missed_the_removal_of_a_user_does_not_serve_that_user() {
    let mut cluster = Cluster::start();
    let (port, follower) = cluster.take_nameserver(false);
    follower.pause();

    cluster.deployment.expect_ok(&format!("user remove bob {LOGIN}"));
    wait_until("a tablet rejects the user", || cluster.put_status(TABLET_PORT, BOB) == 401);
    cluster.nameservers.clear();
    follower.resume();

    // The status is 401 in the rare case that the committed removal was waiting in the follower's socket.
    cluster.wait_for_old_policy(port);
    let status = cluster.put_status(port, BOB);
    assert!([401, 503].contains(&status), "{status}");
}
