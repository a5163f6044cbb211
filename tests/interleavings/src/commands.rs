//! The commands of a script. After each one, the cluster runs until nothing more happens without time passing.

use std::error::Error;

use stela_meta_state::command::{Command as MetaCommand, Elect};
use stela_meta_state::order::{Candidate, Order, TableRef};
use stela_types::schema::{Ack, Options};

use crate::cluster::{Cluster, Node};
use crate::meta::KEY;

/// A command. Tablets are named `t1`, `t2` and so on, and the nameservers together are `meta`.
#[derive(goldenscript::Command)]
pub enum Command {
    /// Starts tablets with one partition that `t1` leads: `cluster 3 min_insync=2`.
    Cluster(u32, #[arg(key, many, optional)] Vec<(String, String)>),
    /// Sends a write to a tablet.
    Put(Node),
    /// Sends a read to a tablet.
    Read(Node),
    /// Lets this many milliseconds pass.
    Elapse(u64),
    /// Shows the metadata and each replica.
    Status,
    /// Holds back all messages between the first server and the others, or between it and all servers.
    Cut(Node, #[arg(optional)] Vec<Node>),
    /// Holds back the messages from the first server to the second.
    CutOneWay(Node, Node),
    /// Ends the cuts between the first server and the others, or all of its cuts, or all cuts.
    Heal(Option<Node>, #[arg(optional)] Vec<Node>),
    /// Closes the connections between two tablets. The leader reconnects unless they are cut.
    Disconnect(Node, Node),
    /// Delivers the first message of a kind again that one server has sent to another: `repeat t1 t2 CommonPoint`.
    Repeat(Node, Node, String),
    /// Keeps the syncs of these tablets from finishing.
    HoldSyncs(Vec<Node>),
    /// Lets their syncs finish again.
    ReleaseSyncs(Vec<Node>),
    /// Kills processes. Their machines keep what they have written.
    Kill(Vec<Node>),
    /// Cuts the power of machines, which lose what they have not synced.
    PowerCut(Vec<Node>),
    /// Replaces the disk of a stopped tablet with an empty one.
    Wipe(Node),
    /// Starts stopped tablets.
    Start(Vec<Node>),
    /// Makes the nameservers take a running tablet for dead until they hear from it again.
    Suspect(Node),
    /// Proposes an election directly, as no correct planner would.
    Elect(Node),
    /// Orders a planned change of the leader.
    Changeleader(Node),
    /// Changes a setting of the cluster.
    Confset(String, String),
}

/// Executes the commands of one script.
#[derive(Default)]
pub struct ScriptRunner {
    cluster: Option<Cluster>,
}

impl goldenscript::Runner for ScriptRunner {
    type Command = Command;

    fn run(
        &mut self,
        command: &Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        if let Command::Cluster(tablets, assignments) = command {
            let mut options = Options::default();
            for (name, value) in assignments {
                options.set(name, value)?;
            }
            self.cluster = Some(Cluster::new(*tablets, options));
        }

        let cluster = self.cluster.as_mut().ok_or("the first command must be `cluster`")?;
        execute(cluster, command);
        cluster.settle();
        Ok(cluster.take_transcript())
    }
}

fn execute(cluster: &mut Cluster, command: &Command) {
    match command {
        Command::Cluster(..) => {}
        Command::Put(node) => {
            let level: Ack = cluster.meta.options().ack;
            cluster.put(node.tablet(), level);
        }
        Command::Read(node) => cluster.read(node.tablet()),
        Command::Elapse(length_ms) => cluster.elapse(*length_ms),
        Command::Status => cluster.show_status(),

        Command::Cut(node, others) => {
            let routes = cluster.routes(*node, others);
            cluster.cuts.extend(routes);
        }
        Command::CutOneWay(from, to) => drop(cluster.cuts.insert((*from, *to))),
        Command::Heal(None, _) => cluster.cuts.clear(),
        Command::Heal(Some(node), others) => {
            let routes = cluster.routes(*node, others);
            cluster.cuts.retain(|route| !routes.contains(route));
        }
        Command::Disconnect(a, b) => {
            let pair = [a.tablet(), b.tablet()];
            cluster.close_connections(|leader, follower| {
                pair.contains(&leader) && pair.contains(&follower)
            });
        }
        Command::Repeat(from, to, kind) => cluster.repeat(*from, *to, kind),

        Command::HoldSyncs(nodes) | Command::ReleaseSyncs(nodes) => {
            for node in nodes {
                cluster.tablet(node.tablet()).holds_syncs =
                    matches!(command, Command::HoldSyncs(_));
            }
        }
        Command::Kill(nodes) | Command::PowerCut(nodes) => {
            let tablets: Vec<_> = nodes.iter().map(|node| node.tablet()).collect();
            cluster.stop(&tablets, matches!(command, Command::PowerCut(_)));
        }
        Command::Wipe(node) => cluster.tablet(node.tablet()).wipe(),
        Command::Start(nodes) => nodes.iter().for_each(|node| cluster.start(node.tablet())),

        Command::Suspect(node) => drop(cluster.meta.refused.insert(node.tablet())),
        Command::Elect(node) => {
            let state = &cluster.meta.state;
            let candidate = (node.tablet(), state.tablets[&node.tablet()].incarnation);
            let elect = Elect::automatic(KEY, state.partitions[&KEY].version, candidate);
            cluster.apply(MetaCommand::Elect(elect));
        }
        Command::Changeleader(node) => {
            let table = TableRef::Id(KEY.tid);
            let candidate = Candidate::Endpoint(node.to_string());
            let order = Order::ChangeLeader { table, pid: 0, candidate, always: true };
            cluster.apply(MetaCommand::Order(order));
        }
        Command::Confset(key, value) => {
            let (key, value) = (key.clone(), value.clone());
            cluster.apply(MetaCommand::SetConfig { key, value, by: "script".into() });
        }
    }
}
