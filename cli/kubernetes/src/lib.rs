//! The agent on Kubernetes.
//!
//! - [`inject`] adds the agent to manifests. It is a filter, and contacts no cluster.
//! - [`lifecycle`] runs inside that agent. It responds to the kubelet, and decides when the pod gets calls.

// These macros shadow the standard ones, and escape control characters.
#[macro_use]
extern crate weft_cli_base;

pub mod inject;
pub mod lifecycle;
mod probe;
mod yaml;
