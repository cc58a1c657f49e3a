//! TLS of `weft dev --tls`: an authority for the ports of clients alone, and one certificate for all nodes of this machine.

use std::path::{Path, PathBuf};

use weft_host::Host;
use weft_sdk::Tls;
use weft_tls::{Authority, Keys, ServerTlsConfig};

use crate::args::loopback;
use crate::ca;
use crate::failure::Failure;
use weft_node::config::Config;

/// What all nodes show, and whom their clients have to believe.
pub(super) struct PortFiles {
    pub(super) ca: PathBuf,
    shown: ServerTlsConfig,
}

impl PortFiles {
    /// Makes what is missing in the folder `clients` of `dir`.
    pub(super) fn prepare(dir: &Path, host: &dyn Host) -> Result<PortFiles, Failure> {
        let dir = dir.join("clients");
        let disk = host.disk();
        let (ca, ca_key) = (dir.join("ca.pem"), dir.join("ca.key"));
        let authority = match disk.exists(&ca) && disk.exists(&ca_key) {
            true => Authority::load(&*disk, &ca, &ca_key)?,
            false => ca::init(host, &dir, "dev-clients", Keys::P256)?,
        };
        let cert = dir.join("ports.pem");
        let key = dir.join("ports.key");
        if !disk.exists(&cert) || !disk.exists(&key) {
            let issued = authority.issue(host, "weft-dev", &["localhost".to_owned()], &[loopback(0).ip()])?;
            issued.replace(&*disk, &cert, &key)?;
        }
        Ok(PortFiles { ca, shown: ServerTlsConfig { cert, key, ..ServerTlsConfig::default() } })
    }

    /// Has every port of a node for clients show it.
    pub(super) fn show(&self, config: &mut Config) {
        for tls in [&mut config.api.tls, &mut config.admin.tls, &mut config.thrift.tls, &mut config.kafka.tls] {
            tls.clone_from(&self.shown);
        }
    }

    /// What a client needs.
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
    fn what_is_made_is_used_again_and_fits() {
        let folder = tempfile::tempdir().expect("a folder");
        let host = Production::new(Arc::new(OsDisk));
        let mut config = Config::default();
        let first = PortFiles::prepare(folder.path(), &host).expect("it is made");
        first.show(&mut config);
        assert_eq!(config.tls_faults(&host), Vec::<String>::new());
        first.client().config(&[]).expect("clients can read it");
        let shown = std::fs::read(&config.admin.tls.cert).expect("it is there");
        PortFiles::prepare(folder.path(), &host).expect("it is there");
        assert_eq!(std::fs::read(&config.admin.tls.cert).expect("it is there"), shown);
    }
}
