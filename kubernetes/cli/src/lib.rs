//! The commands of `weft` that work with Kubernetes.
//!
//! - [`inject`] adds the agent to manifests. It is a filter, and contacts no cluster.
//! - [`lifecycle`] runs inside that agent. It responds to the kubelet, and decides when the pod gets calls.
//! - The Helm chart runs the hooks [`create_secrets`] and [`pre_stop`], the [`controller`] and, on Linux, `cni`.

// These macros shadow the standard ones, and escape control characters.
#[macro_use]
extern crate weft_cli_base;

#[cfg(target_os = "linux")]
pub mod cni;
pub mod controller;
pub mod create_secrets;
pub mod inject;
pub mod lifecycle;
pub mod pre_stop;
mod probe;
pub mod readiness;
mod yaml;
