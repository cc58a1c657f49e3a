//! The control plane, independent of any client protocol.
//!
//! [`metadata`] is the admin API that frontends call. [`instances`] registers and health-checks service instances, [`handlers`]
//! runs push subscriptions, and [`audit`] publishes the audit log.

pub mod audit;
pub mod handlers;
pub mod instances;
pub mod metadata;
pub mod ownership;
