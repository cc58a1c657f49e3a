//! Deterministic simulation of whole Weft clusters under turmoil. Nodes run the production code (`weft_node::run`) on
//! one thread, in simulated time, and every fault derives from one seed.
//!
//! A [`plan::Plan`] holds the cluster size, the workload options and the fault schedule. [`run::run`] executes it in
//! four phases:
//!
//! 1. Bootstrap: the [`cluster::Cluster`] starts and the workload creates its topic.
//! 2. Storm: the [`workload`] clients run while faults are injected.
//! 3. Drain: the faults are healed, and the consumer group catches up.
//! 4. Read: the final log is read from the shard leaders, and then from each node's disk.
//!
//! [`mix`] derives the plan of a random seed, with a subset of all workloads and operator actions.
//!
//! Clients record every request and result in a [`history::History`]. The checkers in [`guarantees`] examine it
//! afterwards.
//!
//! The same seed must produce the same run. [`entropy`] seeds the thread's randomness and wall clock, so each run needs
//! a fresh thread, and [`trace`] hashes all traffic so that two runs can be compared. [`host`], [`disk`] and [`net`]
//! implement `weft_host::Host` for simulated nodes.
//!
//! turmoil cannot stop a host's clock, so a pause is simulated by holding all of the host's messages.

pub mod cluster;
pub mod disk;
pub mod entropy;
pub mod file_faults;
pub mod firewall;
pub mod guarantees;
pub mod history;
pub mod host;
pub mod logs;
pub mod mix;
pub mod net;
mod network;
mod node;
pub mod ondisk;
mod operator;
pub mod plan;
pub mod run;
pub mod settings;
pub mod trace;
pub mod workload;
pub mod zones;
