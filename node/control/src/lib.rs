//! The control plane, independent of any client protocol.
//!
//! - [`metadata`] is the admin API that frontends call, with one type per kind of resource, such as `TopicAdmin` and
//!   `ServiceAdmin`. All of them build on `MetadataStore`, which authorizes, commits and audits registry changes.
//! - [`instances`] registers service instances. `InstanceManager` health-checks those whose home is this node, tracks
//!   their leases, and moves instances away from dead home nodes.
//! - [`handlers`] runs push subscriptions. `HandlerDispatcher` consumes on behalf of a group on the shards that this
//!   node leads, and calls the group's service or webhook.
//! - [`ownership`] runs the background tasks of key ownership: the slot lease, slot releases and slot planning.
//! - [`audit`] publishes audit records to a topic.
//!
//! # Tasks
//!
//! Admin requests run on the frontend's task. One task drives the instance state machine, and spawns a task for each
//! health check and registry write. One task follows the view for handlers, and spawns a push task for each group and
//! shard. Schema compilation runs on blocking threads.
//!
//! # Invariants
//!
//! - Durable state lives in the registry and the shards. Only the registry's leader moves slots and the instances of
//!   dead nodes.
//! - A committed change waits, up to a timeout, until this node has applied it, so that the next request here sees it.
//! - A handler call that could not reach an instance uses no delivery attempt.

pub mod audit;
pub mod handlers;
pub mod instances;
mod local_targets;
pub mod metadata;
pub mod ownership;
