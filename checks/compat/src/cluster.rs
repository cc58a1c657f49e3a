//! Up to three nodes of one cluster, each of which can be stopped and then started with another binary.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::archive;
use crate::node::{NAMES, Node, NodeSpec, Sandbox, wait_until};

pub(crate) struct Cluster {
    members: Vec<Member>,
}

struct Member {
    sandbox: Sandbox,
    spec: NodeSpec,
    node: Option<Node>,
}

impl Cluster {
    /// Prepares nodes with empty data directories, each with the others as its seeds. `binary` issues their certificates.
    pub(crate) fn new(binary: &Path, count: usize) -> Result<Cluster> {
        let names = &NAMES[..count];
        let certificates = Sandbox::new(binary, names)?;
        let mut members = Vec::new();
        for name in names {
            let spec = NodeSpec::new(name, count)?;
            members.push(Member { sandbox: certificates.with_same_certificates()?, spec, node: None });
        }

        let peers: Vec<String> = members.iter().map(|member| member.spec.peer_address()).collect();
        for (index, member) in members.iter_mut().enumerate() {
            member.spec.seeds.clone_from(&peers);
            member.spec.seeds.remove(index);
        }
        Ok(Cluster { members })
    }

    /// Starts a new cluster, and waits until it is healthy.
    pub(crate) fn bootstrap(binary: &Path, count: usize) -> Result<Cluster> {
        let mut cluster = Cluster::new(binary, count)?;
        cluster.start_all(binary)?;
        Ok(cluster)
    }

    /// Starts one node on each archived data directory, and waits until the cluster is healthy.
    pub(crate) fn open(binary: &Path, archives: &[impl AsRef<Path>]) -> Result<Cluster> {
        let mut cluster = Cluster::new(binary, archives.len())?;
        for (index, archive) in archives.iter().enumerate() {
            cluster.unpack(index, archive.as_ref())?;
        }
        cluster.start_all(binary)?;
        Ok(cluster)
    }

    /// Adds a setting to the later starts of all nodes.
    pub(crate) fn set(&mut self, key: &str, value: &str) {
        self.members.iter_mut().for_each(|member| member.spec.settings.push(format!("{key}={value}")));
    }

    pub(crate) fn unpack(&self, index: usize, archive: &Path) -> Result<()> {
        archive::unpack(archive, &self.members[index].sandbox.path("data"))
    }

    /// Archives the data directory of a stopped node.
    pub(crate) fn pack(&self, index: usize, archive: &Path) -> Result<()> {
        ensure!(self.members[index].node.is_none(), "{} is running", NAMES[index]);
        archive::pack(&self.members[index].sandbox.path("data"), archive)
    }

    /// Returns a node that was started, and has not been stopped or killed since.
    pub(crate) fn node(&self, index: usize) -> &Node {
        self.members[index].node.as_ref().expect("the caller has started the node")
    }

    /// Starts a node, and does not wait for it.
    pub(crate) fn start(&mut self, index: usize, binary: &Path) -> Result<()> {
        let member = &mut self.members[index];
        member.node = Some(Node::spawn(member.sandbox.with_binary(binary), &member.spec)?);
        Ok(())
    }

    /// Starts the nodes that do not run, and waits until the cluster is healthy.
    pub(crate) fn start_all(&mut self, binary: &Path) -> Result<()> {
        for index in 0..self.members.len() {
            if self.members[index].node.is_none() {
                self.start(index, binary)?;
            }
        }
        self.wait_until_healthy()
    }

    /// Starts the first `count` nodes, and waits until they are ready. For clusters that do not become healthy.
    pub(crate) fn start_until_ready(&mut self, binary: &Path, count: usize) -> Result<()> {
        (0..count).try_for_each(|index| self.start(index, binary))?;
        self.running().try_for_each(|node| node.wait_until(|| node.require_ready()))
    }

    /// Waits until every running node is ready, and reports its cluster as healthy.
    pub(crate) fn wait_until_healthy(&self) -> Result<()> {
        self.running().try_for_each(Node::wait_until_healthy)
    }

    /// Shuts a node down gracefully.
    pub(crate) fn stop(&mut self, index: usize) -> Result<()> {
        self.members[index].node.take().context("the node is not running")?.stop()
    }

    /// Replaces the binary of one node at a time.
    pub(crate) fn roll(&mut self, binary: &Path) -> Result<()> {
        for index in 0..self.members.len() {
            self.stop(index)?;
            self.start_all(binary)?;
        }
        Ok(())
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.members[index].node = None;
    }

    pub(crate) fn kill_all(&mut self) {
        self.members.iter_mut().for_each(|member| member.node = None);
    }

    /// Kills the running nodes, starts them with `binary`, and waits until the cluster is healthy.
    pub(crate) fn crash_and_restart(&mut self, binary: &Path) -> Result<()> {
        let running: Vec<usize> = (0..self.members.len()).filter(|index| self.members[*index].node.is_some()).collect();
        self.kill_all();
        for index in running {
            self.start(index, binary)?;
        }
        self.wait_until_healthy()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Node> {
        self.members.iter().filter_map(|member| member.node.as_ref())
    }

    /// Fails unless the first node reports this feature level for the cluster.
    pub(crate) fn require_level(&self, level: u32) -> Result<()> {
        let found = self.node(0).feature_level()?;
        ensure!(found == level, "the cluster runs at feature level {found} instead of {level}");
        Ok(())
    }

    pub(crate) fn shards(&self) -> Result<Vec<Value>> {
        let documents = self.node(0).cli(&["cluster", "shards"])?;
        documents.first().and_then(Value::as_array).cloned().context("the output is not a list")
    }

    /// Makes a node lead all shards, which also pins them to it.
    pub(crate) fn transfer_shards(&self, name: &str) -> Result<()> {
        for shard in 0..self.shards()?.len() {
            // A transfer is rejected until its target follows the leader.
            wait_until(|| self.node(0).cli(&["cluster", "transfer", &shard.to_string(), name]))?;
        }
        self.wait_until_led_by(name)
    }

    pub(crate) fn wait_until_led_by(&self, name: &str) -> Result<()> {
        wait_until(|| {
            let shards = self.shards()?;
            ensure!(shards.iter().all(|shard| shard["owner"] == name), "{name} does not lead all shards: {shards:?}");
            Ok(())
        })
    }
}
