//! Starts the mesh servers, and manages services of them with `weft service`.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use tokio::task::block_in_place;
use weft_e2e::cluster::{Cluster, weft};

use super::client::{Protocol, TestCall};
use crate::grpc::callable;
use crate::python::{Client as Process, Python};

/// The servers that all services of a protocol share. The part of a name before a hyphen is the server's version.
const SERVERS: [&str; 8] = ["v1-a", "v1-b", "v1-c", "v2-a", "shadow", "broken", "flaky", "slow"];

/// The servers of one protocol, and the nodes in front of them.
pub(super) struct Backends<'a> {
    pub(super) protocol: Protocol,
    python: &'a Python,
    cluster: &'a Cluster,
    servers: ServerProcess,
}

/// A process with servers. Dropping it kills the process.
pub(super) struct ServerProcess {
    addresses: BTreeMap<&'static str, String>,
    _process: Process,
}

/// A registered service.
pub(super) struct TestService<'a> {
    /// The name in Weft.
    name: String,
    backends: &'a Backends<'a>,
    pub(super) call: TestCall,
    /// The addresses that clients call.
    pub(super) nodes: Vec<String>,
    instances: usize,
}

impl ServerProcess {
    fn start(python: &Python, protocol: Protocol, names: &[&'static str]) -> Result<ServerProcess> {
        let mut process = match protocol {
            Protocol::Grpc => python.program("mesh_server.py", names)?,
            _ => python.node("mesh_server.js", &[&[protocol.to_string().as_str()], names].concat())?,
        };
        let ports = process.first_lines::<u16>(names.len()).with_context(|| format!("start the {protocol} servers"))?;
        let addresses = names.iter().zip(ports).map(|(name, port)| (*name, format!("127.0.0.1:{port}"))).collect();
        Ok(ServerProcess { addresses, _process: process })
    }

    pub(super) fn address(&self, server: &str) -> &str {
        &self.addresses[server]
    }
}

impl<'a> Backends<'a> {
    pub(super) fn start(python: &'a Python, cluster: &'a Cluster, protocol: Protocol) -> Result<Backends<'a>> {
        Ok(Backends { protocol, python, cluster, servers: ServerProcess::start(python, protocol, &SERVERS)? })
    }

    /// Starts a server in a process of its own, so that it can be killed.
    pub(super) fn start_separate(&self, server: &'static str) -> Result<ServerProcess> {
        ServerProcess::start(self.python, self.protocol, &[server])
    }

    pub(super) fn address(&self, server: &str) -> &str {
        self.servers.address(server)
    }

    /// Registers a service with default settings, and waits until all nodes can call its instances.
    pub(super) async fn service(&self, service: &'static str, servers: &[&str]) -> Result<TestService<'_>> {
        let (name, nodes) = match self.protocol {
            Protocol::Grpc => (format!("mesh.{service}"), self.cluster.addresses()),
            Protocol::Http => (format!("http:{service}"), self.cluster.addresses()),
            Protocol::Thrift => (format!("thrift:{service}"), self.cluster.thrift_addresses()),
        };
        let call = TestCall { protocol: self.protocol, service, header: None };
        let mut service = TestService { name, backends: self, call, nodes, instances: 0 };
        for server in servers {
            service.register(server, self.address(server))?;
        }
        service.wait_for_nodes().await?;
        Ok(service)
    }
}

impl TestService<'_> {
    /// Runs `weft service COMMAND NAME ARGUMENTS` at a node.
    fn weft(&self, node: usize, command: &str, arguments: &[&str]) -> Result<String> {
        let nodes = self.backends.cluster.addresses();
        let command = ["--server", &nodes[node % nodes.len()], "service", command, &self.name];
        block_in_place(|| weft(&[&command, arguments].concat()))
    }

    /// Registers an instance. Successive instances get different home nodes.
    pub(super) fn register(&mut self, server: &str, address: &str) -> Result<()> {
        let version = format!("version={}", server.split('-').next().unwrap_or(server));
        let mut arguments = vec!["--address", address, "--metadata", &version];
        if self.call.protocol == Protocol::Thrift {
            arguments.push("--metadata=thrift-connections=pooled");
        }
        self.weft(self.instances, "register", &arguments)?;
        self.instances += 1;
        Ok(())
    }

    pub(super) fn deregister(&mut self, address: &str) -> Result<()> {
        self.weft(0, "deregister", &["--address", address])?;
        self.instances -= 1;
        Ok(())
    }

    /// Waits until every node reports all instances as healthy. That is a linearizable read, so the node then has all settings.
    pub(super) async fn wait_for_nodes(&self) -> Result<()> {
        callable(&self.backends.cluster.addresses(), &self.name, self.instances as u64).await
    }

    /// Runs a command that changes the service's settings, and waits until all nodes have them.
    pub(super) async fn change(&self, command: &str, arguments: &[&str]) -> Result<()> {
        self.weft(0, command, arguments)?;
        self.wait_for_nodes().await
    }

    pub(super) async fn mark_idempotent(&self) -> Result<()> {
        let method = if self.call.protocol == Protocol::Http { "POST" } else { "Run" };
        self.change("configure", &["--force", "--idempotent", &format!("{}/{method}", self.name)]).await
    }

    /// Returns the output of `weft service describe --json`.
    pub(super) fn describe(&self) -> Result<serde_json::Value> {
        Ok(serde_json::from_str(&self.weft(0, "describe", &["--json"])?)?)
    }
}
