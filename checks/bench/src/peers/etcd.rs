//! Runs etcd on three servers, and calls its gRPC API.

use std::fs::File;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use tempfile::TempDir;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;
use weft_e2e::cluster::free_ports;

use crate::calls::{Process, installed};
use crate::parts::with_timeout;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The servers, which are killed on drop.
pub(crate) struct Etcd {
    servers: Vec<Process>,
    channel: Channel,
    _directory: TempDir,
}

/// The first fields of `PutRequest`. Without a value, it is also a `RangeRequest`. Source: etcd's `rpc.proto`.
#[derive(Clone, prost::Message)]
struct KeyRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

impl Etcd {
    pub(crate) async fn start() -> Result<Etcd> {
        installed("etcd", "install the package `etcd-server`")?;
        let directory = TempDir::with_prefix("weft-bench-etcd-").context("create a directory for the servers")?;
        let mut clients: Vec<String> = free_ports(6)?.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
        let peers = clients.split_off(3);
        let members = Vec::from_iter(peers.iter().enumerate().map(|(index, peer)| format!("n{index}={peer}")));
        let mut servers = Vec::new();
        for (index, (client, peer)) in clients.iter().zip(&peers).enumerate() {
            let mut command = Command::new("etcd");
            command.args(["--name", &format!("n{index}"), "--initial-cluster", &members.join(",")]);
            command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            let log = File::create(directory.path().join(format!("{index}.log")))?;
            servers.push(Process::start(command.current_dir(directory.path()).stderr(log))?);
        }

        let channel = Endpoint::from_shared(clients.swap_remove(0))?.connect_lazy();
        let etcd = Etcd { servers, channel, _directory: directory };
        let serving = async {
            while etcd.put("ready".into(), String::new()).await.is_err() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            Ok(())
        };
        with_timeout(START_TIMEOUT, serving).await.context("start etcd")?;
        Ok(etcd)
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.servers.iter().flat_map(Process::tree).collect()
    }

    pub(crate) async fn put(&self, key: String, value: String) -> Result<()> {
        self.call("/etcdserverpb.KV/Put", KeyRequest { key: key.into(), value: value.into() }).await
    }

    /// Reads a key linearizably.
    pub(crate) async fn get(&self, key: String) -> Result<()> {
        self.call("/etcdserverpb.KV/Range", KeyRequest { key: key.into(), value: Bytes::new() }).await
    }

    async fn call(&self, path: &'static str, request: KeyRequest) -> Result<()> {
        let mut client = Grpc::new(self.channel.clone());
        client.ready().await?;
        client.unary(tonic::Request::new(request), path.parse()?, ProstCodec::<KeyRequest, ()>::default()).await?;
        Ok(())
    }
}
