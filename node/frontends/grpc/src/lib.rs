//! The gRPC frontend: the services of `weft.v1`, health checking, reflection, and the proxy for users' gRPC services.
//!
//! - Each `*Service` type implements one generated tonic trait. It translates requests into calls to the broker or the
//!   control plane, and converts their errors with `weft_api::status`.
//! - [`proxy::GrpcProxy`] passes calls for users' services to the mesh without decoding their messages.
//! - [`in_process`] offers both to other frontends, which is how JSON requests reach gRPC services.
//!
//! Connections belong to `weft-listener`, which authenticates each request and attaches its `Caller`. A request without
//! one is anonymous. Authorization is done by the broker, the control plane and the mesh, so that it is the same for
//! every protocol.
//!
//! Requests run on the client workers. A request's future is dropped when its client resets the stream, so it can be
//! cancelled at any `await`. A subscription runs in its own task, while a publish stream is driven by the reader of its
//! responses. Watches, taps and reflection streams end when the node's `stop` token is cancelled.

pub mod access;
pub mod backups;
pub mod calls;
pub mod cluster;
pub mod events;
pub mod handlers;
mod health;
pub mod in_process;
pub mod kafka_groups;
pub mod kafka_transactions;
mod namespace;
pub mod ownership;
pub mod proxy;
pub mod reflection;
pub mod schedules;
pub mod schemas;
pub mod services;
pub mod topics;
pub mod traffic;

pub use health::HealthService;
pub use reflection::ReflectionService;
