//! Selects an instance for a call, under its service's traffic policies and overload protection.

pub(crate) mod balancer;
pub(crate) mod direct;
pub(crate) mod ejection;
pub(crate) mod instance_stats;
pub(crate) mod overload;
pub(crate) mod sampling;
pub(crate) mod selection;
pub(crate) mod traffic;
