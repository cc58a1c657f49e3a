//! The Kubernetes code that nodes and commands share.
//!
//! - [`api`] reaches the Kubernetes API.
//! - [`injection`] adds the agent to a pod.

pub mod api;
pub mod injection;
