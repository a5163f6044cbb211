//! `stela lost`, on the data that an old primary saves after a failover.

use serde_json::Value;
use stela_common::fs;
use stela_types::split::Partitioning;

use crate::process::{Outcome, pipe, run, spawn};
use crate::servers::{as_strs, nameserver};
use crate::settings::cluster::{Cluster, rows, wait_until};
use crate::settings::http::Request;

const TIME: u64 = 1_700_000_000_000;
const REMOVE_ADVICE: &str = "stela lost remove";

fn nameservers(cluster: &Cluster) -> String {
    format!("--nameservers={}", cluster.nameserver_endpoint())
}

fn stop(cluster: &mut Cluster) {
    cluster.tablets[0].kill();
    cluster.nameserver.kill();
}

fn restart(cluster: &mut Cluster) {
    let endpoint = cluster.nameserver_endpoint();
    let (ip, _) = endpoint.split_once(':').unwrap();
    cluster.nameserver = spawn(&as_strs(&nameserver(ip, cluster.root())));
    cluster.nameserver.wait_for_line("nameserver ready");
    cluster.tablets[0] = cluster.start_tablet(0, &[]);
}

fn replicate(east: &Cluster, west: &Cluster) {
    let standby = west.nameserver_endpoint();
    east.stela(&["replication", "add", "west", "--standby", &standby, "--primary-alias=east"]);
    wait_until("the standby is connected", || {
        east.try_stela(&["replication", "status"]).out.contains(r#""state":"connected""#)
    });
}

/// Imports lines of values, all with the same time.
fn put(cluster: &Cluster, table: &str, columns: &str, lines: &[impl AsRef<str>]) {
    let lines: String = lines.iter().map(|line| format!("{},{TIME}\n", line.as_ref())).collect();
    let args = ["import", &nameservers(cluster), "--table", table, "--time-unit=ms", "-"];
    let outcome = pipe(&args, &format!("{columns},time\n{lines}"));
    assert_eq!(outcome.status, 0, "{outcome:?}");
}

fn sorted_rows(csv: &str) -> Vec<String> {
    let mut lines: Vec<_> = csv.lines().skip(1).map(str::to_owned).collect();
    lines.sort();
    lines
}

fn content(cluster: &Cluster, table: &str) -> Vec<String> {
    sorted_rows(&run(&["export", &nameservers(cluster), "--table", table, "--to=-"]).out)
}

fn files(cluster: &Cluster, table: &str) -> Vec<Value> {
    let listed = rows(&cluster.stela(&["lost", "list"]));
    listed.into_iter().filter(|file| file["table"] == format!(".{table}")).collect()
}

fn lost(cluster: &Cluster, command: &str, file: &Value, flags: &[&str]) -> Outcome {
    let [endpoint, name] = ["endpoint", "name"].map(|column| file[column].as_str().unwrap());
    cluster.try_stela(&[&["lost", command, endpoint, name], flags].concat())
}

/// Inserts a file, and checks the exit status and a part of the output. Returns whether removing it was suggested.
#[track_caller]
fn insert(cluster: &Cluster, file: &Value, flags: &[&str], status: i32, text: &str) -> bool {
    let outcome = lost(cluster, "insert", file, &[flags, &["--yes"]].concat());
    let has_text = outcome.out.contains(text) || outcome.err.contains(text);
    assert!(outcome.status == status && has_text, "{outcome:?}");
    outcome.out.contains(REMOVE_ADVICE)
}

#[test]
fn the_writes_that_a_failover_lost_are_restored() {
    let mut east = Cluster::start(1);
    let mut west = Cluster::start(1);
    east.command("create updated 0 1 1 replace=time");
    east.command("create indexed 0 2 1 a:string:index b:string:index");
    east.command("create repeated 0 1 1");
    east.command("create altered 0 1 1 a:string:index");

    replicate(&east, &west);
    put(&east, "updated", "key,value", &["mine,old", "both,old"]);
    put(&east, "altered", "a", &["shared"]);
    east.command("delete repeated reloaded");
    put(&east, "repeated", "key,value", &["twice,v"]);
    wait_until("the standby has the rows", || {
        content(&west, "repeated").len() == 1
            && content(&west, "updated").len() == 2
            && content(&west, "altered").len() == 1
    });

    // The standby is down, so these writes reach only the old primary.
    stop(&mut west);
    put(&east, "updated", "key,value", &["mine,first", "mine,east", "both,east"]);
    put(&east, "repeated", "key,value", &["twice,v", "erased,v", "reloaded,v"]);
    let twice: Vec<_> = (0..40).map(|n| format!("a{},b{}", n % 20, n % 5)).collect();
    put(&east, "indexed", "a,b", &twice);
    east.command("delete indexed b0 b");
    east.command("addtablefield altered extra string");
    put(&east, "altered", "a,extra", &["wide,x"]);
    let indexed = content(&east, "indexed");
    let altered = content(&east, "altered");
    stop(&mut east);

    // The standby takes over without them and accepts conflicting writes.
    restart(&mut west);
    wait_until("the failover", || {
        west.try_stela(&["replication", "failover", "--yes"]).status == 0
    });
    wait_until("the new primary serves", || content(&west, "updated").len() == 2);
    put(&west, "updated", "key,value", &["both,west"]);
    put(&west, "indexed", "a,b", &["a1,b1"]);
    west.command("delete altered shared a");
    west.command("delete repeated erased");

    restart(&mut east);
    wait_until("the repair of the altered table starts", || {
        east.try_stela(&["replication", "repair", "--table=altered", "--from=west", "--yes"]).status
            == 0
    });
    wait_until("all partitions are saved", || rows(&east.stela(&["lost", "list"])).len() == 5);
    wait_until("the altered table is replaced", || content(&east, "altered").is_empty());

    check_updates(&east, &west);
    check_deleted_and_identical_rows(&east, &west);
    check_rows_across_partitions(&east, &west, &indexed);
    check_abandoned_table(&east, &west, &altered);
}

fn check_updates(east: &Cluster, west: &Cluster) {
    let file = &files(east, "updated")[0];
    assert!(!insert(east, file, &[], 1, "1 rows conflict"));
    assert!(!insert(east, file, &[], 1, "0 rows written, 1 were there already"));
    assert_eq!([west.scan("updated", "mine"), west.scan("updated", "both")], [["east"], ["west"]]);

    insert(east, file, &["--overwrite"], 0, "1 rows written");
    assert_eq!(west.scan("updated", "both"), ["east"]);
}

fn check_deleted_and_identical_rows(east: &Cluster, west: &Cluster) {
    let file = &files(east, "repeated")[0];
    let copies = || {
        ["twice", "erased", "reloaded"]
            .map(|key| content(west, "repeated").iter().filter(|row| row.starts_with(key)).count())
    };
    assert!(!insert(east, file, &[], 1, "1 rows conflict with deletes"));
    assert!(!insert(east, file, &[], 1, "1 rows equal rows that the table had"));
    assert_eq!(copies(), [1, 0, 1]);

    for text in ["2 rows written", "3 were there already"] {
        assert!(insert(east, file, &["--duplicates", "--all-missing"], 0, text));
    }
    assert!(insert(east, file, &[], 0, "3 were there already"));
    assert_eq!(copies(), [2, 1, 1]);
}

fn check_rows_across_partitions(east: &Cluster, west: &Cluster, expected: &[String]) {
    let mut exported = Vec::new();
    for file in &files(east, "indexed") {
        exported.extend(sorted_rows(&lost(east, "export", file, &["--to=-"]).out));
        assert_eq!(rows(&lost(east, "show", file, &["--deletes"])).len(), file["deletes"]);
        insert(east, file, &[], 0, "rows written");
        insert(east, file, &[], 0, "\"0 rows written");
    }

    exported.sort();
    assert_eq!(expected.len(), 32);
    assert_eq!(exported, expected);
    assert_eq!(content(west, "indexed"), expected);
    for key in 1..5 {
        assert_eq!(rows(&west.command(&format!("scan indexed b{key} b 0 0"))).len(), 8);
    }
}

fn check_abandoned_table(east: &Cluster, west: &Cluster, expected: &[String]) {
    let file = &files(east, "altered")[0];
    insert(east, file, &[], 1, "was dropped");
    assert!(!insert(east, file, &["--table=altered"], 1, "1 rows are missing"));
    assert!(content(west, "altered").is_empty());
    assert!(!insert(east, file, &["--table=altered", "--all-missing"], 1, "1 rows do not fit"));

    for text in ["2 rows written", "2 were there already"] {
        assert!(insert(east, file, &["--table=recovered", "--create"], 0, text));
    }
    assert_eq!(content(west, "recovered"), expected);
}

#[test]
fn a_file_from_before_a_split_is_compared_with_the_logs_of_all_generations() {
    const KEYS: usize = 12;
    let lines = |prefix: &str, value: &str| -> Vec<String> {
        (0..KEYS).map(|n| format!("{prefix}{n},{value}")).collect()
    };

    let mut east = Cluster::start(1);
    let mut west = Cluster::start(1);
    east.command("create t 0 1 1 replace=time");
    replicate(&east, &west);
    put(&east, "t", "key,value", &lines("mine", "old"));
    wait_until("the standby has the rows", || content(&west, "t").len() == KEYS);

    stop(&mut west);
    let lost_rows = ["mine", "early", "late", "erased"].map(|prefix| lines(prefix, "east"));
    put(&east, "t", "key,value", &lost_rows.concat());
    stop(&mut east);
    restart(&mut west);
    wait_until("the failover", || {
        west.try_stela(&["replication", "failover", "--yes"]).status == 0
    });
    wait_until("the new primary serves", || content(&west, "t").len() == KEYS);
    restart(&mut east);
    wait_until("the lost writes are saved", || !files(&east, "t").is_empty());
    let file = &files(&east, "t")[0];

    // Only the parent's log has the first conflicts and the deletes, and the later conflicts are in all logs.
    put(&west, "t", "key,value", &lines("early", "west"));
    for n in 0..KEYS {
        west.command(&format!("delete t erased{n}"));
    }
    west.stela(&["table", "split", "t", "--partitions=4", "--wait"]);
    put(&west, "t", "key,value", &lines("late", "west"));

    insert(&east, file, &[], 1, &format!("{KEYS} rows conflict with deletes"));
    let table = content(&west, "t");
    assert_eq!(table.len(), 3 * KEYS);
    assert!(table.iter().all(|row| row.contains("east") == row.starts_with("mine")), "{table:?}");
}

#[test]
fn a_row_is_not_written_if_the_log_of_its_other_index_was_trimmed() {
    let partitioning = Partitioning::new(2, 2);
    let keys_in = |pid: u32| {
        let keys = (0..).map(|n| format!("k{n}"));
        keys.filter(move |key| partitioning.partition_of(key.as_bytes()).0 == pid)
    };
    let own = keys_in(0).next().unwrap();
    let [erased, filler] = [0, 1].map(|n| keys_in(1).nth(n).unwrap());

    let mut east = Cluster::start(1);
    let mut west = Cluster::start(1);
    east.command("create t 0 2 1 a:string:index b:string:index note:string");
    replicate(&east, &west);
    east.command(&format!("delete t {filler} b"));
    put(&east, "t", "a,b,note", &[format!("{own},{filler},shared")]);
    wait_until("the standby has the row", || content(&west, "t").len() == 1);

    stop(&mut west);
    put(&east, "t", "a,b,note", &[format!("{own},{erased},lost"), format!("{own},{filler},lost")]);
    stop(&mut east);
    restart(&mut west);
    wait_until("the failover", || {
        west.try_stela(&["replication", "failover", "--yes"]).status == 0
    });
    wait_until("the new primary serves", || content(&west, "t").len() == 1);
    restart(&mut east);
    wait_until("the lost writes are saved", || files(&east, "t").len() == 2);

    // The deletion finds no row, so only the other partition logs it, until its log is trimmed.
    west.command(&format!("delete t {erased} b"));
    let file = files(&east, "t").into_iter().find(|file| file["pid"] == 0).unwrap();
    insert(&east, &file, &[], 1, "1 rows written");

    west.tablets[0].kill();
    west.tablets[0] = west.start_tablet(0, &["--log-keep-mb=1", "--standby-log-keep-mb=1"]);
    let large_row = format!("{filler},{filler},{}", "x".repeat(1 << 20));
    wait_until("the deletion is trimmed", || {
        put(&west, "t", "a,b,note", &[&large_row]);
        let outcome = lost(&east, "insert", &file, &["--yes"]);
        assert!(outcome.out.contains("0 rows written"), "{outcome:?}");
        outcome.out.contains("whether they were deleted since")
    });
}

#[test]
fn rows_are_counted_once_and_judged_across_changes_of_their_table() {
    let mut east = Cluster::start(1);
    let mut west = Cluster::start(1);
    east.command("create t 0 4 1 a:string:index b:string:index c:string:index");
    replicate(&east, &west);
    put(&east, "t", "a,b,c", &["shared,shared,shared"]);
    wait_until("the standby has the row", || content(&west, "t").len() == 1);

    stop(&mut west);
    let lines: Vec<_> = (0..12).map(|n| format!("a{n},b{n},c{n}")).collect();
    put(&east, "t", "a,b,c", &lines);
    stop(&mut east);
    restart(&mut west);
    wait_until("the failover", || {
        west.try_stela(&["replication", "failover", "--yes"]).status == 0
    });
    wait_until("the new primary serves", || content(&west, "t").len() == 1);
    restart(&mut east);
    wait_until("the lost writes are saved", || files(&east, "t").len() == 4);

    west.command("addtablefield t extra string");
    put(&west, "t", "a,b,c,extra", &["a0,b0,c0,", "a1,b1,c1,"]);
    west.command("delete t b2 b");
    west.command("deleteindex t b");

    let outcome = east.try_stela(&["lost", "insert", "t", "--yes"]);
    assert!(outcome.out.contains("9 rows written, 2 were there already"), "{outcome:?}");
    assert!(outcome.out.contains("1 rows conflict with deletes"), "{outcome:?}");
    assert_eq!(content(&west, "t").len(), 12);
}

#[test]
fn lost_fields_are_merged_into_their_point() {
    let write = |cluster: &Cluster, fields: &str| {
        let line = format!("m {fields} {TIME}");
        Request::send(&cluster.nameserver_endpoint(), "POST", "/write?db=db&precision=ms", &line)
            .expect_ok();
    };
    let points = |cluster: &Cluster| {
        sorted_rows(&run(&["export", &nameservers(cluster), "--db=db", "--table=m", "--to=-"]).out)
    };

    let mut east = Cluster::start(1);
    let mut west = Cluster::start(1);
    east.command("createdb db");
    write(&east, "a=1i");
    for column in ["b", "c"] {
        east.command_in_db(&format!("addtablefield m {column} int64"));
    }
    replicate(&east, &west);
    wait_until("the standby has the point", || points(&west).len() == 1);

    stop(&mut west);
    write(&east, "b=2i");
    stop(&mut east);
    restart(&mut west);
    wait_until("the failover", || {
        west.try_stela(&["replication", "failover", "--yes"]).status == 0
    });
    wait_until("the new primary serves", || points(&west).len() == 1);
    write(&west, "c=3i");

    restart(&mut east);
    let saved = || rows(&east.stela(&["lost", "list"]));
    wait_until("the lost write is saved", || !saved().is_empty());
    insert(&east, &saved()[0], &[], 0, "1 rows written");

    let merged = points(&west);
    assert!(matches!(&merged[..], [point] if point.ends_with(",1,2,3")), "{merged:?}");
}

#[test]
fn lost_writes_to_a_child_are_restored_unless_they_were_deleted() {
    let split = |cluster: &Cluster| {
        wait_until("the split", || {
            cluster.try_stela(&["table", "split", "t", "--partitions=2", "--wait"]).status == 0
        });
    };
    let mut east = Cluster::start(1);
    let mut west = Cluster::start(1);
    east.command("create t 0 1 1");
    replicate(&east, &west);
    put(&east, "t", "key,value", &["shared,v"]);
    wait_until("the standby has the row", || content(&west, "t").len() == 1);

    // The histories diverge before the split point, so the child's seed is saved too.
    stop(&mut west);
    put(&east, "t", "key,value", &["early,v"]);
    split(&east);
    let partitioning = Partitioning::new(1, 2);
    let mut keys = (0..100)
        .map(|number| format!("k{number}"))
        .filter(|key| partitioning.partition_of(key.as_bytes()).0 == 1);
    let kept = keys.next().unwrap();
    let deleted = keys.next().unwrap();
    put(&east, "t", "key,value", &[format!("{kept},v"), format!("{deleted},v")]);

    stop(&mut east);
    restart(&mut west);
    wait_until("the failover", || {
        west.try_stela(&["replication", "failover", "--yes"]).status == 0
    });
    split(&west);
    west.command(&format!("delete t {deleted}"));
    restart(&mut east);

    let child_tail = || {
        files(&east, "t").into_iter().find(|file| {
            let name = file["name"].as_str().unwrap();
            name.starts_with("1_1_") && name.contains('-')
        })
    };
    wait_until("the child's log is saved", || child_tail().is_some());
    insert(&east, &child_tail().unwrap(), &[], 1, "1 rows conflict with deletes");
    let restored = content(&west, "t");
    assert!(restored.len() == 2 && restored[0].starts_with(&kept), "{restored:?}");
}

/// Returns an old primary that has saved puts, a split of `t` into four, and later deletes and updates, and the new
/// primary that lacks them. With `flushes`, the children have saved only snapshots of the later changes.
fn failover_that_loses_a_split(flushes: bool) -> (Cluster, Cluster) {
    let split = |cluster: &Cluster| {
        wait_until("the split", || {
            cluster.try_stela(&["table", "split", "t", "--partitions=4", "--wait"]).status == 0
        });
    };
    let lines = |prefix: &str, value: &str| -> Vec<String> {
        (0..12).map(|n| format!("{prefix}{n},{value}")).collect()
    };
    let mut east = Cluster::start(1);
    let mut west = Cluster::start(1);
    east.command("create t 0 1 1 replace=time");
    replicate(&east, &west);
    put(&east, "t", "key,value", &lines("updated", "shared"));
    wait_until("the standby has the rows", || content(&west, "t").len() == 12);

    stop(&mut west);
    let lost_rows = ["kept", "updated", "erased"].map(|prefix| lines(prefix, "old"));
    put(&east, "t", "key,value", &lost_rows.concat());
    split(&east);
    put(&east, "t", "key,value", &lines("updated", "new"));
    for n in 0..12 {
        east.command(&format!("delete t erased{n}"));
    }
    if flushes {
        east.stela(&["table", "merge", "t"]);
    }

    stop(&mut east);
    restart(&mut west);
    wait_until("the failover", || {
        west.try_stela(&["replication", "failover", "--yes"]).status == 0
    });
    split(&west);
    restart(&mut east);
    wait_until("the old primary follows", || {
        let followed = content(&east, "t");
        followed.len() == 12 && followed == content(&west, "t")
    });
    (east, west)
}

fn assert_is_final_state(rows: &[String]) {
    let count = |prefix: &str, value: &str| {
        rows.iter().filter(|row| row.starts_with(prefix) && row.contains(value)).count()
    };
    assert_eq!(
        (rows.len(), count("kept", "old"), count("updated", "new")),
        (24, 12, 12),
        "{rows:?}"
    );
}

#[test]
fn a_table_that_has_split_is_exported_inserted_and_removed_without_options() {
    for flushes in [false, true] {
        let (east, west) = failover_that_loses_a_split(flushes);
        assert_is_final_state(&sorted_rows(&east.stela(&["lost", "export", "t", "--to=-"]).out));

        for text in ["24 rows written", "\"0 rows written"] {
            let inserted = east.stela(&["lost", "insert", "t", "--yes"]);
            assert!(inserted.out.contains(text), "{inserted:?}");
        }
        assert_is_final_state(&content(&west, "t"));

        east.stela(&["lost", "remove", "t", "--yes"]);
        assert!(files(&east, "t").is_empty());
        let outcome = east.try_stela(&["lost", "insert", "t", "--yes"]);
        assert!(outcome.status == 1 && outcome.err.contains("no tablet has a file"), "{outcome:?}");
    }
}

#[test]
fn rows_whose_later_file_was_removed_are_not_written() {
    let (east, west) = failover_that_loses_a_split(false);
    let (parent, children): (Vec<_>, Vec<_>) =
        files(&east, "t").into_iter().partition(|file| file["pid"] == 0);
    for file in &children {
        assert_eq!(lost(&east, "remove", file, &["--yes"]).status, 0);
    }

    assert_eq!(lost(&east, "export", &parent[0], &["--to=-"]).status, 1);
    insert(&east, &parent[0], &[], 1, "whose file is missing");
    let table = content(&west, "t");
    let is_outdated = |row: &String| {
        row.starts_with("erased") || (row.starts_with("updated") && row.contains("old"))
    };
    assert!(!table.iter().any(is_outdated), "{table:?}");
}

#[test]
fn the_files_of_a_second_failover_decide_about_the_rows_of_the_first() {
    let mut east = Cluster::start(1);
    let mut west = Cluster::start(1);
    east.command("create t 0 1 1");
    east.command("create indexed 0 4 1 a:string:index b:string:index");
    replicate(&east, &west);
    put(&east, "t", "key,value", &["shared,v"]);
    let spread = |prefix: &str| -> Vec<String> {
        (0..12).map(|n| format!("{prefix}a{n},{prefix}b{n}")).collect()
    };
    put(&east, "indexed", "a,b", &spread("shared"));
    wait_until("the standby has the rows", || {
        content(&west, "t").len() == 1 && content(&west, "indexed").len() == 12
    });

    for round in 1..=2 {
        stop(&mut west);
        put(&east, "t", "key,value", &["twice,v"]);
        if round == 1 {
            put(&east, "t", "key,value", &["erased,v"]);
            put(&east, "indexed", "a,b", &spread(""));
        } else {
            east.command("delete t erased");
            (0..12).for_each(|n| drop(east.command(&format!("delete indexed b{n} b"))));
        }
        stop(&mut east);

        restart(&mut west);
        wait_until("the failover", || {
            west.try_stela(&["replication", "failover", "--yes"]).status == 0
        });
        restart(&mut east);
        wait_until("the lost writes are saved", || {
            files(&east, "t").len() == round && files(&east, "indexed").len() == 4 * round
        });
        wait_until("the switchover", || {
            west.try_stela(&["replication", "switchover", "east"]).status == 0
        });
    }

    east.stela(&["lost", "insert", "t", "--yes"]);
    let table = content(&east, "t");
    let keys: Vec<&str> = table.iter().filter_map(|row| row.split(',').next()).collect();
    assert_eq!(keys, ["shared", "twice", "twice"]);

    // Only the partitions of the second index have logged these deletes.
    east.stela(&["lost", "insert", "indexed", "--yes"]);
    assert_eq!(content(&east, "indexed").len(), 12);
}

#[test]
fn the_log_that_a_repair_saved_does_not_restore_deleted_rows() {
    let east = Cluster::start(1);
    let west = Cluster::start(1);
    east.command("create t 0 1 1");
    replicate(&east, &west);
    put(&east, "t", "key,value", &["kept,v"]);
    wait_until("the standby has the table", || content(&west, "t").len() == 1);
    put(&east, "t", "key,value", &["erased,v"]);
    wait_until("the standby has the rows", || content(&west, "t").len() == 2);

    wait_until("the repair", || {
        west.try_stela(&["replication", "repair", "--table=t", "--from=east", "--yes"]).status == 0
    });
    east.command("delete t erased");

    wait_until("the log is saved", || !files(&west, "t").is_empty());
    let saved = files(&west, "t");
    assert!(!insert(&west, saved.last().unwrap(), &[], 1, "the file has a whole partition"));
    assert_eq!(content(&east, "t").len(), 1);
    assert!(west.finding("lost-found").unwrap().to_string().contains("if a repair overwrote"));
}

#[test]
fn a_failed_list_names_the_unreachable_tablets() {
    let mut cluster = Cluster::start(1);
    cluster.tablets[0].kill();

    let outcome = cluster.try_stela(&["lost", "list"]);
    assert!(outcome.status == 1 && outcome.out.contains("could not be queried"), "{outcome:?}");
}

#[test]
fn a_snapshot_without_an_origin_is_exported_and_inserted() {
    let cluster = Cluster::start(1);
    for (table, ttl) in [("t", "0"), ("imported", "0"), ("short", "latest:1")] {
        cluster.command(&format!("create {table} {ttl} 1 1 a:string:index b:string:index"));
    }
    put(&cluster, "t", "a,b", &["k,x", "k,x", "k,y", "l,y"]);
    cluster.stela(&["table", "merge", "t"]);
    let expected = content(&cluster, "t");

    // Version 0.4 saves the files of a snapshot under these names.
    let saved = cluster.root().join("tablet0/lost+found");
    for partition in fs::read_dir(cluster.root().join("tablet0/snapshots")).unwrap() {
        for path in fs::read_dir(&partition).unwrap() {
            let name = [&partition, &path].map(|path| path.file_name().unwrap().to_str().unwrap());
            fs::write(saved.join(name.join("_")), fs::read(&path).unwrap()).unwrap();
        }
    }
    let [file] = &files(&cluster, "t")[..] else { panic!("the runs must not be listed") };
    assert_eq!(file["rows"], 4);
    assert_eq!(rows(&lost(&cluster, "show", file, &[])).len(), 8);
    assert!(cluster.finding("lost-found").is_some());

    let parquet = format!("{}/lost.parquet", cluster.root().display());
    assert_eq!(lost(&cluster, "export", file, &["--to", &parquet]).status, 0);
    run(&["import", &nameservers(&cluster), "--table=imported", &parquet]);
    assert_eq!(content(&cluster, "imported"), expected);

    cluster.command("delete t k a");
    assert!(!insert(&cluster, file, &[], 1, "3 rows are missing"));
    assert!(insert(&cluster, file, &["--all-missing"], 0, "3 rows written, 1 were there already"));
    assert_eq!(content(&cluster, "t"), expected);
    assert!(!insert(&cluster, file, &["--table=short"], 0, "its ttl does not keep them"));

    assert_eq!(lost(&cluster, "remove", file, &["--yes"]).status, 0);
    assert!(fs::read_dir(&saved).unwrap().is_empty());
}
