//! The state machines of this node's groups: the registry's, and those of the shards once they are served.

use std::io;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use weft_cluster_base::ids::{LogPosition, RaftGroup};
use weft_host::Host;
use weft_raft::{AnyMachine, MachineFactory, RaftGroupConfig, StartedCallback};
use weft_registry::{RegistryHandle, RegistryReplica};
use weft_shard::{ShardManager, StallTracker};
use weft_storage::Storage;

use super::RaftConfig;

/// Creates the state machines for `weft-raft`.
pub(super) struct NodeMachines {
    registry: RegistryHandle,
    storage: Storage,
    host: Arc<dyn Host>,
    config: RaftConfig,
    shards: OnceLock<ShardManager>,
}

impl NodeMachines {
    pub(super) fn new(
        registry: RegistryHandle,
        storage: Storage,
        host: Arc<dyn Host>,
        config: RaftConfig,
    ) -> NodeMachines {
        NodeMachines { registry, storage, host, config, shards: OnceLock::new() }
    }

    /// Returns the tracker of failing background work, once the shards are served.
    pub(super) fn stalls(&self) -> Option<&StallTracker> {
        self.shards.get().map(ShardManager::stalls)
    }

    /// Returns the shards, once they are served.
    pub(super) fn shards(&self) -> Option<&ShardManager> {
        self.shards.get()
    }

    /// Enables the creation of shard state machines.
    ///
    /// # Errors
    /// Fails if it was called before.
    pub(super) fn serve(&self, shards: ShardManager) -> io::Result<()> {
        self.shards.set(shards).map_err(|_| io::Error::other("the shards are served already"))
    }
}

impl MachineFactory for NodeMachines {
    fn config(&self, id: RaftGroup) -> RaftGroupConfig {
        self.config.of_group(id)
    }

    fn open(
        &self,
        id: RaftGroup,
        checkpoint: Option<(LogPosition, Bytes)>,
    ) -> io::Result<(Box<dyn AnyMachine>, StartedCallback)> {
        let Some(shard) = id.shard() else {
            let registry = self.registry.clone();
            let storage = self.storage.clone();
            let (replica, kept) =
                RegistryReplica::recover(registry.clone(), storage.clone(), self.host.clone(), checkpoint)?;
            let started: StartedCallback = Box::new(move |group| {
                kept.started(group.clone());
                storage.register(id, kept);
                registry.attach(Some(group.clone()));
            });
            return Ok((Box::new(replica), started));
        };
        let shards = self.shards.get().ok_or_else(|| io::Error::other("shards are not served yet"))?.clone();
        let machine = shards.machine(shard, checkpoint)?;
        Ok((machine, Box::new(move |group| shards.started(shard, group.clone()))))
    }

    fn stopped(&self, id: RaftGroup) {
        match (id.shard(), self.shards.get()) {
            (None, _) => self.registry.attach(None),
            (Some(shard), Some(shards)) => shards.stopped(shard),
            (Some(_), None) => {}
        }
    }
}
