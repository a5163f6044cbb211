//! The command table of `client`, used for dispatch, `help` and completion. A new command needs an entry here and a
//! handler.

use super::{NO_ZOOKEEPER, Session, data, forward, load, snapshot, status, table};
use crate::print::Answer;
use crate::shell::commands::{self, ArgKind, Command, exit, ready_answer};

/// All commands, in the order in which `help` lists them.
pub(super) const COMMANDS: &[Command<Session>] = &[
    Command::new(
        "addreplica",
        "add replica to leader",
        &["addreplica tid pid endpoint"],
        &["addreplica 1 0 127.0.0.1:9527"],
        &[],
        |session, args, _| Box::pin(forward::addreplica(session, args)),
    ),
    Command::new(
        "changerole",
        "change role",
        &["changerole tid pid role"],
        &["changerole 1 0 leader"],
        &[],
        |session, args, _| Box::pin(forward::changerole(session, args)),
    ),
    Command::new(
        "count",
        "count the num of data in specified key",
        &["count tid pid key [col_name] [filter_expired_data]"],
        &["count 1 0 key1"],
        &[],
        |session, args, _| Box::pin(data::count(session, args)),
    ),
    Command::new(
        "delreplica",
        "delete replica from leader",
        &["delreplica tid pid endpoint"],
        &["delreplica 1 0 127.0.0.1:9527"],
        &[],
        |session, args, _| Box::pin(forward::delreplica(session, args)),
    ),
    Command::new(
        "delete",
        "delete pk",
        &["delete tid pid key [col_name]"],
        &["delete 1 0 key1"],
        &[],
        |session, args, _| Box::pin(data::delete(session, args)),
    ),
    Command::new(
        "deleteindex",
        "delete index",
        &["deleteindex tid pid index_name"],
        &["deleteindex 1 0 idx1"],
        &[],
        |session, args, _| Box::pin(forward::deleteindex(session, args)),
    ),
    Command::new(
        "drop",
        "drop table",
        &["drop tid pid"],
        &["drop 1 0"],
        &[],
        |session, args, _| Box::pin(load::drop(session, args)),
    ),
    Command::new("exit", "exit client", &["exit"], &["exit"], &[], |_, _, _| ready_answer(exit())),
    Command::new(
        "gettablestatus",
        "get table status",
        &["gettablestatus [tid pid]"],
        &["gettablestatus 1 0"],
        &[],
        |session, args, _| Box::pin(status::gettablestatus(session, args)),
    ),
    Command::new(
        "getfollower",
        "get follower",
        &["getfollower tid pid"],
        &["getfollower 1 0"],
        &[],
        |session, args, _| Box::pin(status::getfollower(session, args)),
    ),
    Command::new(
        "help",
        "get cmd info",
        &["help [cmd]"],
        &["help gettablestatus"],
        &[ArgKind::Command],
        |_, args, _| ready_answer(help(args)),
    ),
    Command::new(
        "loadtable",
        "create table and load data",
        &["loadtable table_name tid pid ttl segment_cnt is_leader"],
        &["loadtable table1 1 0 144000 8 true"],
        &[],
        |session, args, _| Box::pin(load::loadtable(session, args)),
    ),
    Command::new(
        "man",
        "get cmd info",
        &["man [cmd]"],
        &["man gettablestatus"],
        &[ArgKind::Command],
        |_, args, _| ready_answer(help(args)),
    ),
    Command::new(
        "makesnapshot",
        "make snapshot",
        &["makesnapshot tid pid"],
        &["makesnapshot 1 0"],
        &[],
        |session, args, _| Box::pin(snapshot::makesnapshot(session, args)),
    ),
    Command::new(
        "pausesnapshot",
        "pause snapshot",
        &["pausesnapshot tid pid"],
        &["pausesnapshot 1 0"],
        &[],
        |session, args, _| Box::pin(snapshot::pausesnapshot(session, args)),
    ),
    Command::new("quit", "exit client", &["quit"], &["quit"], &[], |_, _, _| ready_answer(exit())),
    Command::new(
        "recoversnapshot",
        "recover snapshot",
        &["recoversnapshot tid pid"],
        &["recoversnapshot 1 0"],
        &[],
        |session, args, _| Box::pin(snapshot::recoversnapshot(session, args)),
    ),
    Command::new(
        "sendsnapshot",
        "send snapshot to another endpoint",
        &["sendsnapshot tid pid endpoint"],
        &["sendsnapshot 1 0 127.0.0.1:9527"],
        &[],
        |session, args, _| Box::pin(snapshot::sendsnapshot(session, args)),
    ),
    Command::new(
        "setexpire",
        "enable or disable ttl",
        &["setexpire tid pid is_expire"],
        &["setexpire 1 0 true"],
        &[],
        |session, args, _| Box::pin(table::setexpire(session, args)),
    ),
    Command::new(
        "showschema",
        "show schema",
        &["showschema tid pid"],
        &["showschema 1 0"],
        &[],
        |session, args, _| Box::pin(table::showschema(session, args)),
    ),
    Command::new(
        "setttl",
        "set ttl for partition",
        &["setttl tid pid ttl_type ttl [index_name]"],
        &["setttl 1 0 absolute 10"],
        &[],
        |session, args, _| Box::pin(forward::setttl(session, args)),
    ),
    Command::unlisted("connectzk", |_, _, _| {
        ready_answer(Answer::failed("Fail to connect zk").because(NO_ZOOKEEPER))
    }),
    Command::unlisted("disconnectzk", |_, _, _| {
        ready_answer(Answer::failed("Fail to disconnect zk").because(NO_ZOOKEEPER))
    }),
    Command::unlisted("preview", |_, _, _| ready_answer(Answer::failed("unsupport preview"))),
];

/// Implements `help` and `man`.
fn help(args: &[&str]) -> Answer {
    let usage = ["help format error!", "usage: help [cmd]", "ex: help", "ex: help gettablestatus"];
    commands::help(COMMANDS, args, "ex", &usage)
}

/// Completes command names.
pub(super) struct CommandNames;

impl crate::shell::CompletionSource for CommandNames {
    fn next_words(&self, words: &[&str]) -> Vec<String> {
        commands::complete(COMMANDS, words, |_| Vec::new())
    }
}
