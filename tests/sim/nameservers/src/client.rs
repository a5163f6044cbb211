//! The clients of the nameservers' gRPC service. They reach every nameserver that runs, even one that is cut off from
//! the others.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::secure::{self, Channel};
use stela_proto::nameserver as pb;
use stela_proto::nameserver::change_members_request::Change;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_sim::random::Random;
use stela_types::clock::ms;
use stela_types::code::{Code, Refusal};
use stela_types::wire;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

use crate::history::History;
use crate::network::Host;
use crate::oracle::{Violation, report};

/// The time after which a client of the workload tries another nameserver.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// A nameserver has ended a transfer of the leadership by this time, including its probes of the links.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of a client that waits for the nameserver's own answer.
const PATIENT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_PAUSE_MS: u64 = 400;
/// Names have up to this much padding, so that some entries exceed the packet size of a faulty link.
const MAX_PADDING: usize = 100;

#[derive(Clone)]
pub struct Client {
    history: Arc<Mutex<History>>,
    random: Random,
    /// The connection to each nameserver, if one is open.
    connections: Vec<Option<NameserverClient<Channel>>>,
    last_request: pb::RequestId,
}

impl Client {
    pub fn new(history: Arc<Mutex<History>>, nameservers: usize, random: &mut Random) -> Self {
        Self {
            history,
            random: Random::new(random.next_u64()),
            connections: vec![None; nameservers],
            last_request: pb::RequestId { client: random.next_u64(), seq: 0 },
        }
    }

    /// Creates and lists databases at random nameservers.
    pub async fn run_workload(mut self) {
        loop {
            sleep(ms(self.random.below(MAX_PAUSE_MS))).await;
            if self.random.chance(500) {
                let host = self.random_host();
                self.read(host).await;
            } else {
                self.write_anywhere().await;
            }
        }
    }

    /// Retries one creation under the same request ID until a nameserver acknowledges it.
    async fn write_anywhere(&mut self) {
        let (database, request) = self.start_write();
        loop {
            let host = self.random_host();
            if self.try_write(host, database, &request, ATTEMPT_TIMEOUT).await {
                return;
            }
            sleep(ms(self.random.below(MAX_PAUSE_MS))).await;
        }
    }

    /// Retries one creation at one nameserver until it is acknowledged.
    pub async fn write_at(mut self, host: Host) {
        let (database, request) = self.start_write();
        while !self.try_write(host, database, &request, PATIENT_TIMEOUT).await {
            sleep(ms(MAX_PAUSE_MS)).await;
        }
    }

    fn start_write(&mut self) -> (usize, pb::DbRequest) {
        let database = self.history.lock().start_write();
        let name = format!("d{database}_{}", "x".repeat(self.random.index(MAX_PADDING)));
        self.last_request.seq += 1;
        (database, pb::DbRequest { name, request: Some(self.last_request) })
    }

    async fn try_write(
        &mut self,
        host: Host,
        database: usize,
        request: &pb::DbRequest,
        limit: Duration,
    ) -> bool {
        let mut nameserver = self.connection(host);
        let Ok(Ok(reply)) = timeout(limit, nameserver.create_db(request.clone())).await else {
            return false;
        };
        self.connections[host.0] = Some(nameserver);

        let outcome = wire::outcome(reply.get_ref().status.as_ref());
        tracing::debug!(%host, database, ?outcome, "write");
        match outcome {
            Ok(()) => self.history.lock().finish_write(database),
            Err(refusal) if refusal.code == Code::DatabaseExists => {
                report(Violation::Safety, &format!("the creation of {database} was applied twice"));
            }
            Err(_) => return false,
        }
        true
    }

    /// Lists the databases at one nameserver, and returns whether that has succeeded.
    pub async fn read(&mut self, host: Host) -> bool {
        let start = self.history.lock().start_read();
        let mut nameserver = self.connection(host);
        let call = nameserver.show_db(pb::ShowDbRequest {});
        let Ok(Ok(reply)) = timeout(ATTEMPT_TIMEOUT, call).await else { return false };
        self.connections[host.0] = Some(nameserver);

        let reply = reply.into_inner();
        if wire::outcome(reply.status.as_ref()).is_err() {
            return false;
        }
        let number = |name: &String| name.strip_prefix('d')?.split_once('_')?.0.parse().ok();
        let listed = reply.names.iter().filter_map(number).collect();
        if let Err(reason) = self.history.lock().finish_read(start, listed) {
            report(Violation::Safety, &format!("{host} is not linearizable: {reason}"));
        }
        true
    }

    /// Requests a change of the members at a random nameserver, which may reject it.
    pub async fn change_members(mut self, change: Change, member: Host, instead_of: Option<Host>) {
        let host = self.random_host();
        let request = self.change_members_at(host, change, Some(member), instead_of);
        let limit = if change == Change::Lead { TRANSFER_TIMEOUT } else { ATTEMPT_TIMEOUT };
        let _ = timeout(limit, request).await; // the oracles hold whatever the outcome is
    }

    /// Requests a change of the members at one nameserver, and waits for its answer.
    pub async fn change_members_at(
        mut self,
        host: Host,
        change: Change,
        member: Option<Host>,
        instead_of: Option<Host>,
    ) -> Result<(), Refusal> {
        let request = pb::ChangeMembersRequest {
            change: change.into(),
            endpoint: member.map(Host::endpoint).unwrap_or_default(),
            instead_of: instead_of.map(Host::endpoint).unwrap_or_default(),
        };
        let reply = timeout(PATIENT_TIMEOUT, self.connection(host).change_members(request)).await;
        let outcome = match reply {
            Ok(Ok(reply)) => wire::outcome(reply.get_ref().status.as_ref()),
            _ => Err(Code::RpcFailed.into()),
        };
        tracing::info!(%host, ?change, ?member, ?outcome, "the operator has a reply");
        outcome
    }

    fn random_host(&mut self) -> Host {
        Host(self.random.index(self.connections.len()))
    }

    /// Takes the connection to a nameserver. It is put back only after a reply, so a broken one is not reused.
    fn connection(&mut self, host: Host) -> NameserverClient<Channel> {
        self.connections[host.0].take().unwrap_or_else(|| {
            let address = Endpoint::from_shared(format!("http://{}", host.endpoint()));
            NameserverClient::new(secure::connect_lazy(&address.expect("the address is valid")))
        })
    }
}
