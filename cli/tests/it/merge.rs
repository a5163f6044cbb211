//! `stela table merge`.

use stela_common::fs;

use crate::settings::cluster::{Cluster, rows};

const KEYS: u64 = 2000;

#[test]
fn merging_frees_the_space_of_a_few_deleted_rows_on_every_replica() {
    let cluster = Cluster::start(2);
    cluster.command("create t 0 1 2");
    let file = cluster.root().join("rows.csv");
    let line = |n: u64| {
        let noise: String = (0..20).map(|_| format!("{:x}", rand::random::<u64>())).collect();
        format!("k{n},1700000000000,{noise}\n")
    };
    let lines: String = (0..KEYS).map(line).collect();
    fs::write(&file, format!("key,time,value\n{lines}")).unwrap();
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    let imported =
        crate::process::run(&["import", &nameservers, "--table=t", file.to_str().unwrap()]);
    assert_eq!(imported.status, 0, "{imported:?}");
    cluster.stela(&["table", "merge", "t"]);

    for n in 0..3 {
        cluster.command(&format!("delete t k{n}"));
    }
    let replicas = rows(&cluster.stela(&["table", "merge", "t"]));

    assert_eq!(replicas.len(), 2);
    for replica in replicas {
        assert_eq!(replica["runs_after"], 1, "{replica}");
        assert!(replica["size_after"].as_u64() < replica["size_before"].as_u64(), "{replica}");
    }
}

#[test]
fn an_unknown_table_or_partition_is_an_error() {
    let cluster = Cluster::start(1);
    cluster.command("create t 0 2 1");

    for (args, text) in [(&["none"][..], "none: "), (&["t", "--partition=2"], "less than 2")] {
        let outcome = cluster.try_stela(&[&["table", "merge"], args].concat());
        assert!(outcome.status == 1 && outcome.err.contains(text), "{args:?}: {outcome:?}");
    }
}
