//! The command table of `ns_client`, used for dispatch, `help` and completion. A new command needs an entry here and a
//! handler.

use super::{
    Session, alter, conf, create, data, database, manual, partition, servers, standby, table, view,
};
use crate::print::Answer;
use crate::shell::commands::ArgKind::{self, Database, Endpoint, Free, Table};
use crate::shell::commands::{self, Command, exit, ready_answer};

const CONF_KEY: ArgKind =
    ArgKind::Words(&["auto_failover", "auto_balance", "leaders_together", "default_min_insync"]);
const BOOLEAN: ArgKind = ArgKind::Words(&["true", "false"]);

/// All commands, in the order in which `help` lists them.
pub(super) const COMMANDS: &[Command<Session>] = &[
    Command::new(
        "addindex",
        "add index to table",
        &["addindex table_name index_name [col_name] [ts_name]"],
        &["addindex test card card ts1"],
        &[Table],
        |session, args, _| Box::pin(alter::addindex(session, args)),
    ),
    Command::new(
        "addtablefield",
        "add field to the schema table",
        &["addtablefield table_name col_name col_type"],
        &["addtablefield test card string"],
        &[Table],
        |session, args, _| Box::pin(alter::addtablefield(session, args)),
    ),
    Command::new(
        "addreplica",
        "add replica to leader",
        &["addreplica name pid_group endpoint"],
        &["addreplica name 0 127.0.0.1:9527", "addreplica name 0-2 127.0.0.1:9527"],
        &[Table, Free, Endpoint],
        |session, args, _| Box::pin(manual::addreplica(session, args)),
    ),
    Command::new(
        "agg",
        "compute averages and other aggregates of rows",
        &[
            "agg table_name [key=key]... [index_name=name] [start=ms] [end=ms] function=column... [option=value]...",
            "functions: count (count=true for rows), sum, avg, min, max, first, last, distinct, median, p95 and alike",
            "options: every=length, window=length, zone=name, by=column, fill=true, where=condition",
            "more functions: variance, stddev, var_pop, stddev_pop, delta, increase, rate, twa, mode, top3, bottom3, frequent3, lag1",
            "more options: fill=previous|linear|constant, origin=time, offset=length, wall_clock=true, param=value (for a ? in where)",
            "lookback=length|true continues increase, delta, rate and fill=previous from earlier buckets and from before start",
        ],
        &[
            "agg readings key=roof every=1h avg=celsius",
            "agg meters key=house every=1h increase=kwh lookback=1d",
            "agg readings by=sensor every=1d zone=Europe/Lisbon count=true where=\"celsius > 20\"",
        ],
        &[Table],
        |session, args, _| Box::pin(data::agg(session, args)),
    ),
    Command::new(
        "cancelop",
        "cancel the op",
        &["cancelop op_id"],
        &["cancelop 5"],
        &[],
        |session, args, _| Box::pin(manual::cancelop(session, args)),
    ),
    Command::new(
        "deleteop",
        "delete the op",
        &["deleteop op_id", "deleteop op_status"],
        &["deleteop 5", "deleteop done"],
        &[],
        |session, args, _| Box::pin(manual::deleteop(session, args)),
    ),
    Command::new(
        "create",
        "create table",
        &[
            "create table_meta_file_path",
            "create table_name ttl partition_num replica_num [colname:coltype:index] [ack=all|leader] [sync=commit|interval:ms] [min_insync=n] [read=permit|confirm] [replace=time] [min_insync_zones=n] [leader_zone=zone] [split_size_mb=n]",
        ],
        &[
            "create ./table_meta.txt",
            "create table1 144000 8 3",
            "create table2 latest:10 8 3 card:string:index mcc:string:index value:float",
            "create table3 0 8 3 card:string:index sync=interval:100 min_insync=2",
            "create table4 0 8 3 min_insync_zones=2 leader_zone=eu-west-1a",
        ],
        &[Free, Free, Free, Free, ArgKind::TableOptions],
        |session, args, _| Box::pin(create::create(session, args)),
    ),
    Command::new(
        "confset",
        "update conf",
        &["confset auto_failover true/false"],
        &["confset auto_failover true"],
        &[CONF_KEY, BOOLEAN],
        |session, args, _| Box::pin(conf::confset(session, args)),
    ),
    Command::new(
        "confget",
        "get conf",
        &["confget", "confget conf_name"],
        &["confget", "confget auto_failover"],
        &[CONF_KEY],
        |session, args, _| Box::pin(conf::confget(session, args)),
    ),
    Command::new(
        "count",
        "count the num of data in specified key",
        &[
            "count table_name key [index_name] [filter_expired_data]",
            "count table_name=table_name key=key index_name=index_name filter_expired_data",
        ],
        &[
            "count name key1",
            "count name key1 true",
            "count name key1 --where=\"celsius > 20\"",
            "count table_name=table1 key=key1 index_name=idx1 filter_expired_data=true",
        ],
        &[Table],
        |session, args, _| Box::pin(data::count(session, args)),
    ),
    Command::new(
        "changeleader",
        "select leader again when the endpoint of leader offline",
        &["changeleader table_name pid [candidate_leader]"],
        &[
            "changeleader table1 0",
            "changeleader table1 0 auto",
            "changeleader table1 0 127.0.0.1:9527",
        ],
        &[Table, Free, Endpoint],
        |session, args, _| Box::pin(manual::changeleader(session, args)),
    ),
    Command::new(
        "delete",
        "delete pk",
        &["delete table_name key [index_name]"],
        &["delete table1 key1", "delete table1 key1 idx1"],
        &[Table],
        |session, args, _| Box::pin(data::delete(session, args)),
    ),
    Command::new(
        "delreplica",
        "delete replica from leader",
        &["delreplica name pid_group endpoint", "delreplica name pid_group endpoint force"],
        &["delreplica name 0 127.0.0.1:9527"],
        &[Table, Free, Endpoint],
        |session, args, _| Box::pin(manual::delreplica(session, args)),
    ),
    Command::new(
        "drop",
        "drop table",
        &["drop table_name"],
        &["drop table1"],
        &[Table],
        |session, args, prompt| Box::pin(table::drop(session, args, prompt)),
    ),
    Command::new(
        "undrop",
        "bring a dropped table back",
        &["undrop table_name [new_name]"],
        &["undrop table1", "undrop table1 table2"],
        &[],
        |session, args, _| Box::pin(table::undrop(session, args)),
    ),
    Command::new(
        "showdropped",
        "show the tables that undrop can bring back",
        &["showdropped"],
        &["showdropped"],
        &[],
        |session, _, _| Box::pin(table::showdropped(session)),
    ),
    Command::new("exit", "exit client", &["exit"], &["exit"], &[], |_, _, _| ready_answer(exit())),
    Command::new(
        "get",
        "get only one record",
        &[
            "get table_name key ts",
            "get table_name key index_name ts",
            "get table_name=table_name key=key index_name=index_name ts=ts",
        ],
        &[
            "get table1 key1 1528858466000",
            "get table1 key1 0",
            "get table_name=table1 key=key1 index_name=idx1 ts=0",
        ],
        &[Table],
        |session, args, _| Box::pin(data::get(session, args)),
    ),
    Command::new(
        "gettablepartition",
        "get partition info",
        &["gettablepartition table_name pid"],
        &["gettablepartition table1 0"],
        &[Table],
        |session, args, _| Box::pin(partition::gettablepartition(session, args)),
    ),
    Command::new(
        "help",
        "get cmd info",
        &["help [cmd]"],
        &["help", "help create"],
        &[ArgKind::Command],
        |_, args, _| ready_answer(help(args)),
    ),
    Command::new(
        "makesnapshot",
        "make snapshot",
        &["makesnapshot name pid"],
        &["makesnapshot table1 0"],
        &[Table],
        |session, args, _| Box::pin(manual::makesnapshot(session, args)),
    ),
    Command::new(
        "migrate",
        "migrate partition form one endpoint to another",
        &[
            "migrate src_endpoint table_name pid_group des_endpoint",
            "migrate src_endpoint table_name pid_group des_endpoint force",
        ],
        &["migrate 127.0.0.1:9991 table1 1-10 127.0.0.1:9992"],
        &[Endpoint, Table, Free, Endpoint],
        |session, args, _| Box::pin(manual::migrate(session, args)),
    ),
    Command::new(
        "man",
        "get cmd info",
        &["man [cmd]"],
        &["man", "man create"],
        &[ArgKind::Command],
        |_, args, _| ready_answer(help(args)),
    ),
    Command::new(
        "offlineendpoint",
        "select leader and delete replica when endpoint offline",
        &["offlineendpoint endpoint [concurrency]", "offlineendpoint endpoint [concurrency] force"],
        &["offlineendpoint 127.0.0.1:9527"],
        &[Endpoint],
        |session, args, _| Box::pin(manual::offlineendpoint(session, args)),
    ),
    Command::new(
        "preview",
        "preview data",
        &["preview table_name [limit]"],
        &["preview table1", "preview table1 10"],
        &[Table],
        |session, args, _| Box::pin(data::preview(session, args)),
    ),
    Command::new(
        "put",
        "insert data into table",
        &["put table_name pk ts value", "put table_name [ts] field1 field2 ..."],
        &["put table1 key1 1528858466000 value1", "put table2 1528858466000 card1 mcc1 1.5"],
        &[Table],
        |session, args, _| Box::pin(data::put(session, args)),
    ),
    Command::new("quit", "exit client", &["quit"], &["quit"], &[], |_, _, _| ready_answer(exit())),
    Command::new(
        "recovertable",
        "recover only one table partition",
        &["recovertable table_name pid endpoint"],
        &["recovertable table1 1 127.0.0.1:9527"],
        &[Table, Free, Endpoint],
        |session, args, _| Box::pin(manual::recovertable(session, args)),
    ),
    Command::new(
        "recoverendpoint",
        "recover all tables in endpoint when online",
        &["recoverendpoint endpoint [need_restore] [concurrency]"],
        &["recoverendpoint 127.0.0.1:9527", "recoverendpoint 127.0.0.1:9527 false 2"],
        &[Endpoint, BOOLEAN],
        |session, args, _| Box::pin(manual::recoverendpoint(session, args)),
    ),
    Command::new(
        "scan",
        "get records for a period of time",
        &[
            "scan table_name pk start_time end_time [limit]",
            "scan table_name key index_name start_time end_time [limit]",
            "scan table_name=table_name key=key index_name=index_name st=start_time et=end_time [limit=limit]",
        ],
        &[
            "scan table1 key1 0 0",
            "scan table2 card1 card 1528858466000 1528858300000 10",
            "scan table2 card1 card 0 0 --where=\"amount > 20\"",
            "scan table_name=table2 key=card1 index_name=card st=0 et=0",
        ],
        &[Table],
        |session, args, _| Box::pin(data::scan(session, args)),
    ),
    Command::new(
        "showtable",
        "show table info",
        &["showtable [table_name]"],
        &["showtable", "showtable table1"],
        &[Table],
        |session, args, _| Box::pin(view::showtable(session, args)),
    ),
    Command::new(
        "showtablet",
        "show tablet info",
        &["showtablet"],
        &["showtablet"],
        &[],
        |session, _, _| Box::pin(view::showtablet(session)),
    ),
    Command::new(
        "showsdkendpoint",
        "show sdkendpoint info",
        &["showsdkendpoint"],
        &["showsdkendpoint"],
        &[],
        |session, _, _| Box::pin(servers::showsdkendpoint(session)),
    ),
    Command::new(
        "showns",
        "show nameserver info",
        &["showns"],
        &["showns"],
        &[],
        |session, _, _| Box::pin(view::showns(session)),
    ),
    Command::new("showdb", "show all databases", &["showdb"], &["showdb"], &[], |session, _, _| {
        Box::pin(database::showdb(session))
    }),
    Command::new(
        "showschema",
        "show schema info",
        &["showschema table_name"],
        &["showschema table1"],
        &[Table],
        |session, args, _| Box::pin(table::showschema(session, args)),
    ),
    Command::new(
        "showopstatus",
        "show op info",
        &["showopstatus [table_name pid]"],
        &["showopstatus", "showopstatus table1", "showopstatus table1 0"],
        &[Table],
        |session, args, _| Box::pin(view::showopstatus(session, args)),
    ),
    Command::new(
        "settablepartition",
        "set partition info",
        &["settablepartition table_name partition_file_path"],
        &["settablepartition table1 ./partition_file.txt"],
        &[Table],
        |session, args, _| Box::pin(partition::settablepartition(session, args)),
    ),
    Command::new(
        "settable",
        "set the replica count or the options of a table",
        &["settable table_name [replicas=n] [ttl_minutes=n] [ttl_rows=n] [option=value]..."],
        &["settable t1 replicas=3", "settable t1 min_insync=majority"],
        &[Table, ArgKind::TableOptions],
        |session, args, _| Box::pin(alter::settable(session, args)),
    ),
    Command::new(
        "setttl",
        "set table ttl",
        &["setttl table_name ttl_type ttl [index_name]"],
        &["setttl t1 absolute 10", "setttl t2 latest 5", "setttl t3 latest 5 ts1"],
        &[Table],
        |session, args, _| Box::pin(alter::setttl(session, args)),
    ),
    Command::new(
        "updatetablealive",
        "update table alive status",
        &["updatetablealive table_name pid endppoint is_alive"],
        &["updatetablealive t1 * 172.27.2.52:9991 no", "updatetablealive t1 0 172.27.2.52:9991 no"],
        &[Table, Free, Endpoint],
        |session, args, _| Box::pin(manual::updatetablealive(session, args)),
    ),
    Command::new(
        "info",
        "show information of the table",
        &["info table_name"],
        &["info table1"],
        &[Table],
        |session, args, _| Box::pin(table::info(session, args)),
    ),
    Command::new(
        "addrepcluster",
        "add remote replica cluster",
        &["addrepcluster zk_endpoints zk_path cluster_alias"],
        &["addrepcluster 10.1.1.1:2181,10.1.1.2:2181 /openmldb_cluster prod_dc01"],
        &[],
        |session, args, _| Box::pin(standby::addrepcluster(session, args)),
    ),
    Command::new(
        "showrepcluster",
        "show remote replica cluster info",
        &["showrepcluster"],
        &["showrepcluster"],
        &[],
        |session, _, _| Box::pin(standby::showrepcluster(session)),
    ),
    Command::new(
        "removerepcluster",
        "remove remote replica cluster",
        &["removerepcluster cluster_alias"],
        &["removerepcluster prod_dc01"],
        &[],
        |session, args, prompt| Box::pin(standby::removerepcluster(session, args, prompt)),
    ),
    Command::new(
        "switchmode",
        "switch cluster mode",
        &["switchmode normal|leader"],
        &["switchmode normal", "switchmode leader"],
        &[],
        |session, args, prompt| Box::pin(standby::switchmode(session, args, prompt)),
    ),
    Command::new(
        "synctable",
        "synctable from leader cluster to replica cluster",
        &["synctable table_name cluster_alias [pid]"],
        &["synctable test bj", "synctable test bj 0"],
        &[Table],
        |session, args, _| Box::pin(standby::synctable(session, args)),
    ),
    Command::new(
        "deleteindex",
        "delete index of specified index",
        &["deleteindex table_name index_name"],
        &["deleteindex test index0"],
        &[Table],
        |session, args, _| Box::pin(alter::deleteindex(session, args)),
    ),
    Command::new(
        "setsdkendpoint",
        "set sdkendpoint for external network sdk",
        &["setsdkendpoint server_name sdkendpoint"],
        &["setsdkendpoint tb1 202.12.18.1:9527"],
        &[],
        |session, args, _| Box::pin(servers::setsdkendpoint(session, args)),
    ),
    Command::new(
        "showcatalogversion",
        "show catalog version",
        &["showcatalogversion"],
        &["showcatalogversion"],
        &[],
        |session, _, _| Box::pin(servers::showcatalogversion(session)),
    ),
    Command::new(
        "createdb",
        "create database",
        &["createdb database_name"],
        &["createdb db1"],
        &[],
        |session, args, _| Box::pin(database::createdb(session, args)),
    ),
    Command::new(
        "dropdb",
        "drop an empty database",
        &["dropdb database_name"],
        &["dropdb db1"],
        &[Database],
        |session, args, prompt| Box::pin(database::dropdb(session, args, prompt)),
    ),
    Command::new(
        "use",
        "select the database that commands work in",
        &["use [database_name]"],
        &["use db1", "use"],
        &[Database],
        |session, args, _| Box::pin(database::use_db(session, args)),
    ),
    Command::unlisted("connectzk", |_, _, _| ready_answer(no_zookeeper("Fail to connect zk"))),
    Command::unlisted("disconnectzk", |_, _, _| {
        ready_answer(no_zookeeper("Fail to disconnect zk"))
    }),
];

/// Rejects one of OpenMLDB's commands for testing ZooKeeper.
fn no_zookeeper(failure: &str) -> Answer {
    Answer::failed(failure).because("Stela has no ZooKeeper")
}

/// Implements `help` and `man`.
fn help(args: &[&str]) -> Answer {
    let usage = [
        "help format error!",
        "usage: help [cmd]",
        "usage: man [cmd]",
        "ex: help",
        "ex: man",
        "ex: help create",
        "ex: man create",
    ];
    commands::help(COMMANDS, args, "example", &usage)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::print::AnswerPart;

    fn text(args: &[&str]) -> Vec<String> {
        let line = |part: &AnswerPart| match part {
            AnswerPart::Line(line) => line.clone(),
            _ => unreachable!(),
        };
        help(args).parts.iter().map(line).collect()
    }

    #[test]
    fn the_table_is_complete() {
        commands::check(COMMANDS);
    }

    #[test]
    fn help_lists_all_commands_or_describes_one() {
        let all = text(&[]);
        assert_eq!(all.len(), COMMANDS.len() - 2, "without the two of ZooKeeper");
        assert!(all.contains(&"showtable - show table info".to_owned()));
        assert!(
            all.contains(&"migrate - migrate partition form one endpoint to another".to_owned())
        );
        assert_eq!(
            text(&["confget"]),
            [
                "desc: get conf",
                "usage: confget",
                "usage: confget conf_name",
                "example: confget",
                "example: confget auto_failover"
            ]
        );
        assert_eq!(help(&["nonsense"]), Answer::failed("unsupported cmd nonsense"));
        assert_eq!((text(&["a", "b"]).len(), help(&["a", "b"]).failed), (7, true));
    }
}
