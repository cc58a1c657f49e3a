//! Certificates and TLS configuration for links, client listeners and connections to instances.
//!
//! - [`Authority`] issues certificates, and [`Rollover`] rotates the CA.
//! - [`Credentials`] are a certificate chain, its key and the trusted CAs, loaded from PEM files.
//! - [`watch()`] reloads those files every minute and on request. Unusable files never replace a working certificate.
//! - [`ServerTls`] accepts client connections, and [`ClientCertificate`] authenticates the node to instances.
//!
//! Any certificate from the cluster CA identifies a node of the cluster, so the CA must be used for nothing else. The
//! node's name is the certificate's common name, or its first DNS name if it has none.
//!
//! There are no revocation lists. Instead, a client's connection is closed when its certificate expires.
//!
//! The crate starts no threads or tasks. Functions that read or write files block, so async code must call them through
//! `Host::run_blocking`. Validity is checked against the `Host`'s clock, which simulations control.

mod accept;
mod authority;
mod client_certificate;
mod config;
mod credentials;
mod expiring;
mod layers;
mod metrics;
mod prefixed_io;
mod rollover;
mod rustls_config;
pub mod self_issued;
mod signature;
pub mod testing;
mod watch;

use std::path::PathBuf;

pub use accept::{ServerTls, begins_tls};
pub use authority::{Authority, IssuedCertificate, KeyAlgorithm};
pub use client_certificate::ClientCertificate;
pub use config::{ServerTlsConfig, TlsConfig};
pub use credentials::{
    Certificate, Credentials, RootsError, check, credentials, load, load_server, name_of, read_certificates, read_pem,
    roots, roots_in, server_file_errors, system_roots, unreadable_files, verify,
};
pub use layers::{beneath_tls, certificate_time_left};
pub use metrics::CertificateMetrics;
pub use prefixed_io::PrefixedIo;
pub use rollover::Rollover;
pub use rustls_config::{ClientAuth, HTTP1, HTTP2, HostClock, RustlsConfigError, client, provider, server};
pub use signature::Signature;
pub use watch::watch;

/// The longest node name, as in DNS.
pub const NAME_BYTES_MAX: usize = 63;

/// A failure to create or load certificates.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file is missing, unreadable or invalid.
    #[error("{}: {reason}", file.display())]
    File {
        /// The file's path.
        file: PathBuf,
        /// The problem, and its remedy if there is one.
        reason: String,
    },
    /// Any other failure, with its message.
    #[error("{0}")]
    Invalid(String),
}
