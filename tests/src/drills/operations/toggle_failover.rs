//! Three clients each set `auto_failover` to a random value every 2 s and read it in between, while the tablet that
//! leads the most partitions is killed and restarted.
//!
//! Pass: no data is lost, the setting is linearizable across all clients, and, in Raft log order, no leader was elected
//! automatically while the setting was false.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use rand::RngExt as _;
use stela_client::Client;
use tokio_util::sync::CancellationToken;

use crate::cluster::Role;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::history::{Answer, History, Op};

const SETTING: &str = "auto_failover";
/// How long the killed tablet stays down, and how long it runs before the next kill.
const KILL_PHASE_DURATION: Duration = Duration::from_secs(2);

/// The first process id that the toggling clients use in the history.
const FIRST_PROCESS_ID: u64 = 2000;

/// The values written to the setting, keyed by Raft log index. One entry may contain several commands.
#[derive(Default)]
struct SettingHistory(BTreeMap<u64, Vec<bool>>);

impl SettingHistory {
    fn set(&mut self, index: u64, on: bool) {
        self.0.entry(index).or_default().push(on);
    }

    fn count(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }

    /// Returns whether the setting was certainly off for a decision at log index `index`. The order of commands within
    /// one entry is unknown.
    fn was_off_at(&self, index: u64) -> bool {
        let on = |values: &Vec<bool>| values.contains(&true);
        let before = self.0.range(..index).next_back().map(|(_, values)| values);
        match self.0.get(&index) {
            Some(same_entry) if on(same_entry) => false,
            _ => before.is_some_and(|before| !on(before)),
        }
    }
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::default()).await?;
    let values = Arc::<Mutex<SettingHistory>>::default();
    let stop = CancellationToken::new();
    let mut clients = tokio::task::JoinSet::new();
    for process in FIRST_PROCESS_ID..FIRST_PROCESS_ID + 3 {
        let client = stage.cluster.client().await?;
        clients.spawn(toggle(client, stage.history.clone(), process, values.clone(), stop.clone()));
    }

    // The drill proves nothing until the setting has been written several times and a leader has been elected.
    let mut kills = 0;
    let has_evidence =
        |stage: &Stage| values.lock().count() > 5 && !election_indexes(stage).is_empty();
    while kills < 2 || !has_evidence(&stage) || plan.should_continue(kills, stage.elapsed(), 45) {
        kills += 1;
        let (server, led) = stage.busiest_tablet().await?;
        stage.cluster.kill(server)?;
        tokio::time::sleep(KILL_PHASE_DURATION).await;
        stage.cluster.launch(server)?;
        stage.cluster.await_ready(server).await?;
        println!("kill {kills} of a leader of {} partitions", led.len());
        tokio::time::sleep(KILL_PHASE_DURATION).await;
    }

    stop.cancel();
    while clients.join_next().await.is_some() {}
    stage.client.admin().conf_set(SETTING, "true").await?;

    let values = std::mem::take(&mut *values.lock());
    let elected = election_indexes(&stage);
    let violations: Vec<u64> =
        elected.iter().copied().filter(|index| values.was_off_at(*index)).collect();
    println!(
        "the switch was set {} times; {} elections, {} of them while it was off {violations:?}",
        values.count(),
        elected.len(),
        violations.len()
    );
    let promises = [Promise::new("no election while it is off", violations.is_empty())];
    stage.conclude(&promises).await
}

async fn toggle(
    client: Client,
    history: History,
    process: u64,
    values: Arc<Mutex<SettingHistory>>,
    stop: CancellationToken,
) {
    let key = || SETTING.to_owned();
    while !stop.is_cancelled() {
        let on = rand::rng().random_bool(0.5);
        let call = history.invoke(process, Op::Write { key: key(), value: on.to_string() });
        match client.admin().conf_set(SETTING, &on.to_string()).await {
            Ok(reply) => {
                history.ok(call, Answer::default());
                values.lock().set(reply.index, on);
            }
            // The outcome is unknown.
            Err(e) => history.info(call, e.to_string()),
        }

        for _ in 0..4 {
            let call = history.invoke(process, Op::Read { key: key() });
            match client.admin().conf_get(SETTING).await {
                Ok(reply) => {
                    let got = reply.rows.first().map(|row| row.value.clone());
                    history.ok(call, Answer { got, ..Answer::default() });
                }
                Err(e) => history.fail(call, e.to_string()),
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}

/// Returns the Raft log indexes at which partition leaders were elected, according to the nameservers' log output.
fn election_indexes(stage: &Stage) -> Vec<u64> {
    let nameservers = stage.cluster.servers_with_role(Role::Nameserver).into_iter();
    let logs: Vec<String> =
        nameservers.map(|server| stage.cluster.servers[server].printed()).collect();

    let index = |line: &str| {
        let number = line.split("elected index=").nth(1)?;
        number.split_ascii_whitespace().next()?.parse().ok()
    };
    logs.iter().flat_map(|text| text.lines().filter_map(index)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One entry can contain two commands, and the check must consider both, whichever was acknowledged first.
    #[test]
    fn setting_is_unknown_if_one_entry_sets_both_values() {
        let mut values = SettingHistory::default();
        assert!(!values.was_off_at(5), "it is on at first");
        for (index, on) in [(10, false), (20, true), (20, false), (30, false), (40, true)] {
            values.set(index, on);
        }
        let off: Vec<u64> = [9, 10, 11, 20, 21, 30, 31, 40, 41]
            .into_iter()
            .filter(|i| values.was_off_at(*i))
            .collect();
        assert_eq!(off, [11, 31]);
    }
}
