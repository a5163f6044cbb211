//! Tests of the leading nameserver with fake tablets: registration, leases, failover, table drops, and the status that
//! clients see.

use std::time::{Duration, Instant};

use stela_client::{Client, Options};
use stela_common::fs;
use stela_meta::hold::Hold;
use stela_meta::identity::Identity;
use stela_meta::run::run;
use stela_meta::{Config, RaftConfig, StartError};
use stela_proto::heartbeat as pb;
use stela_proto::nameserver::{PartitionRow, ReplicaRow};
use stela_test_support::member::{Disk, FakeTablet, connect, registration};
use stela_types::code::Code;
use stela_types::schema::Table;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;

use crate::nodes::{Nodes, WAIT_TIMEOUT, until};

/// The default lease. It is short enough that a silent tablet is soon declared dead, but longer than the pauses of a
/// busy machine.
pub const LEASE_MS: u64 = 1500;

/// A lease so long that anything that waits for it to expire fails the test.
const LONG_LEASE_MS: u64 = 20_000;

/// A complete nameserver on its own runtime.
pub struct Nameserver {
    pub endpoint: String,
    runtime: tokio::runtime::Runtime,
    stop: CancellationToken,
    server_task: JoinHandle<Result<(), StartError>>,
}

impl Nameserver {
    /// Starts a nameserver. Retries while the directory is locked, because a nameserver that was just stopped holds the
    /// lock briefly.
    pub fn start(config: &Config) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let stop = CancellationToken::new();
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let running = {
            let config = config.clone();
            let stop = stop.clone();
            async move {
                loop {
                    match run(config.clone(), stop.clone(), |_| {}).await {
                        Err(StartError::Lock(_)) if Instant::now() < deadline => {
                            tokio::time::sleep(Duration::from_millis(10)).await;
                        }
                        ended => break ended,
                    }
                }
            }
        };
        let ended = runtime.spawn(running);
        Self { endpoint: config.endpoint.clone(), runtime, stop, server_task: ended }
    }

    pub fn runtime_id(&self) -> tokio::runtime::Id {
        self.runtime.handle().id()
    }

    pub fn kill(self) {
        self.runtime.shutdown_background();
    }

    /// Shuts down gracefully, as on SIGTERM. The nameserver must exit even though tablets and clients have open
    /// streams.
    pub fn stop(self) {
        self.stop.cancel();
        let ended = self
            .runtime
            .block_on(async { tokio::time::timeout(WAIT_TIMEOUT, self.server_task).await });
        ended.expect("the nameserver did not stop").unwrap().unwrap();
        self.runtime.shutdown_background();
    }
}

/// Running nameservers and fake tablets, with a client.
pub struct Cluster {
    pub nameservers: Vec<Nameserver>,
    pub tablets: Vec<FakeTablet>,
    pub client: Client,
    /// Runs the client's calls.
    runtime: tokio::runtime::Runtime,
    pub nodes: Nodes,
}

impl Cluster {
    pub fn start(nameservers: usize, tablets: usize) -> Self {
        Self::with_lease(LEASE_MS, nameservers, tablets)
    }

    /// Starts a cluster whose leases last `lease_ms`.
    fn with_lease(lease_ms: u64, nameservers: usize, tablets: usize) -> Self {
        Self::on_nodes(Nodes::new(nameservers, RaftConfig::default()), lease_ms, tablets)
    }

    /// Starts a cluster whose nameservers have the settings of `nodes`.
    pub fn on_nodes(mut nodes: Nodes, lease_ms: u64, tablets: usize) -> Self {
        for config in &mut nodes.configs {
            config.lease_ms = lease_ms;
            config.heartbeat_ms = 100;
            // The fake tablets support only the first format level. Without a hold, a new cluster would raise its level
            // before they register.
            let identity = Identity { hold: Hold::UNDATED, ..Identity::generate(config) };
            std::fs::create_dir_all(&config.dir).unwrap();
            identity.write(&fs::Disk::real(), &config.dir).unwrap();
        }

        let nameservers: Vec<Nameserver> = nodes.configs.iter().map(Nameserver::start).collect();
        let list: Vec<String> = nameservers.iter().map(|n| n.endpoint.clone()).collect();
        let tablets: Vec<FakeTablet> = (0..tablets).map(|_| FakeTablet::start(&list)).collect();

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let client = loop {
            match runtime.block_on(Client::connect(Options::new(list.clone()))) {
                Ok(client) => break client,
                Err(e) => assert!(Instant::now() < deadline, "{e}"),
            }
        };

        let this = Self { nameservers, tablets, client, runtime, nodes };
        this.wait_for_running_tablets();
        until("the level hold is released", || {
            let released = this.block_on(this.client.admin().hold_level(false));
            released.iter().all(|(_, answer)| answer.is_ok())
        });
        this
    }

    /// Waits until every running tablet has been granted another lease. It is then registered and online, even if it or
    /// a nameserver has just restarted.
    pub fn wait_for_running_tablets(&self) {
        let running = self.tablets.iter().filter(|tablet| tablet.is_running());
        let last_heartbeats: Vec<_> =
            running.map(|tablet| (tablet, tablet.state.lock().sent)).collect();
        until("all running tablets have a new lease", || {
            last_heartbeats
                .iter()
                .all(|(tablet, sent)| tablet.state.lock().leases.last() > Some(sent))
        });
    }

    /// Restarts all tablets as a version that supports `level`. The format level is held meanwhile, because a cluster
    /// without tables raises it to the highest one as soon as all of its tablets are offline.
    pub fn upgrade_tablets(&mut self, level: u32) {
        self.hold_level(true);
        let active = self.level();
        for tablet in &mut self.tablets {
            tablet.restart_as(level);
            until("the upgraded tablet has a lease", || !tablet.state.lock().leases.is_empty());
        }

        assert_eq!(self.level(), active);
        self.hold_level(false);
    }

    fn hold_level(&self, holds: bool) {
        let replies = self.block_on(self.client.admin().hold_level(holds));
        assert!(replies.iter().all(|(_, reply)| reply.is_ok()), "{replies:?}");
    }

    /// Returns the active format level, or `None` if no nameserver answers.
    pub fn level(&self) -> Option<u32> {
        let replies = self.block_on(self.client.admin().show_level());
        replies.into_iter().find_map(|(_, reply)| reply.ok()).map(|reply| reply.level)
    }

    /// Runs a future to completion on the client's runtime.
    pub fn block_on<F: Future>(&self, call: F) -> F::Output {
        self.runtime.block_on(call)
    }

    /// Creates a table in database `db`, and the database if necessary. Returns the table ID once every partition is
    /// served, and every replica has received its assignment.
    pub fn create(&self, name: &str, partitions: u32, replicas: u32) -> u32 {
        self.create_table(&table(name, partitions, replicas))
    }

    pub fn create_table(&self, table: &Table) -> u32 {
        self.wait_for_running_tablets();
        let admin = self.client.admin();
        if !self.block_on(admin.show_db()).unwrap().names.contains(&"db".into()) {
            self.block_on(admin.create_db("db")).unwrap();
        }
        let reply = self.block_on(admin.create(table)).unwrap();
        until("all partitions are served, and all replicas are reported", || {
            self.show_partitions(&table.name).iter().all(|partition| {
                partition.serving && partition.replicas.iter().all(|replica| replica.known)
            })
        });
        reply.tid
    }

    pub fn show_partitions(&self, name: &str) -> Vec<PartitionRow> {
        let shown = self.block_on(self.client.admin().show_table("db", name, false)).unwrap();
        shown.tables.into_iter().flat_map(|t| t.partitions).collect()
    }

    fn ops(&self) -> Vec<(String, u32)> {
        let shown = self.block_on(self.client.admin().show_op_status("db", "", None)).unwrap();
        shown.ops.into_iter().map(|op| (op.r#type.clone(), op.pid())).collect()
    }

    pub fn is_healthy(&self, endpoint: &str) -> bool {
        let shown = self.block_on(self.client.admin().show_tablet()).unwrap();
        shown.tablets.iter().any(|t| t.endpoint == endpoint && t.healthy)
    }

    /// Opens a heartbeat stream, sends `first`, and returns the first response.
    pub fn send_heartbeat(&self, first: pb::HeartbeatUp) -> pb::HeartbeatDown {
        self.block_on(async {
            let mut client = connect(&self.nameservers[0].endpoint).await.unwrap();
            let requests = tokio_stream::once(first).chain(tokio_stream::pending());
            let mut responses = client.heartbeat(requests).await.unwrap().into_inner();
            responses.message().await.unwrap().unwrap()
        })
    }

    /// Proposes, on behalf of a tablet, to remove all other replicas from the in-sync set of the only partition that it
    /// leads.
    pub fn shrink_to_itself(&self, tablet: usize) -> pb::ChangeInSyncReply {
        let tablet = &self.tablets[tablet];
        let view = tablet.state.lock().views.values().next().cloned().unwrap();
        let request = pb::ChangeInSyncRequest {
            cluster: "test".into(),
            tid: view.tid,
            pid: view.pid,
            epoch: view.epoch,
            expected_version: view.version,
            in_sync: view.in_sync.iter().filter(|m| m.tablet == tablet.id()).copied().collect(),
            tablet: tablet.id(),
            incarnation: tablet.incarnation,
            // The leader has a write to acknowledge, so the other replicas do not stay eligible.
            revoked: view.replicas.iter().copied().filter(|id| *id != tablet.id()).collect(),
            ..Default::default()
        };
        self.block_on(async {
            let mut client = connect(&self.nameservers[0].endpoint).await.unwrap();
            client.change_in_sync(request).await.unwrap().into_inner()
        })
    }

    /// Returns the index in `tablets` of the partition's leader.
    pub fn leader_of(&self, row: &PartitionRow) -> usize {
        let leader = row
            .replicas
            .iter()
            .find(|replica| replica.leader && replica.alive)
            .expect("the partition has a leader");
        self.tablets.iter().position(|t| t.endpoint == leader.endpoint).unwrap()
    }
}

pub fn table(name: &str, partitions: u32, replicas: u32) -> Table {
    Table { db: "db".into(), ..Table::new(name, partitions, replicas) }
}

fn status_flags(row: &ReplicaRow) -> (bool, bool, bool) {
    (row.leader, row.alive, row.in_sync)
}

#[test]
fn tablets_receive_assignments_and_leases_that_echo_their_heartbeats() {
    let cluster = Cluster::start(1, 3);
    let tid = cluster.create("t", 6, 2);

    for tablet in &cluster.tablets {
        let state = tablet.state.lock();
        assert_eq!(state.views.len(), 4, "6 partitions, 2 replicas each, on 3 tablets");
        assert!(state.views.values().all(|v| v.tid == tid && v.replicas.contains(&state.id)));
        assert_eq!(state.addresses.len(), 3);
        assert!(state.leases.is_sorted(), "{:?}", state.leases);
        drop(state);
        assert_eq!(tablet.led_partition_count(), 2, "leaders are spread");
    }

    let before = cluster.tablets[0].state.lock().leases.len();
    until("the lease is renewed", || cluster.tablets[0].state.lock().leases.len() > before + 3);

    let rows = cluster.show_partitions("t");
    assert!(
        rows.iter()
            .flat_map(|partition| &partition.replicas)
            .all(|replica| replica.known && replica.alive && replica.in_sync)
    );
    let shown = cluster.block_on(cluster.client.admin().show_tablet()).unwrap().tablets;
    assert!(shown.iter().all(|tablet| tablet.version == "1.2+a"), "{shown:?}");
}

#[test]
fn a_killed_leader_is_replaced_by_the_fast_path() {
    let mut cluster = Cluster::with_lease(LONG_LEASE_MS, 1, 3);
    cluster.create("t", 9, 3);
    let victim = cluster.leader_of(&cluster.show_partitions("t")[0]);
    let endpoint = cluster.tablets[victim].endpoint.clone();
    let led = cluster.tablets[victim].led_partition_count();

    let killed = Instant::now();
    cluster.tablets[victim].kill();
    until("the other tablets lead all partitions", || {
        let others = cluster.tablets.iter().enumerate().filter(|(n, _)| *n != victim);
        others.map(|(_, t)| t.led_partition_count()).sum::<usize>() == 9
    });
    let took = killed.elapsed();
    println!("{led} partitions have a leader again after {took:?}");
    assert!(
        took < Duration::from_millis(LONG_LEASE_MS),
        "{took:?}: failover must not wait for the lease to expire"
    );
    assert!(!cluster.is_healthy(&endpoint));

    until("the others serve", || {
        cluster.show_partitions("t").iter().all(|partition| partition.serving)
    });
    for row in cluster.show_partitions("t") {
        let former = row.replicas.iter().find(|replica| replica.endpoint == endpoint).unwrap();
        if row.epoch > 1 {
            assert_eq!(status_flags(former), (true, false, false), "shown as leader/no");
        } else {
            assert_eq!(
                status_flags(former),
                (false, false, true),
                "only the leader removes a follower from the in-sync set"
            );
        }
        assert_eq!(
            row.replicas.iter().filter(|replica| replica.leader && replica.alive).count(),
            1
        );
    }

    assert_eq!(cluster.ops().iter().filter(|(kind, _)| kind == "kChangeLeaderOP").count(), led);
    let led: Vec<usize> = cluster.tablets.iter().map(FakeTablet::led_partition_count).collect();
    assert!(
        led.iter().enumerate().all(|(n, count)| n == victim || (4..=5).contains(count)),
        "spread: {led:?}"
    );

    // The tablet restarts as a new incarnation and receives its current role.
    cluster.tablets[victim].restart();
    until("the tablet is healthy and has its assignments", || {
        cluster.is_healthy(&endpoint) && cluster.tablets[victim].state.lock().views.len() == 9
    });
    assert_eq!(cluster.tablets[victim].led_partition_count(), 0);
}

#[test]
fn silent_tablet_goes_offline_after_its_lease_plus_a_tenth() {
    let cluster = Cluster::start(1, 2);
    cluster.create("t", 1, 2);
    let silent = cluster.leader_of(&cluster.show_partitions("t")[0]);
    // The last lease must begin after this time.
    let since = Instant::now();
    cluster.wait_for_running_tablets();
    cluster.tablets[silent].state.lock().mute = true;
    until("the other tablet leads", || cluster.tablets[1 - silent].led_partition_count() == 1);
    assert!(since.elapsed() >= Duration::from_millis(LEASE_MS), "{:?}", since.elapsed());
    assert!(!cluster.is_healthy(&cluster.tablets[silent].endpoint));
    // When heartbeats resume, the same incarnation comes back online and learns that it was replaced.
    cluster.tablets[silent].state.lock().mute = false;
    until("the tablet is healthy", || cluster.is_healthy(&cluster.tablets[silent].endpoint));
    until("the tablet has stepped down", || cluster.tablets[silent].led_partition_count() == 0);
}

#[test]
fn a_sole_replica_leads_in_a_new_epoch_when_its_tablet_is_back() {
    let mut cluster = Cluster::start(1, 1);
    cluster.create("t", 2, 1);
    let endpoint = cluster.tablets[0].endpoint.clone();
    cluster.tablets[0].kill();
    until("the tablet is offline", || !cluster.is_healthy(&endpoint));
    assert!(cluster.show_partitions("t").iter().all(|partition| !partition.serving
        && status_flags(&partition.replicas[0]) == (true, false, true)));
    cluster.tablets[0].restart();
    until("the tablet serves in epoch 2", || {
        cluster
            .show_partitions("t")
            .iter()
            .all(|partition| partition.serving && partition.epoch == 2)
    });
    // The tablet also gets a new epoch if it restarts before its failure is detected.
    cluster.tablets[0].kill();
    cluster.tablets[0].restart();
    until("the tablet serves in epoch 3", || {
        cluster
            .show_partitions("t")
            .iter()
            .all(|partition| partition.serving && partition.epoch == 3)
    });
}

#[test]
fn the_replica_with_the_longest_log_is_preferred() {
    let mut cluster = Cluster::start(1, 3);
    let tid = cluster.create("t", 1, 3);
    let row = cluster.show_partitions("t").remove(0);
    let leader = cluster.leader_of(&row);
    let longest =
        cluster.tablets.iter().position(|t| t.endpoint == row.replicas[2].endpoint).unwrap();
    for (n, tablet) in cluster.tablets.iter().enumerate() {
        let offset = if n == longest { 11 } else { 10 };
        tablet.state.lock().offsets.insert((tid, 0), (offset, 1));
    }
    until("all offsets are reported", || {
        cluster.show_partitions("t")[0].replicas.iter().map(|replica| replica.offset).sum::<u64>()
            == 31
    });
    cluster.tablets[leader].kill();
    until("the replica with the longest log leads", || {
        cluster.tablets[longest].led_partition_count() == 1
    });
}

#[test]
fn no_leader_is_elected_while_auto_failover_is_off() {
    let mut cluster = Cluster::start(1, 3);
    cluster.create("t", 1, 3);
    let admin = cluster.client.admin();
    cluster.block_on(admin.conf_set("auto_failover", "false")).unwrap();

    let leader = cluster.leader_of(&cluster.show_partitions("t")[0]);
    let endpoint = cluster.tablets[leader].endpoint.clone();
    cluster.tablets[leader].kill();
    until("the tablet is offline", || !cluster.is_healthy(&endpoint));

    cluster.tablets[leader].restart();
    until("the tablet is back online", || {
        cluster.is_healthy(&endpoint) && !cluster.tablets[leader].state.lock().views.is_empty()
    });
    let row = cluster.show_partitions("t").remove(0);
    assert_eq!((row.epoch, row.serving), (1, false));
    assert!(
        row.replicas.iter().all(|replica| replica.alive == (replica.endpoint != endpoint)),
        "the restarted replica is held: {row:?}"
    );

    cluster.block_on(admin.conf_set("auto_failover", "true")).unwrap();
    until("a leader is elected", || {
        cluster
            .show_partitions("t")
            .iter()
            .all(|partition| partition.epoch == 2 && partition.serving)
    });
}

#[test]
fn table_drop_is_executed_and_confirmed() {
    let cluster = Cluster::start(1, 2);
    let tid = cluster.create("t", 2, 2);
    let kept = cluster.create("kept", 1, 2);
    cluster.block_on(cluster.client.admin().drop_table("db", "t")).unwrap();
    until("all tablets have received the drop", || {
        cluster.tablets.iter().all(|t| t.state.lock().dropped.contains(&tid))
    });
    assert!(
        cluster.tablets.iter().all(|t| t.state.lock().views.keys().all(|(tid, _)| *tid == kept))
    );
    // The tablet's confirmation is recorded, so a new stream does not deliver the drop again.
    let first = pb::HeartbeatUp {
        cluster: "test".into(),
        tablet: cluster.tablets[0].id(),
        incarnation: cluster.tablets[0].incarnation,
        ..Default::default()
    };
    until("the drop is no longer pending", || {
        let response = cluster.send_heartbeat(first.clone());
        response.drops.is_empty() && response.views.len() == 1
    });
}

#[test]
fn leader_removes_a_dead_follower_without_waiting_for_its_lease() {
    let mut cluster = Cluster::with_lease(LONG_LEASE_MS, 1, 2);
    cluster.create("t", 1, 2);
    let leader = cluster.leader_of(&cluster.show_partitions("t")[0]);
    cluster.tablets[1 - leader].kill();
    let killed = Instant::now();
    let reply = cluster.shrink_to_itself(leader);
    assert_eq!(reply.verdict(), pb::Verdict::Applied, "{}", reply.msg);
    assert!(killed.elapsed() < Duration::from_millis(LONG_LEASE_MS), "{:?}", killed.elapsed());
    assert_eq!(cluster.ops(), [("kOfflineReplicaOP".to_owned(), 0)]);
}

#[test]
fn leader_that_removes_its_only_healthy_follower_is_replaced_by_it() {
    let cluster = Cluster::start(1, 2);
    cluster.create("t", 1, 2);
    let leader = cluster.leader_of(&cluster.show_partitions("t")[0]);
    let reply = cluster.shrink_to_itself(leader);
    assert_eq!(reply.verdict(), pb::Verdict::Rejected, "{}", reply.msg);
    until("the follower leads", || cluster.tablets[1 - leader].led_partition_count() == 1);
}

#[test]
fn invalid_requests_return_the_documented_errors() {
    let cluster = Cluster::start(1, 2);
    cluster.create("t", 1, 2);
    let admin = cluster.client.admin();
    let error_of = |refused: Result<_, stela_types::code::Refusal>| {
        let refusal: stela_types::code::Refusal =
            refused.map(|_: stela_proto::nameserver::WriteReply| ()).unwrap_err();
        (refusal.code, refusal.text)
    };
    let expect = |code, text: &str| (code, text.to_owned());

    assert_eq!(
        error_of(cluster.block_on(admin.create_db("db"))),
        expect(Code::DatabaseExists, "database already exists")
    );
    assert_eq!(
        error_of(cluster.block_on(admin.drop_db("db"))),
        expect(Code::DatabaseNotEmpty, "database not empty")
    );
    assert_eq!(
        error_of(cluster.block_on(admin.use_db("nowhere"))),
        expect(Code::DatabaseNotFound, "database not found")
    );
    assert_eq!(
        error_of(cluster.block_on(admin.drop_table("db", "u"))),
        expect(Code::TableNotFound, "table does not exist!")
    );
    assert_eq!(
        error_of(cluster.block_on(admin.conf_set("auto_failover", "off"))),
        expect(Code::InvalidParameter, "invalid parameter")
    );

    assert_eq!(
        error_of(cluster.block_on(admin.create(&table("t", 1, 1)))),
        expect(Code::TableExists, "table already exists")
    );
    assert_eq!(
        error_of(cluster.block_on(admin.create(&table("u", 1, 3)))),
        expect(Code::TooFewTablets, "healthy endpoint num is less than replica num")
    );
    let (code, text) = error_of(cluster.block_on(admin.create(&table("u", 0, 1))));
    assert!(
        code == Code::InvalidParameter && text.starts_with("check TableMeta failed! "),
        "{text}"
    );
    let stray = Table { db: "nowhere".into(), ..table("u", 1, 1) };
    assert_eq!(
        error_of(cluster.block_on(admin.create(&stray))),
        expect(Code::DatabaseNotFound, "database not found")
    );

    let unknown = cluster.block_on(admin.conf_get("other")).unwrap_err();
    assert_eq!(unknown.text, "cannot found key other");
    let rows = cluster.block_on(admin.conf_get("")).unwrap().rows;
    assert_eq!(
        rows.iter().map(|row| (row.key.as_str(), row.value.as_str())).collect::<Vec<_>>(),
        [("auto_failover", "true")]
    );

    assert!(cluster.block_on(admin.use_db("INFORMATION_SCHEMA")).is_ok());
    assert_eq!(cluster.block_on(admin.show_db()).unwrap().names, ["db"]);
}

#[test]
fn foreign_and_unregistered_tablets_are_rejected() {
    let cluster = Cluster::start(1, 1);
    let code = |status: Option<stela_proto::common::Status>| status.map(|s| s.code);
    let disk = Disk {
        endpoint: "127.0.0.1:1".into(),
        starts: Vec::new(),
        dir_uuid: "d".into(),
        boot_id: "b".into(),
    };
    let request = pb::RegisterRequest { cluster: "other".into(), ..registration(&disk, 5) };
    let registered = cluster.block_on(async {
        let mut client = connect(&cluster.nameservers[0].endpoint).await.unwrap();
        client.register(request).await.unwrap().into_inner()
    });
    assert_eq!(code(registered.status), Some(Code::WrongCluster as i32));
    let beat = |name: &str| pb::HeartbeatUp {
        cluster: name.into(),
        tablet: 1,
        incarnation: 5,
        ..Default::default()
    };
    assert_eq!(code(cluster.send_heartbeat(beat("other")).status), Some(Code::WrongCluster as i32));
    assert_eq!(code(cluster.send_heartbeat(beat("test")).status), Some(Code::StaleEpoch as i32));
}

#[test]
fn nameserver_failover_marks_no_tablet_offline() {
    let mut cluster = Cluster::start(3, 3);
    cluster.create("t", 3, 3);
    for killed in [true, false] {
        let leader = cluster.block_on(cluster.client.leader()).unwrap();
        let controller = cluster.tablets[0].state.lock().controller_epoch;
        let at = cluster.nameservers.iter().position(|n| n.endpoint == leader).unwrap();
        if killed {
            let config = cluster.nodes.configs[at].clone();
            cluster.nameservers.remove(at).kill();
            until("the tablets follow another nameserver", || {
                cluster.tablets.iter().all(|t| t.state.lock().leader != leader)
            });
            // Restart the nameserver, so that the Raft group keeps its quorum in the next round. Its port and directory
            // are released shortly.
            until("the port is free", || std::net::TcpListener::bind(&config.endpoint).is_ok());
            cluster.nameservers.push(Nameserver::start(&config));
        } else {
            cluster.nameservers.remove(at).stop();
            until("the tablets follow another nameserver", || {
                cluster.tablets.iter().all(|t| t.state.lock().leader != leader)
            });
        }

        assert!(cluster.tablets.iter().all(|t| t.state.lock().controller_epoch > controller));
        until("all partitions are served again", || {
            cluster.show_partitions("t").iter().all(|partition| partition.serving)
        });

        // Wait slightly longer than the new leader's grace period.
        let since = Instant::now();
        let grace = Duration::from_millis(LEASE_MS + LEASE_MS / 5);
        until("the grace period is over", || since.elapsed() > grace);
        assert!(cluster.tablets.iter().all(|t| cluster.is_healthy(&t.endpoint)));
        assert!(
            cluster.show_partitions("t").iter().all(|partition| partition.epoch == 1),
            "no leader was replaced"
        );
        assert_eq!(cluster.ops(), []);
    }

    assert!(cluster.block_on(cluster.client.admin().create_db("later")).is_ok());
}
