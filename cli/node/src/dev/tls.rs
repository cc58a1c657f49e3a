//! The TLS files of `weft dev --tls`: a CA for the client-facing ports only, and one certificate that all nodes share.

use std::path::{Path, PathBuf};

use weft_cli_base::args::loopback;
use weft_cli_base::failure::Failure;
use weft_host::Host;
use weft_node::config::Config;
use weft_sdk::Tls;
use weft_tls::{Authority, KeyAlgorithm, ServerTlsConfig};

use crate::ca;

/// The certificate that all nodes present, and the CA that their clients must trust.
pub(super) struct PortFiles {
    pub(super) ca: PathBuf,
    certificate: ServerTlsConfig,
}

impl PortFiles {
    /// Creates the files that do not exist yet in the subdirectory `clients` of `dir`.
    pub(super) fn prepare(dir: &Path, host: &dyn Host) -> Result<PortFiles, Failure> {
        let dir = dir.join("clients");
        let disk = host.disk();
        let ca = dir.join("ca.pem");
        let ca_key = dir.join("ca.key");
        let authority = match disk.exists(&ca) && disk.exists(&ca_key) {
            true => Authority::load(&*disk, &ca, &ca_key)?,
            false => ca::init(host, &dir, "dev-clients", KeyAlgorithm::P256)?,
        };
        let cert = dir.join("ports.pem");
        let key = dir.join("ports.key");
        if !disk.exists(&cert) || !disk.exists(&key) {
            let issued = authority.issue(host, "weft-dev", &["localhost".to_owned()], &[loopback(0).ip()])?;
            issued.replace(&*disk, &cert, &key)?;
        }
        Ok(PortFiles { ca, certificate: ServerTlsConfig { cert, key, ..ServerTlsConfig::default() } })
    }

    /// Makes all client-facing ports of a node present the certificate.
    pub(super) fn configure(&self, config: &mut Config) {
        for tls in [&mut config.api.tls, &mut config.admin.tls, &mut config.thrift.tls, &mut config.kafka.tls] {
            tls.clone_from(&self.certificate);
        }
    }

    /// Returns the TLS settings for a client.
    pub(super) fn client(&self) -> Tls {
        Tls::default().ca_file(&self.ca)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;

    #[test]
    fn generated_files_are_valid_and_reused() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let host = Production::new(Arc::new(OsDisk));
        let mut config = Config::default();
        let first = PortFiles::prepare(directory.path(), &host).expect("it is made");
        first.configure(&mut config);
        assert_eq!(config.tls_errors(&host), Vec::<String>::new());
        first.client().config(&[]).expect("clients can read it");
        let shown = std::fs::read(&config.admin.tls.cert).expect("it is there");
        PortFiles::prepare(directory.path(), &host).expect("it is there");
        assert_eq!(std::fs::read(&config.admin.tls.cert).expect("it is there"), shown);
    }
}
