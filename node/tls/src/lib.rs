//! Certificates and TLS configuration for links, client listeners and connections to instances.
//!
//! [`Authority`] issues certificates, and [`Rollover`] rotates the CA. [`Credentials`] are loaded from PEM files and reloaded
//! while the node runs. [`ServerTls`] accepts client connections.
//!
//! Any certificate from the cluster CA identifies a node of the cluster, so the CA must be used for nothing else. The node's
//! name is the certificate's common name, or its first DNS name if it has none.

mod accept;
mod ahead;
mod authority;
mod client_certificate;
mod config;
mod credentials;
mod expiring;
mod metrics;
mod rollover;
mod speak;
pub mod testing;
mod watch;

use std::path::PathBuf;

pub use accept::{ServerTls, begins_tls};
pub use ahead::Ahead;
pub use authority::{Authority, Issued, Keys};
pub use client_certificate::ClientCertificate;
pub use config::{ServerTlsConfig, TlsConfig};
pub use credentials::{
    Certificate, Credentials, check, credentials, load, load_server, name_of, roots, roots_in, server_faults,
    system_roots, unreadable, verify,
};
pub use metrics::CertificateMetrics;
pub use rollover::Rollover;
pub use speak::{Clients, Clock, HTTP1, HTTP2, client, provider, server};
pub use watch::watch;

/// The longest node name, as in DNS.
pub const NAME_BYTES_MAX: usize = 63;

/// Why certificates could not be made or loaded.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file and what is wrong with it.
    #[error("{}: {reason}", file.display())]
    File {
        /// Which.
        file: PathBuf,
        /// What is wrong, and what would be right.
        reason: String,
    },
    /// Something else, one sentence.
    #[error("{0}")]
    Invalid(String),
}
