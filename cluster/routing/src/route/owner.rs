//! Finds the instance that owns a call's key.

use std::sync::Arc;

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::registry::{Service, names};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{InstanceRecord, SlotPhase, SlotRoute};
use weft_proto::v1::{Error, ErrorCode};

use crate::ownership::slot_of;

/// Where a call of an owned service goes.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyOwner {
    /// The owning instance. If it has been deregistered, only its ID is known.
    pub instance: Arc<InstanceRecord>,
    /// The node that holds the slot. It can differ from the instance's home node until the slot has followed the instance.
    pub home: NodeId,
    /// The assignment, which that node checks.
    pub route: SlotRoute,
}

/// Why a key has no owner that can be called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoKeyOwner {
    /// The service is not owned.
    NotOwned,
    /// The service has no healthy instance.
    NoInstance,
    /// An owner is expected soon. The text names the condition that the call waits for.
    Pending(&'static str),
}

/// Returns the owner of a key's hash. Load, latency and ejections play no part.
///
/// # Errors
/// Returns why the key has no owner that can be called now.
pub fn key_owner(view: &ClusterView, service: &Service, key: u64) -> Result<KeyOwner, NoKeyOwner> {
    if !service.is_owned() {
        return Err(NoKeyOwner::NotOwned);
    }
    let registry = &view.registry;
    let pending = |reason| match registry.instances_of(service).any(|instance| instance.healthy) {
        true => NoKeyOwner::Pending(reason),
        false => NoKeyOwner::NoInstance,
    };
    let table = registry.slot_table(&service.record().namespace, &service.record().name);
    let table =
        table.filter(|table| registry.is_current(table)).ok_or_else(|| pending("its slot is not assigned yet"))?;
    let slot = slot_of(key, table.slots.len() as u32);
    let record = &table.slots[slot as usize];
    let home = NodeId(record.home);
    let owner =
        |instance| KeyOwner { instance, home, route: SlotRoute { slot, epoch: record.epoch, key, arrival: None } };
    let deregistered = || {
        let address = format!("instance {}", record.instance);
        Arc::new(InstanceRecord { id: record.instance, address, ..InstanceRecord::default() })
    };
    match (record.phase(), registry.instance(InstanceId(record.instance))) {
        _ if record.epoch == 0 => Err(pending("its slot is not assigned yet")),
        (SlotPhase::Revoked, _) => Err(pending("the lease of its former home node has not expired yet")),
        (SlotPhase::Active, Some(_)) if !view.usable(home) => Err(pending("its owner's home node is not responding")),
        (SlotPhase::Active, Some(instance)) if instance.healthy => Ok(owner(instance.clone())),
        (_, instance) if view.usable(home) && registry.serves_while_releasing(table, record) => {
            Ok(owner(instance.cloned().unwrap_or_else(deregistered)))
        }
        _ => Err(pending("its slot is moving to another instance")),
    }
}

/// Returns the error for a call to an owned service from which servers could read different keys.
pub fn ambiguous_key(problem: &str, remedy: &str) -> Error {
    error(ErrorCode::InvalidArgument, format!("the call's key is ambiguous, because {problem}: {remedy}"))
}

/// Returns the error for a call without a key to an owned service. `service` is the name that the call used.
pub fn missing_key(service: &str) -> Error {
    let remedy = match names::is_grpc(service) {
        true => "set the weft-key metadata",
        false => "set the weft-key header, or configure the key's source with `weft service configure NAME --key`",
    };
    let message = format!(
        "weft-key is missing: service {} is owned, so each call needs a key, as does each event that it handles; {remedy}",
        names::shown(service)
    );
    error(ErrorCode::InvalidArgument, message)
}
