//! Tests of `ns_client` and `client` against a cluster of one nameserver and one tablet.

use stela_test_support::process::Terminal;

use crate::process::{pipe, run, spawn, stela};
use crate::settings::cluster::Cluster;

/// Splits a line of a printed table into its cells.
fn cells(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[test]
fn piped_session_and_single_commands() {
    let cluster = Cluster::start(1);
    let leader = format!("ns leader: {}", cluster.nameserver_endpoint());

    let script = "createdb db\nuse db\n\n/a/path\ncreate t 0 2 1\nput t k 1 v1\nput t k 2 v2\nget t k 0\ncount t k\nshowtable\ndrop t\nno\nnonsense\nquit\nshowdb\n";
    let piped = pipe(&["--role=ns_client", &cluster.cluster_flag()], script);
    assert_eq!(piped.status, 0, "{piped:?}");
    let lines: Vec<&str> = piped.out.lines().collect();
    assert!(lines[0].starts_with("Welcome to openmldb with version "));
    assert_eq!(
        lines[1..9],
        [
            leader.as_str(),
            "Create database db ok",
            "Use database: db",
            "Create table ok",
            "Put ok",
            "Put ok",
            "value :v2",
            "count: 2"
        ]
    );

    // Although the input is a pipe, the output is that of an interactive session: the classic layout and confirmation
    // prompts.
    assert_eq!(cells(lines[9])[5..8], ["ttl", "is_alive", "compress_type"]);
    assert_eq!(cells(lines[11])[4], "leader");
    assert_eq!(
        lines[13..],
        ["Drop table t? yes/no", "'drop t' cmd is canceled!", "unsupported cmd", "bye"],
        "{lines:?}"
    );
    assert!(!piped.out.contains("> "), "there is no prompt");

    let outcome = cluster.run_command("showtable t", &["--database=db"]);
    let lines: Vec<&str> = outcome.out.lines().collect();
    assert_eq!((outcome.status, lines[0]), (0, leader.as_str()));
    assert_eq!(cells(lines[1])[5..7], ["is_alive", "offset"]);

    let outcome = cluster.run_command("showtablet", &["--layout=classic"]);
    assert!(outcome.out.contains("kTabletHealthy"), "{outcome:?}");

    let outcome = cluster.run_command("showns", &["--output=json"]);
    let nameserver = format!(
        "[{{\"endpoint\":\"{}\",\"real_endpoint\":null,\"role\":\"leader\",\"version\":\"{}",
        cluster.nameserver_endpoint(),
        stela::VERSION
    );
    assert!(outcome.out.starts_with(&nameserver), "{outcome:?}");

    let outcome = cluster.run_command("showtablet", &["--output=json"]);
    let version = format!("\"version\":\"{}", stela::VERSION);
    assert!(outcome.out.contains(&version), "{outcome:?}");

    // A failure prints a message. It changes the exit status only with `--strict-exit`.
    let failed = cluster.run_command("drop nothing", &["--database=db"]);
    assert_eq!(
        (failed.status, failed.out.lines().nth(1)),
        (0, Some("failed to drop. error msg: table does not exist!")),
        "{failed:?}"
    );
    assert_eq!(cluster.run_command("drop nothing", &["--strict-exit"]).status, 1);

    // A database that does not exist is silently ignored.
    assert_eq!(cluster.run_command("showtable", &["--database=nowhere"]).out.lines().count(), 3);

    let other = run(&[
        "--role=ns_client",
        &cluster.cluster_flag(),
        "--zk_root_path=/other",
        "--cmd=showdb",
    ]);
    assert_eq!((other.status, other.out.as_str()), (0, "get children failed\n"), "{other:?}");
    assert!(other.err.contains("belongs to cluster 'openmldb', not 'other'"), "{other:?}");

    let endpoint = format!("--endpoint={}", cluster.tablet_endpoint(0));
    let status = run(&["--role=client", &endpoint, "--interactive=false", "--cmd=gettablestatus"]);
    let lines: Vec<&str> = status.out.lines().collect();
    assert_eq!(
        (cells(lines[2])[3], cells(lines[2])[4]),
        ("kTableLeader", "kTableNormal"),
        "{status:?}"
    );

    let tid = cells(lines[2])[0];
    let none = run(&[
        "--role=client",
        &endpoint,
        "--interactive=false",
        &format!("--cmd=getfollower {tid} 0"),
    ]);
    assert_eq!(none.out, "get failed, error msg: has no follower\n", "{none:?}");

    let preview = cluster.run_command("preview t 1", &["--database=db"]);
    let lines: Vec<&str> = preview.out.lines().collect();
    assert_eq!((cells(lines[1]), cells(lines[3])[3]), (vec!["#", "key", "ts", "data"], "v2"));

    let pid = stela_types::route::partition_of(b"k", 2).to_string();
    for (command, want) in [
        ("loadtable t TID PID 0 8 false", "LoadTable ok"),
        (
            "loadtable t TID 2 0 8",
            "Fail to LoadTable: ReturnCode[138]fail to get table db root path",
        ),
        ("pausesnapshot TID PID", "PauseSnapshot ok"),
        ("makesnapshot TID PID", "Fail to MakeSnapshot"),
        ("recoversnapshot TID PID", "RecoverSnapshot ok"),
        ("makesnapshot TID PID", "MakeSnapshot ok"),
        ("setexpire TID PID true", "setexpire ok"),
        ("showschema TID PID", "No schema for table"),
        ("count TID PID k", "count: 2"),
        ("delete TID PID k", "Delete ok"),
        ("count TID PID k key", "count: 0"),
        ("drop TID PID", "Fail to drop table"),
        ("drop TID 2", "Drop table ok"),
    ] {
        let command = format!("--cmd={}", command.replace("TID", tid).replace("PID", &pid));
        let outcome = run(&["--role=client", &endpoint, "--interactive=false", &command]);
        assert_eq!(outcome.out, format!("{want}\n"), "{outcome:?}");
    }
}

#[test]
fn each_piped_line_is_answered_immediately() {
    let cluster = Cluster::start(1);
    let mut client = spawn(&["--role=ns_client", &cluster.cluster_flag(), "--interactive=false"]);
    assert!(client.line().starts_with("Welcome "));
    assert!(client.line().starts_with("ns leader: "));

    // Each line is sent only after the response to the previous one has arrived.
    client.send("createdb db");
    assert_eq!(client.line(), "Create database db ok");
    client.send("use db");
    assert_eq!(client.line(), "Use database: db");
    client.send("create t 0 1 1");
    assert_eq!(client.line(), "Create table ok");

    client.send("showtable");
    assert!(!client.line().contains("compress_type"), "scripts get the current layout");
    assert!(client.line().starts_with("------"));
    assert_eq!(cells(&client.line())[0], "t");

    client.send("drop t");
    assert_eq!(client.line(), "drop ok", "no confirmation is requested");
}

#[test]
fn interactive_session_in_a_terminal() {
    let cluster = Cluster::start(1);
    let args = ["--role=ns_client", &cluster.cluster_flag()];
    let prompt = format!("{} > ", cluster.nameserver_endpoint());
    for (term, typed, enter) in [("dumb", "showns", "\n"), ("xterm", "shown\t", "\r")] {
        let mut terminal = Terminal::start_with(stela(&args), term, None).unwrap();
        terminal.read_until(&prompt);

        if enter == "\r" {
            terminal.send("get ");
            terminal.read_until("table_name key ts");
            // Ctrl-C discards the line but keeps the session.
            terminal.send("\x03");
            terminal.read_until(&prompt);
        }

        terminal.send(&format!("{typed}{enter}"));
        // The line editor redraws the prompt while keys are typed, so wait for the command's output first.
        terminal.read_until("real_endpoint  role");
        terminal.read_until(&prompt);

        terminal.send(&format!("createdb {term}{enter}"));
        terminal.read_until(&format!("Create database {term} ok"));
        terminal.send(&format!("use {term}{enter}"));
        terminal.read_until(&format!("{} {term}> ", cluster.nameserver_endpoint()));

        terminal.send(&format!("create t 0 1 1{enter}drop t{enter}"));
        terminal.read_until("Drop table t? yes/no");
        terminal.send(&format!("YES{enter}"));
        terminal.read_until("drop ok");
        terminal.read_until(&format!("{} {term}> ", cluster.nameserver_endpoint()));

        // Ctrl-D ends the session.
        terminal.send("\x04");
        assert_eq!(terminal.status(), 0);
    }
}

#[test]
fn rows_are_read_and_written_while_no_nameserver_answers() {
    let mut cluster = Cluster::start(1);
    let mut client = spawn(&["--role=ns_client", &cluster.cluster_flag()]);
    client.line();
    client.line();
    for (command, expected) in [
        ("createdb db", "Create database db ok"),
        ("use db", "Use database: db"),
        ("create t 0 1 1", "Create table ok"),
        (r#"put t "New York" 1 "a b""#, "Put ok"),
    ] {
        client.send(command);
        assert_eq!(client.line(), expected);
    }
    cluster.nameserver.kill();
    client.send(r"get t New\ York 0");
    assert_eq!(client.line(), "value :a b");
    client.send("put t k 2 v");
    assert_eq!(client.line(), "Put ok");
}

/// For most rows, the two index keys are in different partitions.
#[test]
fn a_row_that_is_deleted_by_one_index_is_gone_from_all() {
    let cluster = Cluster::start(1);
    let mut script =
        String::from("createdb db\nuse db\ncreate t 0 8 1 a:string:index b:string:index\n");
    for n in 0..20 {
        script += &format!("put t 1 a{n} b{n}\nput t 2 a{n} b{n}\nput t 3 other b{n}\n");
    }
    for n in 0..20 {
        script += &format!("delete t a{n} a\n");
    }
    for n in 0..20 {
        script += &format!("count t b{n} b\n");
    }
    let outcome = pipe(&["--role=ns_client", &cluster.cluster_flag()], &script);
    assert_eq!(outcome.out.matches("count: 1\n").count(), 20, "{}", outcome.out);
    assert_eq!(outcome.out.matches("delete ok\n").count(), 20, "{}", outcome.out);
}

#[test]
fn only_the_form_for_openmldbs_scripts_hides_a_failure() {
    let cluster = crate::settings::cluster::Cluster::start(1);
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    let tablet = format!("--endpoint={}", cluster.tablet_endpoint(0));

    for (subcommand, role, server, command) in [
        ("ns-client", "--role=ns_client", &nameservers, "--cmd=put missing roof 1 21.5"),
        ("sql", "--role=sql_client", &nameservers, "--cmd=DROP DATABASE missing;"),
        ("client", "--role=client", &tablet, "--cmd=get 9 0 roof 1"),
    ] {
        let status =
            |form| crate::process::run(&[form, server, "--interactive=false", command]).status;
        assert_eq!((status(subcommand), status(role)), (1, 0), "{command}");
    }
}
