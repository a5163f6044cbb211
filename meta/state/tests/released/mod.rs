//! Checks that metadata is read, written and applied exactly as in released versions
//! (`docs/internals/compatibility.md`).

mod after_loss;
mod history;
mod level_2;
mod level_3;
mod level_4;
mod level_5;
mod level_6;
mod objects;
mod orders;
mod samples;
mod standbys;

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use stela_golden::variants;
use stela_golden::{Variants, assert_golden_round_trip, since_level};
use stela_meta_state::apply::ACCESS;
use stela_meta_state::command::{AccessChange, Batch, Command, Proposal, RequestId};
use stela_meta_state::job::JobKind;
use stela_meta_state::object::{Key, Object};
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::{Alter, Candidate, Order, TableRef, Which};
use stela_meta_state::reply::Reply;
use stela_meta_state::standby::{CatalogChange, StandbyChange};
use stela_meta_state::state::{Doubt, Setting, State};
use stela_types::access::Role;
use stela_types::drill::Verdict;
use stela_types::ids::{NodeId, OpId, PartitionId, PartitionKey, TableId, TabletId};
use stela_types::schema::{Ack, ColumnType, Hidden, Read, Replace, Sync, TimeUnit, TtlKind};

const FILE: &str = "metadata.txt";

fn commands() -> Variants<Command> {
    variants!(Command {
        1: Bootstrap=Found TakeOver SetConfig CreateDatabase DropDatabase CreateTable DropTable ConfirmDropped Register Offline Online
           Elect Switch EndSwitch SetTable ChangeInSync Started Order StartOp RemoveReplica=TakeAway EndOp ConfirmRemoved ContinueJob=GoOn EndJob
           UpdateOp;
        2: SetLevel Maintain Purge EndRestore NoteBackup ChangeAccess;
        3: NoteSynced Distrust;
        4: SetLocality SetQuota Replication;
        5: ConfirmEligible ConfirmFenced SetTableDefaults CreateDegradedTable Explained NoteNameservers NoteQuorumLoss
           StartSplit SplitPartition;
        6: CompleteReplicas ByUser;
    })
}

fn orders() -> Variants<Order> {
    variants!(Order {
        1: AddReplica DelReplica Migrate ChangeLeader OfflineEndpoint RecoverEndpoint RecoverTable SetAlive SetPartition
           MakeSnapshot Alter SetSdkEndpoint CancelOp DeleteOps StartJob CancelJob;
        2: Forget Undrop Adopt;
        5: SplitTable;
    })
}

fn access_changes() -> Variants<AccessChange> {
    variants!(AccessChange { 2: Switch Create Change Remove; 3: ServersTls Bring; })
}

fn replication_changes() -> Variants<StandbyChange> {
    variants!(StandbyChange = ReplicationChange {
        4: SetLeaderMode AddStandby RemoveStandby Join Leave Observe SetNameservers BeginSwitchover CompleteSwitchover
           AbortSwitchover FailOver Mirror RecordWatermarks ResetPartition;
        5: AdvanceCatalog RecordClockSkew RecordDivergence BeginRepair EndRepair CancelRepair;
        6: Open;
    })
}

fn mirror_changes() -> Variants<CatalogChange> {
    variants!(CatalogChange = MirrorChange {
        4: Membership Users CreateDatabase DropDatabase CreateTable Redefine Unlink Reconciled;
        5: Record TableDefaults;
    })
}

/// Encodes a value as it is stored in log entries, snapshots and the on-disk state.
fn encode(value: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(value).unwrap()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, rmp_serde::decode::Error> {
    rmp_serde::from_slice(bytes)
}

/// Compares the samples of each level with the encodings recorded at that level.
fn compare<T: Serialize + DeserializeOwned + PartialEq + Debug>(
    variants: &Variants<T>,
    samples: impl Fn(u32) -> Vec<(&'static str, T)>,
) {
    assert_golden_round_trip(
        FILE,
        variants.kind,
        |level| variants.named_samples(level, samples(level)),
        encode,
        decode,
    );
}

#[test]
fn commands_and_replies_match_the_released_encoding() {
    compare(&commands(), samples::commands);
    compare(&orders(), orders::orders);
    compare(&access_changes(), |_| [level_2::access_changes(), level_3::access_changes()].concat());
    compare(&replication_changes(), |_| standbys::changes());
    compare(&mirror_changes(), standbys::mirror_changes);
    let replies = variants!(Reply { 1: Done Created Registered Controller Job Version Refused; });
    compare(&replies, |_| samples::replies());

    let proposal =
        |request, now| Proposal { request, now, command: Command::StartOp { op: OpId(1) } };
    let request = Some(RequestId { client: u64::MAX, seq: 7 });
    let commands = vec![proposal(None, 0), proposal(request, 1_700_000_000_000)];
    let two = Batch { commands };
    let batches = |_| vec![("empty".into(), Batch::default()), ("two".into(), two.clone())];
    assert_golden_round_trip(FILE, "Batch", batches, encode, decode);
}

#[test]
fn command_fields_match_the_released_encoding() {
    compare(&variants!(TableRef { 1: Name Id; }), |_| orders::tables());
    compare(&variants!(Candidate { 1: IfNobodyLeads Auto Endpoint; }), |_| orders::candidates());
    compare(&variants!(Which { 1: Id Ended; }), |_| orders::which());
    compare(&variants!(Alter { 1: Ttl AddColumn AddIndex DeleteIndex; 5: AddColumns; }), |_| {
        orders::changes()
    });
    let syncs = [Sync::Commit, Sync::Interval(60_000)];
    compare(&variants!(Sync { 1: Commit Interval; }), |_| syncs.map(|sync| ("", sync)).to_vec());
    let hidden = [Hidden::Dropped(1_700_000_000_000), Hidden::Restoring(1_700_000_000_001)];
    compare(&variants!(Hidden { 2: Dropped Restoring; }), |_| hidden.map(|it| ("", it)).to_vec());

    // Each variant without a field is its own sample.
    macro_rules! words {
        ($kind:ident { $($level:literal: $($word:ident)+;)+ }) => {
            let all = [$($($kind::$word,)+)+];
            let variants = variants!($kind { $($level: $($word)+;)+ });
            compare(&variants, |_| all.map(|word| ("", word)).to_vec());
        };
    }
    words!(OpKind {
        1: ChangeLeader OfflineReplica ReAddReplica RecoverTable MakeSnapshot AddReplica DelReplica Migrate ReLoadTable
           UpdatePartitionStatus AddIndex;
        2: Backup;
        5: SplitPartition;
    });
    words!(OpStatus { 1: Inited Doing Done Failed Canceled; });
    words!(JobKind { 1: RecoverData ScaleOut ScaleIn PreUpgrade PostUpgrade; 5: Split; });
    words!(Doubt { 1: Tail Lost Damage Disk; });
    words!(ColumnType { 1: Bool SmallInt Int BigInt Float Double Varchar Date Timestamp; });
    words!(TtlKind { 1: Absolute Latest AbsAndLat AbsOrLat; });
    words!(Ack { 1: All Leader; });
    words!(Read { 1: Permit Confirm; });
    words!(Replace { 3: Nothing Time; });
    words!(TimeUnit { 4: Seconds Milliseconds Microseconds Nanoseconds; });
    words!(Role { 2: Reader Writer Operator Admin; });
}

#[test]
fn objects_and_states_match_the_released_encoding() {
    let keys = variants!(Key {
        1: Meta Database Table Partition Tablet Tombstone Removal Op Job Config Session;
        5: Event;
    });
    let objects = variants!(Object {
        1: Meta Database Table Partition Tablet Tombstone Removal Op Job Config Session;
        5: Event;
    });
    let named = |level| {
        let samples = objects::objects(level).into_iter();
        keys.named_samples(level, samples.map(|(note, key, _)| (note, key)).collect())
    };
    // Keys are encoded without field names.
    assert_golden_round_trip(FILE, "Key", named, |key| rmp_serde::to_vec(key).unwrap(), decode);
    compare(&objects, |level| {
        objects::objects(level).into_iter().map(|(note, _, object)| (note, object)).collect()
    });
    let states = |level| {
        let mut full = State::default();
        for (_, key, object) in objects::objects(level) {
            full.put(key, object).unwrap();
        }
        vec![("empty".into(), State::default()), ("full".into(), full)]
    };
    assert_golden_round_trip(FILE, "State", states, encode, decode);
}

/// The access policy is stored in a setting as JSON.
#[test]
fn access_policy_matches_the_released_encoding() {
    let samples = |level| {
        let full = if level >= 3 { level_3::access() } else { level_2::access() };
        vec![("empty".into(), Default::default()), ("full".into(), full)]
    };
    let read = |bytes: &[u8]| {
        let value = String::from_utf8(bytes.to_vec()).map_err(|e| e.to_string())?;
        let setting = Setting { value, by: String::new(), at: 0 };
        let config = [(ACCESS.to_owned(), setting)].into();
        Ok::<_, String>(State { config, ..State::default() }.access())
    };
    assert_golden_round_trip(
        FILE,
        "Access",
        since_level(2, samples),
        |access| serde_json::to_vec(access).unwrap(),
        read,
    );
}

/// Compares values that are stored in settings as JSON, from the level `first` on.
fn compare_json<T: Serialize + DeserializeOwned + Clone + PartialEq + Debug>(
    first: u32,
    kind: &str,
    samples: &[(&str, T)],
) {
    let named = |_| samples.iter().map(|(name, it)| ((*name).to_owned(), it.clone())).collect();
    let write = |value: &T| serde_json::to_vec(value).unwrap();
    let read = |bytes: &[u8]| serde_json::from_slice(bytes);
    assert_golden_round_trip(FILE, kind, since_level(first, named), write, read);
}

#[test]
fn quotas_and_replication_settings_match_the_released_encoding() {
    compare_json(4, "Quota", &[("setting", level_4::QUOTA)]);
    let roles = [("standby", standbys::standby()), ("draining", standbys::draining_primary())];
    compare_json(4, "Replication", &roles);
    compare_json(4, "Watermarks", &[("setting", standbys::watermarks())]);
}

#[test]
fn drills_and_the_read_only_state_match_the_released_encoding() {
    let verdicts = variants!(Verdict { 6: Passed Failed CouldNotRun; });
    let records = [Verdict::Passed, Verdict::Failed, Verdict::CouldNotRun]
        .map(|verdict| ((verdicts.of)(&verdict), level_6::drill_record(verdict)));
    compare_json(6, "DrillRecord", &records);
    compare_json(6, "ReadOnly", &[("setting", level_6::read_only())]);
}

fn key() -> PartitionKey {
    PartitionKey { tid: TableId(70_000), pid: PartitionId(3) }
}

fn node() -> NodeId {
    NodeId(2)
}

fn tablet(id: u32) -> TabletId {
    TabletId(id)
}
