//! `client`: the operators' commands for one tablet.
//!
//! Each family of commands has its own file. The messages are OpenMLDB's. Where a message does not include the cause of
//! a failure, the cause goes to standard error.

mod commands;
mod data;
mod forward;
mod load;
mod snapshot;
mod status;
mod table;
#[cfg(test)]
mod tests;

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow};
use stela_client::secure::{self, Channel, Security};
use stela_proto::common::Status;
use stela_proto::tablet as pb;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_types::code::{Code, Refusal};
use stela_types::wire;
use tonic::transport::Endpoint;

use self::commands::COMMANDS;
use crate::flags::Flags;
use crate::print::{Answer, Layout};
use crate::shell::{self, CompletionSource, Confirm, Options, Shell, Words, unsigned};
use crate::{VERSION, fail, print_stdout};

/// Connecting may take the request timeout, but at least this long.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_REPLY_BYTES: usize = 64 << 20;

const NO_ZOOKEEPER: &str =
    "there is no ZooKeeper: a tablet connects to its nameservers automatically";

/// The state that the commands share.
struct Session {
    endpoint: String,
    timeout: Duration,
    layout: Layout,
}

impl Session {
    /// Opens a connection for a single command. A persistent connection would not answer the tablet's pings between
    /// commands.
    async fn connect(&self) -> Result<TabletClient<Channel>> {
        let failed = |e: tonic::transport::Error| {
            // The error itself only says "transport error", so only its causes are reported.
            let mut causes: Vec<String> =
                anyhow::Chain::new(&e).skip(1).map(|cause| format!(": {cause}")).collect();
            // A wrapper repeats the message of its cause.
            causes.dedup();
            anyhow!("Fail to connect {}{}", self.endpoint, causes.concat())
        };

        let endpoint =
            Endpoint::from_shared(format!("http://{}", self.endpoint)).map_err(failed)?;
        let endpoint =
            endpoint.connect_timeout(self.timeout.max(MIN_CONNECT_TIMEOUT)).timeout(self.timeout);
        let channel = secure::connect(&endpoint).await.map_err(failed)?;
        Ok(TabletClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES))
    }

    /// Sends one request to the tablet.
    async fn call_tablet<R: Reply>(
        &self,
        call: impl AsyncFnOnce(TabletClient<Channel>) -> Result<tonic::Response<R>, tonic::Status>,
    ) -> Result<R, Refusal> {
        let rpc_failed = |text: String| Refusal::new(Code::RpcFailed, text);
        let client = self.connect().await.map_err(|e| rpc_failed(format!("{e:#}")))?;

        let reply = match call(client).await {
            Ok(reply) => reply.into_inner(),
            Err(status) if status.code() == tonic::Code::Unimplemented => {
                return Err(rpc_failed(self.explain_unimplemented().await));
            }
            Err(status) => return Err(rpc_failed(status.message().to_owned())),
        };
        wire::outcome(reply.status()).map(|()| reply)
    }

    /// Explains why the server at the endpoint does not implement a tablet request.
    async fn explain_unimplemented(&self) -> String {
        let endpoint = &self.endpoint;
        match Security::process_default().get(endpoint, "/health").await {
            Ok(health) if health.contains("\"role\":\"nameserver\"") => format!(
                "{endpoint} is a nameserver: give the address of a tablet with --endpoint, or use stela ns-client"
            ),
            Ok(health) if health.contains("\"role\":\"tablet\"") => {
                format!(
                    "the tablet {endpoint} has an older version, which does not support this command"
                )
            }
            _ => format!("{endpoint} is not a tablet: another program answers there"),
        }
    }
}

/// A tablet reply, which always carries a status.
trait Reply {
    fn status(&self) -> Option<&Status>;
}

/// Implements [`Reply`] for messages that have a `status` field.
macro_rules! impl_reply {
    ($($reply:ident),*) => {
        $(impl Reply for pb::$reply {
            fn status(&self) -> Option<&Status> {
                self.status.as_ref()
            }
        })*
    };
}

impl_reply!(
    GetTableStatusReply,
    GetFollowerReply,
    TableSchemaReply,
    MakeSnapshotReply,
    ReplicaReply,
    CountReply,
    PutReply
);

/// Parses a table id and a partition id. The error is the message to print.
fn parse_partition(tid: &str, pid: &str) -> Result<(u32, u32), &'static str> {
    let tid = unsigned(tid).ok_or("Invalid args, tid should be uint32_t")?;
    let pid = unsigned(pid).ok_or("Invalid args, pid should be uint32_t")?;
    Ok((tid, pid))
}

/// Builds a one-line answer. The cause of a failure goes to standard error.
fn one_line_answer<R>(outcome: Result<R, Refusal>, done: &str, failed: &str) -> Answer {
    match outcome {
        Ok(_) => Answer::done(done),
        Err(e) => Answer::failed(failed).because(e.text),
    }
}

/// Runs the client. `usage` is the exit status for invalid flags.
pub(crate) fn main(flags: &Flags, usage: u8) -> ExitCode {
    let options = Options::new(flags);
    if options.command.is_none() && !options.interactive && std::io::stdin().is_terminal() {
        return fail(
            "--interactive=false without a command; give one as --cmd='...', or pipe commands in",
            usage,
        );
    }

    let endpoint = flags.text("endpoint").to_owned();
    if endpoint.is_empty() {
        return shell::start_failed(&options, "Start failed! not set endpoint", None);
    }

    if options.command.is_none() && options.interactive && !options.style.json {
        print_stdout(&format!("Welcome to openmldb with version {VERSION}-stela\n"));
    }

    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => return fail(&format!("cannot start: {e}; see ulimit -n"), 1),
    };
    let timeout = Duration::from_millis(flags.number("request_timeout_ms"));
    let mut session = Session { endpoint, timeout, layout: options.layout };
    shell::run(&mut session, &options, &runtime)
}

impl Shell for Session {
    fn prompt(&self) -> String {
        format!("{}> ", self.endpoint)
    }

    async fn command(&mut self, words: &Words<'_>, prompt: &mut dyn Confirm) -> Answer {
        shell::commands::run(COMMANDS, self, words, prompt).await
    }

    fn completions(&self) -> Box<dyn CompletionSource> {
        Box::new(commands::CommandNames)
    }
}
