//! Apache Kafka as the source of a mirror. [`KafkaSource`] copies committed records with their offsets and timestamps, topic
//! settings, and the offsets of groups.
//!
//! The crate is a small Kafka client that only reads. It joins no group, and keeps all progress in the standby.
//!
//! | Module | Job |
//! |---|---|
//! | `login`, `connection`, `sasl`, `brokers` | Authenticated connections, and their pool |
//! | `topics`, `offsets`, `groups`, `acls` | Queries for the cluster's state |
//! | `snapshot` | Decides which group offsets are safe to copy, and whether the cluster is idle |
//! | `records`, `partition`, `fetch` | Copy records |
//! | `size_limit` | Raises size limits that would delete copied records |
//! | `source` | The steps of a round and of a switch |

mod acls;
mod brokers;
mod connection;
mod error;
mod fetch;
mod groups;
mod login;
mod offsets;
mod partition;
mod records;
mod sasl;
mod size_limit;
mod snapshot;
mod source;
mod topics;

pub use acls::{KafkaAcl, read_acls};
pub use connection::KafkaAccess;
pub use login::{PasswordLogin, SaslLogin, SaslMechanism};
pub use source::KafkaSource;
pub use topics::TopicSelection;
