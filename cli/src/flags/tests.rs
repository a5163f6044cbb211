use stela_golden as golden;

use super::*;
use crate::invocation::help;

fn parsed(args: &[&str]) -> Parsed {
    parse(&args.iter().map(|a| (*a).to_owned()).collect::<Vec<_>>(), |_| None)
}

fn flags(args: &[&str]) -> Flags {
    let parsed = parsed(args);
    assert_eq!(parsed.error, None, "{args:?}");
    parsed.flags
}

fn error(args: &[&str]) -> String {
    parsed(args).error.unwrap().to_string()
}

#[test]
fn names_are_unique_and_defaults_are_valid() {
    for (at, flag) in FLAGS.iter().enumerate() {
        assert!(FLAGS[..at].iter().all(|f| f.name != flag.name), "{} is there twice", flag.name);
        assert!(foreign::find(flag.name).is_none(), "{}", flag.name);
        assert!(flag.kind.check(flag.name, flag.default).is_ok(), "{}", flag.name);
        assert!(!flag.help.is_empty() && !flag.roles.is_empty(), "{}", flag.name);
    }
}

#[test]
fn accepts_every_flag_syntax() {
    for args in
        [&["--endpoint=a:1"][..], &["--endpoint", "a:1"], &["-endpoint=a:1"], &["-endpoint", "a:1"]]
    {
        assert_eq!(flags(args).text("endpoint"), "a:1");
    }
    for (args, want) in [
        (&["--bootstrap"][..], true),
        (&["--nobootstrap"], false),
        (&["--bootstrap=false"], false),
        (&["--bootstrap=1"], true),
        (&["--bootstrap=Y"], true),
        (&["--bootstrap=f"], false),
        (&["--interactive=no", "--bootstrap=t"], true),
        (&[], false),
    ] {
        assert_eq!(flags(args).boolean("bootstrap"), want, "{args:?}");
    }
    assert_eq!(flags(&["--cmd=a=b c"]).text("cmd"), "a=b c");
    assert_eq!(flags(&["--cmd", "-x"]).text("cmd"), "-x");
    assert_eq!(flags(&["--database="]).text("database"), "");
    assert!(flags(&["--strict-exit"]).boolean("strict_exit"));
    assert_eq!(
        flags(&["--request_timeout_ms=5", "--request_timeout_ms=6"]).number("request_timeout_ms"),
        6
    );
    assert_eq!(flags(&[]).number("request_timeout_ms"), 20_000);
    assert_eq!(flags(&["--nameservers=a:1, b:2,"]).list("nameservers"), ["a:1", "b:2"]);
}

#[test]
fn errors_name_the_invalid_flag() {
    assert_eq!(error(&["--bogus=1"]), "unknown flag --bogus; --help lists the flags");
    assert_eq!(error(&["--endpiont=a:1"]), "unknown flag --endpiont; did you mean --endpoint?");
    assert_eq!(error(&["--nobogus"]), "unknown flag --nobogus; --help lists the flags");
    assert_eq!(error(&["--noendpoint"]), "unknown flag --noendpoint; did you mean --endpoint?");
    assert_eq!(
        error(&["--bootstrap=maybe"]),
        "--bootstrap=maybe is invalid: it takes true or false"
    );
    assert_eq!(
        error(&["--request_timeout_ms=-1"]),
        "--request_timeout_ms=-1 is invalid: it takes a non-negative integer"
    );
    assert_eq!(
        error(&["--layout=new"]),
        "--layout=new is invalid: it takes one of auto, classic, current"
    );
    assert_eq!(error(&["--endpoint"]), "--endpoint needs a value; write --endpoint=...");
    assert_eq!(
        error(&["--interactive", "false"]),
        "unexpected argument 'false': flags are written --name=value"
    );
    assert_eq!(error(&["-"]), "unexpected argument '-': flags are written --name=value");
}

#[test]
fn parsing_continues_and_reports_the_first_error() {
    let parsed = parsed(&["--bogus", "--role=client", "--worse=1"]);
    assert_eq!(parsed.flags.text("role"), "client");
    assert!(parsed.error.unwrap().to_string().contains("--bogus"));
}

#[test]
fn parses_flag_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let write = |name: &str, text: &str| {
        stela_common::fs::write(std::path::Path::new(&path(name)), text.as_bytes()).unwrap()
    };

    // Editors on Windows add a byte-order mark and CRLF line endings.
    write("inner", "\u{feff}# a comment\r\n--cluster=inner\r\n");
    write(
        "good",
        &format!(
            "# a comment\n\n  --endpoint=a:1  \n-zk_root_path /x y\n--bootstrap\n--cmd=put t a b\n--gc_pool_size=2\n--flagfile={}\n",
            path("inner")
        ),
    );

    let parsed =
        flags(&["--endpoint=b:2", &format!("--flagfile={}", path("good")), "--nobootstrap"]);
    assert_eq!(parsed.text("endpoint"), "a:1");
    assert_eq!(parsed.text("zk_root_path"), "/x y");
    assert_eq!(parsed.text("cmd"), "put t a b");
    assert_eq!(parsed.text("cluster"), "inner");
    assert!(!parsed.boolean("bootstrap"));
    assert_eq!(parsed.openmldb_only(), ["gc_pool_size"]);

    write("bad", "--endpoint=a:1\n--bogus=1\n");
    let text = error(&[&format!("--flagfile={}", path("bad"))]);
    assert!(text.ends_with("bad, line 2: unknown flag --bogus; --help lists the flags"), "{text}");

    write("bad", "endpoint=a:1\n");
    assert!(
        error(&[&format!("--flagfile={}", path("bad"))])
            .contains("line 1: 'endpoint=a:1' is not a flag")
    );

    write("bad", "--bootstrap yes\n");
    assert!(error(&[&format!("--flagfile={}", path("bad"))]).contains("line 1: unexpected 'yes'"));

    write("circle", &format!("--flagfile={}\n", path("circle")));
    assert!(error(&[&format!("--flagfile={}", path("circle"))]).contains("in a cycle"));

    // A file that includes itself many times must not be read an exponential number of times.
    write("circle", &format!("--flagfile={}\n", path("circle")).repeat(50));
    assert!(error(&[&format!("--flagfile={}", path("circle"))]).contains("in a cycle"));

    assert!(
        error(&["--flagfile=/no/such/file"]).starts_with("cannot read --flagfile=/no/such/file: ")
    );
}

#[test]
fn the_environment_is_read_first() {
    let environment = |name: &str| match name {
        "STELA_LAYOUT" => Some("classic".to_owned()),
        "STELA_STRICT_EXIT" => Some("1".to_owned()),
        "STELA_CLUSTER" => Some(String::new()),
        _ => None,
    };
    let got = parse(&["--layout=current".into()], environment).flags;
    assert_eq!(
        (got.text("layout"), got.boolean("strict_exit"), got.is_given("cluster")),
        ("current", true, false)
    );
    let wrong = parse(&[], |name| (name == "STELA_LAYOUT").then(|| "new".to_owned()));
    assert!(
        wrong
            .error
            .unwrap()
            .to_string()
            .starts_with("environment variable STELA_LAYOUT: --layout=new is invalid")
    );
}

#[test]
fn cluster_name_comes_from_either_flag() {
    assert_eq!(flags(&[]).cluster(), Ok(None));
    assert_eq!(flags(&["--cluster=x"]).cluster(), Ok(Some("x")));
    assert_eq!(flags(&["--zk_root_path=/x"]).cluster(), Ok(Some("x")));
    assert_eq!(flags(&["--zk_root_path=/x", "--cluster=x"]).cluster(), Ok(Some("x")));
    assert!(flags(&["--zk_root_path=/x", "--cluster=y"]).cluster().is_err());
}

#[test]
fn help_fits_a_terminal_and_names_every_flag_of_the_role() {
    for role in Role::ALL {
        let text = help::role(role);
        assert!(text.lines().all(|l| l.len() <= 110), "{text}");
        for flag in FLAGS.iter().filter(|f| f.roles.contains(&role) && f.name != "role") {
            assert!(
                text.contains(&format!("  --{}", crate::spelling::displayed(flag.name))),
                "{}",
                flag.name
            );
        }
        assert_eq!(Role::parse(role.word()), Some(role));
        assert_eq!(Role::parse(role.command()), Some(role));
        assert!(help::overview().contains(role.command()));
    }
}

/// Scripts and systemd units use released flags, so each must keep its default, its values and its roles. New values
/// and roles may be added.
#[test]
fn every_flag_of_a_release_is_taken() {
    let line = |flag: &table::Flag| {
        let kind = match flag.kind {
            Kind::Word(words) => words.join("|"),
            kind => format!("{kind:?}").to_lowercase(),
        };
        let roles = flag.roles.iter().map(|role| role.word()).collect::<Vec<_>>().join(",");
        format!("--{}={} {kind} {roles}\n", flag.name, flag.default)
    };
    let ours = || FLAGS.iter().map(line).chain(foreign::names().map(|name| format!("--{name}\n")));
    let released = golden::text("interface/flags.txt", || ours().collect());

    for line in released.lines() {
        let Some((assignment, rest)) = line.split_once(' ') else {
            assert!(Flags::find(&line[2..]).is_some(), "{line} is not known any more");
            continue;
        };
        let (name, default) = assignment[2..].split_once('=').unwrap();
        let (kind, roles) = rest.split_once(' ').unwrap();

        let flag = FLAGS.iter().find(|f| f.name == name);
        let flag = flag.unwrap_or_else(|| panic!("no --{name}"));
        assert_eq!(flag.default, default, "the default of --{name}");
        let has = |role| flag.roles.iter().any(|supported| supported.word() == role);
        assert!(roles.split(',').all(has), "--{name} is for {roles}");

        // Each value must be accepted on the command line and in the environment.
        let values: Vec<&str> = match kind {
            "text" => vec!["any text", ""],
            "number" => vec!["0", "18446744073709551615"],
            "truth" => vec!["true", "no"],
            words => words.split('|').collect(),
        };
        for value in values.into_iter().filter(|_| name != "flagfile") {
            assert_eq!(flags(&[&format!("--{name}={value}")]).text(flag.name), value);
            let variable = format!("STELA_{}", name.to_uppercase());
            let parsed = parse(&[], |asked| (asked == variable).then(|| value.to_owned()));
            let set = !["help", "version"].contains(&name) && !value.is_empty();
            assert_eq!((parsed.error, parsed.flags.is_given(flag.name)), (None, set), "{variable}");
        }
    }
}

#[test]
fn former_flag_names_are_hidden_aliases() {
    for table::RenamedFlag { former, current } in table::RENAMED_FLAGS {
        assert!(foreign::find(former).is_none() && FLAGS.iter().all(|f| f.name != *former));
        assert!(
            Role::ALL
                .into_iter()
                .all(|role| !help::role(role).contains(&crate::spelling::displayed(former))),
            "{former}"
        );
        let old = format!("--{former}=1");
        let new = format!("--{current}=2");
        assert_eq!(flags(&[&new, &old]).text(current), "1");
        assert_eq!(flags(&[&old, &new]).text(current), "2");

        let old_variable = format!("STELA_{}", former.to_uppercase());
        let new_variable = format!("STELA_{}", current.to_uppercase());
        let old_only = |name: &str| (name == old_variable).then(|| "1".to_owned());
        let both = |name: &str| old_only(name).or((name == new_variable).then(|| "2".to_owned()));
        assert_eq!(parse(&[], old_only).flags.text(current), "1");
        assert_eq!(parse(&[], both).flags.text(current), "2");
    }
}

/// Returns the cells of a flag's rows in `docs/reference/configuration.md`, without backquotes.
fn documented(name: &str) -> Vec<Vec<String>> {
    let page = include_str!("../../../docs/reference/configuration.md").replace('`', "");
    let rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
    let rows = rows.map(|row| row.split(" | ").map(Into::into).collect::<Vec<String>>());
    rows.filter(|cells| {
        cells[0].strip_prefix("--").is_some_and(|flag| crate::spelling::internal(flag) == name)
    })
    .collect()
}

#[test]
fn every_flag_is_documented_with_its_default() {
    for flag in FLAGS {
        let rows = documented(flag.name);
        assert!(!rows.is_empty(), "docs/reference/configuration.md has no row for --{}", flag.name);
        let plain = flag.default.parse::<u64>().is_ok() || flag.default.parse::<bool>().is_ok();
        for row in rows.iter().filter(|_| plain) {
            assert_eq!(row[1], flag.default, "--{} in docs/reference/configuration.md", flag.name);
        }
    }
    assert!(documented("nothing").is_empty());
}

/// The names are those of the flag files that OpenMLDB 0.8.0 to 0.9.3 ship, including the ones that are commented out.
#[test]
fn every_flag_of_a_stock_flag_file_is_known() {
    let stock = "auto_failover binlog_coffee_time binlog_delete_interval binlog_enable_crc \
        binlog_match_logoffset_interval binlog_name_length binlog_notify_on_put binlog_single_file_max_size \
        binlog_sync_batch_size binlog_sync_to_disk_interval binlog_sync_wait_time bvar_dump_interval \
        bvar_max_dump_multi_dimension_metric_number check_binlog_sync_progress_delta db_root_path \
        disk_gc_interval enable_distsql enable_status_service endpoint gc_interval gc_pool_size \
        gc_safe_offset get_table_status_interval get_task_status_interval hdd_root_path io_pool_size \
        key_entry_max_height load_table_batch load_table_queue_size load_table_thread_num log_level \
        log_overdue_days make_snapshot_check_interval make_snapshot_threshold_offset make_snapshot_time \
        max_memory_mb max_op_num max_traverse_cnt max_traverse_key_cnt name_server_op_execute_timeout \
        name_server_task_concurrency name_server_task_max_concurrency name_server_task_pool_size \
        name_server_task_wait_time openmldb_log_dir partition_num port recycle_bin_enabled \
        recycle_bin_hdd_root_path recycle_bin_root_path recycle_bin_ssd_root_path replica_num \
        request_max_retry request_sleep_time request_timeout_ms retry_send_file_wait_time_ms role \
        scan_max_bytes_size send_file_max_try skiplist_max_height snapshot_compression snapshot_pool_size \
        ssd_root_path stream_bandwidth_limit stream_block_size stream_close_wait_time_ms \
        system_table_replica_num tablet_heartbeat_timeout tablet_offline_check_interval \
        task_pool_size thread_pool_size use_name zk_cert zk_cluster zk_keep_alive_check_interval \
        zk_root_path zk_session_timeout";
    for name in stock.split(' ') {
        let is_own = super::table::FLAGS.iter().any(|flag| flag.name == name);
        assert!(is_own || super::foreign::find(name).is_some(), "--{name}");
    }
}

#[test]
fn a_login_on_the_command_line_hides_other_logins_in_the_environment() {
    for (arg, variable, is_hidden) in [
        ("--token=reader", "token_file", true),
        ("--user=reader", "token_file", true),
        ("--password-file=reader", "token", true),
        ("--user=reader", "tls_cert", true),
        ("--token-file=reader", "peer_secrets", true),
        ("--tls-cert=reader.pem", "token", true),
        ("--user=reader", "password_file", false),
        ("--user=reader", "tls_ca", false),
        ("--tls-cert=server.pem", "peer_secrets", false),
    ] {
        let name = format!("STELA_{}", variable.to_uppercase());
        let flags =
            parse(&[arg.to_owned()], |other| (other == name).then(|| "root".to_owned())).flags;
        assert_eq!(flags.is_given(variable), !is_hidden, "{arg} and {name}");
    }
}
