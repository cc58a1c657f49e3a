//! Loads the TLS settings of all listeners together, so that all their errors are reported at once.

use std::net::SocketAddr;
use std::sync::Arc;

use weft_frontend_kafka::KafkaTls;
use weft_host::{Disk, Host};
use weft_tls::{ClientCertificate, HTTP1, HTTP2, PkiError, ServerTls, ServerTlsConfig};

use super::{AccessMode, Config};

/// The TLS state of each listener. `None` means that the listener has no TLS.
pub(crate) struct ListenersTls {
    pub(crate) api: Option<Arc<ServerTls>>,
    pub(crate) public: Option<Arc<ServerTls>>,
    pub(crate) admin: Option<Arc<ServerTls>>,
    pub(crate) thrift: Option<Arc<ServerTls>>,
    pub(crate) kafka: KafkaTls,
}

impl ListenersTls {
    /// Reads the certificates and keys of all listeners.
    ///
    /// # Errors
    /// Names the first file that cannot be used, and the reason.
    pub(crate) fn open(host: &Arc<dyn Host>, config: &Config) -> Result<ListenersTls, PkiError> {
        Ok(ListenersTls {
            api: ServerTls::open_if_enabled(host.clone(), &config.api.tls, &[HTTP2, HTTP1])?,
            public: ServerTls::open_if_enabled(host.clone(), &config.api.public_tls, &[HTTP2, HTTP1])?,
            admin: ServerTls::open_if_enabled(host.clone(), &config.admin.tls, &[HTTP1])?,
            thrift: ServerTls::open_if_enabled(host.clone(), &config.thrift.tls, &[HTTP1])?,
            kafka: KafkaTls {
                shared: ServerTls::open_if_enabled(host.clone(), &config.kafka.tls, &[])?,
                load_balancer: ServerTls::open_if_enabled(host.clone(), &config.kafka.load_balancer_tls, &[])?,
            },
        })
    }
}

impl Config {
    /// Returns the TLS tables that are enabled, each with its name.
    fn tls_tables(&self) -> impl Iterator<Item = (&'static str, &ServerTlsConfig)> {
        let tables = [
            ("api.tls", &self.api.tls),
            ("api.public_tls", &self.api.public_tls),
            ("admin.tls", &self.admin.tls),
            ("thrift.tls", &self.thrift.tls),
            ("kafka.tls", &self.kafka.tls),
            ("kafka.load_balancer_tls", &self.kafka.load_balancer_tls),
        ];
        tables.into_iter().filter(|(_, files)| files.is_enabled())
    }

    /// Returns the Thrift and Kafka ports, each with its key, its address, and the name and contents of its TLS table.
    fn optional_ports(&self) -> impl Iterator<Item = (&'static str, SocketAddr, &'static str, &ServerTlsConfig)> {
        // Validation has rejected addresses that cannot be parsed.
        let thrift = self.thrift.listening().unwrap_or_default().into_iter();
        let thrift = thrift.map(|(address, _)| ("thrift.listen", address, "thrift.tls", &self.thrift.tls));
        let kafka = self.kafka.ports().into_iter().map(|port| match port.has_own_tls {
            true => (port.key, port.address, "kafka.load_balancer_tls", &self.kafka.load_balancer_tls),
            false => (port.key, port.address, "kafka.tls", &self.kafka.tls),
        });
        thrift.chain(kafka)
    }

    /// Returns the errors in the certificate files of the ports and of `[calls]`, and in the CA files of configured instances.
    pub fn tls_errors(&self, host: &dyn Host) -> Vec<String> {
        let disk = host.disk();
        let faults = |(table, files)| {
            let faults = weft_tls::server_file_errors(&*disk, files);
            faults.into_iter().map(move |fault| format!("{table}: {fault}"))
        };
        let services = self.services.iter().enumerate().filter(|(_, service)| !service.tls_ca.as_os_str().is_empty());
        let of_services = services.filter_map(|(number, service)| {
            let fault = weft_tls::roots(&*disk, &service.tls_ca).err()?;
            Some(format!("services[{number}].tls_ca: {fault}"))
        });
        let of_calls = ClientCertificate::load(&*disk, &self.calls.tls_cert, &self.calls.tls_key).err();
        let of_calls = of_calls.map(|fault| format!("calls.tls_cert and calls.tls_key: {fault}"));
        self.tls_tables()
            .flat_map(faults)
            .chain(self.shared_ca_errors(&*disk))
            .chain(of_calls)
            .chain(of_services)
            .collect()
    }

    /// Returns an error for each port that accepts clients of the cluster's CA. Their certificates would be valid for nodes too.
    fn shared_ca_errors(&self, disk: &dyn Disk) -> Vec<String> {
        let Ok(of_nodes) = weft_tls::roots(disk, &self.tls.ca) else { return Vec::new() };
        let mut errors = Vec::new();
        for (table, files) in self.tls_tables().filter(|(_, files)| !files.client_ca.as_os_str().is_empty()) {
            let Ok(of_clients) = weft_tls::roots(disk, &files.client_ca) else { continue };
            let mut keys = of_clients.roots.iter().map(|ca| &ca.subject_public_key_info);
            if keys.any(|key| of_nodes.roots.iter().any(|ca| ca.subject_public_key_info == *key)) {
                errors.push(format!(
                    "{table}.client_ca: {} contains the cluster's CA (tls.ca), so a client could use its certificate to join as a \
                     node: create another CA with `weft ca init --for-clients`",
                    files.client_ca.display()
                ));
            }
        }
        errors
    }

    /// Reports expired port certificates. They do not prevent startup, because a node has other work than serving clients.
    pub fn tls_expired(&self, host: &dyn Host) -> Vec<String> {
        let disk = host.disk();
        let now = host.wall();
        let is_expired = |files: &ServerTlsConfig| {
            weft_tls::load_server(&*disk, files).is_ok_and(|loaded| loaded.certificate().expires_at < now)
        };
        let expired = self.tls_tables().filter(|(_, files)| is_expired(files));
        expired.map(|(table, files)| format!("{table}: certificate {} has expired", files.cert.display())).collect()
    }

    /// Returns an error message for each client port that other machines can reach without TLS or access control. Returns none if
    /// `api.insecure` is set.
    pub fn unprotected_port_errors(&self) -> Vec<String> {
        let is_guarded = self.access.mode == AccessMode::Enforce;
        let ports =
            [("node.listen", self.node.listen, "api.tls", &self.api.tls)].into_iter().chain(self.optional_ports());
        let open = ports.filter(|(_, address, _, tls)| !(address.ip().is_loopback() || tls.is_enabled() && is_guarded));
        let open = open.filter(|_| !self.api.insecure).map(|(key, address, table, tls)| {
            let lacks = match (tls.is_enabled(), is_guarded) {
                (false, false) => format!("TLS ({table}) and access control (access.mode)"),
                (false, true) => format!("TLS ({table})"),
                _ => "access control (access.mode)".to_owned(),
            };
            format!(
                "{key} ({address}) is open to other machines without {lacks}: enable what is missing or listen on 127.0.0.1; \
                 on a trusted network, pass --insecure or set api.insecure = true"
            )
        });
        open.collect()
    }

    /// Returns warnings for ports that other machines can reach without TLS.
    pub fn plaintext_port_warnings(&self) -> Vec<String> {
        let ports = [
            ("node.listen", self.node.listen, "api.tls", &self.api.tls),
            ("node.admin_listen", self.node.admin_listen, "admin.tls", &self.admin.tls),
        ];
        let is_bare = |address: SocketAddr, tls: &ServerTlsConfig| !address.ip().is_loopback() && !tls.is_enabled();
        let bare = ports.into_iter().chain(self.optional_ports()).filter(|(_, address, _, tls)| is_bare(*address, tls));
        bare.map(|(key, address, table, _)| {
            format!(
                "{key} ({address}) is open to other machines without TLS: set {table}.cert and {table}.key, or expose it \
                 only to a trusted network"
            )
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;
    use crate::config::{NodeConfig, ServiceConfig};

    #[test]
    fn warns_about_reachable_ports_without_tls() {
        let mut config = Config::default();
        config.thrift.listen = "0.0.0.0:7402".into();
        let named = config.plaintext_port_warnings();
        assert_eq!(named.len(), 2, "the admin port defaults to loopback: {named:?}");
        assert!(named[0].contains("node.listen") && named[0].contains("api.tls.cert"), "{named:?}");
        assert!(named[1].contains("thrift.tls.cert"), "{named:?}");
        config.api.tls.cert = "port.pem".into();
        config.thrift.listen = "127.0.0.1:7402".into();
        assert_eq!(config.plaintext_port_warnings(), Vec::<String>::new());
    }

    #[test]
    fn reachable_port_needs_tls_and_access_control_unless_insecure() {
        let mut config = Config::default();
        config.thrift.listen = "127.0.0.1:7402".into();
        let errors = config.unprotected_port_errors();
        assert!(errors.len() == 1 && errors[0].starts_with("node.listen (0.0.0.0:7400)"), "{errors:?}");
        assert!(errors[0].contains("without TLS (api.tls) and access control"), "{errors:?}");
        config.api.tls.cert = "port.pem".into();
        assert!(config.unprotected_port_errors()[0].contains("without access control (access.mode):"));
        config.access.mode = AccessMode::Enforce;
        assert_eq!(config.unprotected_port_errors(), Vec::<String>::new());
        config.thrift.listen = "0.0.0.0:7402".into();
        assert!(config.unprotected_port_errors()[0].contains("without TLS (thrift.tls):"));
        config.api.insecure = true;
        assert_eq!(config.unprotected_port_errors(), Vec::<String>::new());
        let local = Config {
            node: NodeConfig { listen: "[::1]:7400".parse().unwrap(), ..NodeConfig::default() },
            ..Config::default()
        };
        assert_eq!(local.unprotected_port_errors(), Vec::<String>::new());
    }

    #[test]
    fn every_kafka_port_needs_tls_and_access_control_or_the_insecure_flag() {
        let mut config = Config::default();
        config.node.listen = "127.0.0.1:7400".parse().unwrap();
        config.kafka.listen = "0.0.0.0:9092".into();
        config.kafka.load_balancer_listen = "0.0.0.0:9094".into();
        let errors = config.unprotected_port_errors();
        assert_eq!(errors.len(), 2, "{errors:?}");
        assert!(errors[0].starts_with("kafka.listen (0.0.0.0:9092)") && errors[0].contains("kafka.tls"), "{errors:?}");
        assert!(errors[1].starts_with("kafka.load_balancer_listen (0.0.0.0:9094)"), "{errors:?}");

        config.kafka.load_balancer_tls.cert = "public.pem".into();
        config.access.mode = AccessMode::Enforce;
        let errors = config.unprotected_port_errors();
        assert!(errors.len() == 1 && errors[0].starts_with("kafka.listen "), "{errors:?}");

        config.kafka.load_balancer_tls.cert.clear();
        config.kafka.tls.cert = "port.pem".into();
        assert_eq!(config.unprotected_port_errors(), Vec::<String>::new());
    }

    #[test]
    fn the_ca_of_the_nodes_cannot_be_that_of_clients() {
        let directory = tempfile::tempdir().unwrap();
        let host = Production::new(Arc::new(OsDisk));
        let [nodes, clients] =
            ["nodes", "clients"].map(|name| weft_tls::Authority::create(&host, name).unwrap().issued().cert_pem);
        let write = |name: &str, pem: &str| {
            let file = directory.path().join(name);
            OsDisk.open(&file, weft_host::OpenMode::Create).unwrap().write_at(pem.as_bytes(), 0).unwrap();
            file
        };
        let mut config = Config::default();
        config.tls.ca = write("ca.pem", &nodes);
        config.kafka.tls.cert = "port.pem".into();
        for (name, pem, is_shared) in
            [("own", clients.clone(), false), ("copy", nodes.clone(), true), ("bundle", clients + &nodes, true)]
        {
            config.kafka.tls.client_ca = write(name, &pem);
            let errors = config.tls_errors(&host);
            assert_eq!(errors.iter().any(|error| error.starts_with("kafka.tls.client_ca:")), is_shared, "{errors:?}");
        }
    }

    #[test]
    fn reports_every_missing_tls_file() {
        let mut config = Config::default();
        let files = |name: &str| ServerTlsConfig {
            cert: format!("{name}.pem").into(),
            key: format!("{name}.key").into(),
            client_ca: format!("{name}-clients.pem").into(),
            ..ServerTlsConfig::default()
        };
        config.api.tls = files("nowhere/api");
        config.admin.tls = files("nowhere/admin");
        config.services = vec![
            ServiceConfig::default(),
            ServiceConfig { tls: true, tls_ca: "nowhere/cart.pem".into(), ..ServiceConfig::default() },
        ];
        let faults = config.tls_errors(&Production::new(Arc::new(OsDisk)));
        assert_eq!(faults.len(), 7, "{faults:?}");
        for part in [
            "api.tls: nowhere/api.pem",
            "api.tls: nowhere/api-clients.pem",
            "admin.tls: nowhere/admin.key",
            "services[1].tls_ca: nowhere/cart.pem",
        ] {
            assert!(faults.iter().any(|fault| fault.starts_with(part)), "{part}: {faults:?}");
        }
    }
}
