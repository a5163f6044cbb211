//! Commands find their cluster through the environment or the configuration of the Debian package.

use stela_common::fs;

use crate::process::{Outcome, stela, wait_for_exit};
use crate::settings::cluster::Cluster;

fn run_with(args: &[&str], variables: &[(&str, &str)]) -> Outcome {
    wait_for_exit(stela(args).envs(variables.iter().copied()).spawn().unwrap(), "")
}

#[test]
fn commands_need_no_nameservers_flag() {
    let cluster = Cluster::start(1);
    cluster.http("POST", "/tables", r#"{"name":"readings"}"#);
    cluster.http("POST", "/tables/readings/rows", r#"{"key":"roof","value":"21.5"}"#);
    let (nameserver, conf) = (cluster.nameserver_endpoint(), cluster.root().join("cluster.conf"));
    fs::write(&conf, format!("NAMESERVERS={nameserver}\n")).unwrap();
    let conf = conf.to_str().unwrap();
    for variable in [("STELA_NAMESERVERS", &*nameserver), ("STELA_CLUSTER_CONF", conf)] {
        for (args, expected) in [
            (&["cluster", "members"][..], &*nameserver),
            (&["table", "show", "readings"], "min_insync"),
            (&["export", "--table=readings", "--to=-"], "21.5"),
            (&["ns-client", "--cmd=showtable"], "readings"),
            (&["sql-client", "--cmd=SHOW COMPONENTS"], &nameserver),
        ] {
            let outcome = run_with(args, &[variable]);
            assert!(outcome.status == 0 && outcome.out.contains(expected), "{args:?}: {outcome:?}");
        }
    }

    let untidy_list = format!(" {nameserver}, ");
    let variables = [("STELA_NAMESERVERS", &*untidy_list), ("STELA_TABLE", "readings")];
    let outcome = run_with(&["export", "--to=-"], &variables);
    assert!(
        outcome.out.contains("21.5") && outcome.err.contains("using STELA_TABLE"),
        "{outcome:?}"
    );
}

#[test]
fn an_unreadable_configuration_is_a_usage_error() {
    let outcome = run_with(&["doctor"], &[("STELA_CLUSTER_CONF", "/no/such/cluster.conf")]);
    assert_eq!(outcome.status, 2, "{outcome:?}");
    assert!(
        outcome.err.contains("give --nameservers") && outcome.err.contains("/no/such/"),
        "{outcome:?}"
    );
}

#[test]
fn a_benchmark_ignores_the_cluster_of_the_environment() {
    let production = [("STELA_NAMESERVERS", "127.0.0.1:1"), ("STELA_TOKEN_FILE", "/no/such/token")];

    // With no directory for its own cluster, the benchmark ends before it starts any server.
    let outcome =
        run_with(&["bench"], &[production[0], production[1], ("TMPDIR", "/dev/null/tmp")]);

    assert!(outcome.status == 1 && outcome.err.contains("/dev/null/tmp"), "{outcome:?}");
}
