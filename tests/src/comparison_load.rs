//! Load generators for the systems that `tests/bench/throughput` compares with Stela, where their own tools cannot
//! produce the workload: Redis with replica acknowledgements, and etcd.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;

/// The system to benchmark, and its address.
#[derive(clap::Subcommand)]
pub enum System {
    /// Redis: SET, and WAIT until the replicas have it
    RedisWait {
        /// The port of the master on 127.0.0.1
        port: u16,
        /// Number of replicas that must acknowledge each value
        #[arg(long, default_value_t = 2)]
        replicas: u32,
        #[command(flatten)]
        load: Load,
    },
    /// etcd: Put
    Etcd {
        /// The members, as http://127.0.0.1:PORT
        #[arg(required = true)]
        members: Vec<String>,
        #[command(flatten)]
        load: Load,
    },
}

/// The workload parameters.
#[derive(clap::Args, Clone)]
pub struct Load {
    /// Number of concurrent callers, each with one request in flight
    #[arg(long, default_value_t = 50)]
    callers: u32,
    /// Duration in seconds
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Bytes in each value
    #[arg(long, default_value_t = 100)]
    value_size: usize,
    /// Number of distinct keys
    #[arg(long, default_value_t = 10_000)]
    keys: u32,
}

impl Load {
    fn key(&self) -> String {
        format!("key{:09}", rand::random_range(0..self.keys))
    }
}

/// Runs the load and prints the throughput in requests per second.
pub async fn run(system: System) -> Result<()> {
    let mut callers = JoinSet::new();
    let load = match &system {
        System::RedisWait { load, .. } | System::Etcd { load, .. } => load.clone(),
    };

    let started = Instant::now();
    let end = started + Duration::from_secs(load.seconds);
    match system {
        System::RedisWait { port, replicas, load } => {
            for _ in 0..load.callers {
                callers.spawn(redis(port, replicas, load.clone(), end));
            }
        }
        System::Etcd { members, load } => {
            let mut channels = Vec::new();
            for member in members {
                let endpoint = Endpoint::from_shared(member)?.tcp_nodelay(true);
                channels.push(endpoint.connect().await.context("no member answers")?);
            }
            for caller in 0..load.callers as usize {
                let channel = channels[caller % channels.len()].clone();
                callers.spawn(etcd(channel, load.clone(), end));
            }
        }
    }

    let mut completed = 0;
    while let Some(caller) = callers.join_next().await {
        completed += caller??;
    }
    println!("{:.0}", completed as f64 / started.elapsed().as_secs_f64());
    Ok(())
}

async fn redis(port: u16, replicas: u32, load: Load, end: Instant) -> Result<u64> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.set_nodelay(true)?;
    let value = "v".repeat(load.value_size);
    let expected = format!("+OK\r\n:{replicas}\r\n");

    let mut completed = 0;
    let mut response = vec![0; expected.len()];
    while Instant::now() < end {
        let key = load.key();
        let request = format!(
            "*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n{value}\r\n*3\r\n$4\r\nWAIT\r\n$1\r\n{replicas}\r\n$1\r\n0\r\n",
            key.len(),
            value.len()
        );
        stream.write_all(request.as_bytes()).await?;

        stream.read_exact(&mut response).await?;
        if response != expected.as_bytes() {
            bail!("Redis answers {:?}", String::from_utf8_lossy(&response));
        }
        completed += 1;
    }
    Ok(completed)
}

/// The fields of etcd's `PutRequest` that are used here.
#[derive(Clone, PartialEq, Message)]
struct Put {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// etcd's `PutResponse`, whose fields are ignored.
#[derive(Clone, PartialEq, Message)]
struct PutResponse {}

async fn etcd(channel: tonic::transport::Channel, load: Load, end: Instant) -> Result<u64> {
    let mut client = tonic::client::Grpc::new(channel);
    let mut completed = 0;
    while Instant::now() < end {
        client.ready().await?;
        let put = Put { key: load.key().into_bytes(), value: vec![b'v'; load.value_size] };
        let codec: tonic_prost::ProstCodec<Put, PutResponse> = tonic_prost::ProstCodec::default();
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        client.unary(tonic::Request::new(put), path, codec).await?;
        completed += 1;
    }
    Ok(completed)
}
