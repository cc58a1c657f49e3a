//! Tests that nodes can still connect to each other after every step of a CA rotation.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::testing::{MemoryDisk, TestHost};

use super::*;
use crate::{ClientAuth, Credentials, HostClock, TlsConfig, load, server};

const NODES: [&str; 2] = ["n1", "n2"];
const VALID: Duration = Duration::from_secs(86_400);

/// The CA's directory, and one per node with the files that an operator has copied there.
struct Fixture {
    host: Arc<dyn Host>,
    directory: TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
        let fixture = Fixture { host, directory: tempfile::tempdir().expect("a directory") };
        let ca = fixture.ca();
        let host = &*fixture.host;
        OsDisk.create_dir_all(&ca).expect("a directory");
        let authority = Authority::create(host, "c1").expect("a good name");
        authority.issued().store(&OsDisk, &ca.join("ca.pem"), &ca.join("ca.key")).expect("new files");
        for node in NODES {
            let issued = authority.issue(host, node, &["node.example".into()], &[IpAddr::from([10, 0, 0, 1])]);
            let cert = ca.join(format!("{node}.pem"));
            let key = ca.join(format!("{node}.key"));
            issued.expect("a good name").store(&OsDisk, &cert, &key).expect("new files");
            OsDisk.create_dir_all(&fixture.directory.path().join(node)).expect("a directory");
            fixture.copy_ca(node);
            fixture.copy_certificate(node);
        }
        fixture
    }

    fn ca(&self) -> PathBuf {
        self.directory.path().join("ca")
    }

    fn copy_file(&self, node: &str, file: &str, destination: &str) {
        let text = read_pem(&OsDisk, &self.ca().join(file), "").expect("it is there");
        replace(&OsDisk, &self.directory.path().join(node).join(destination), &text).expect("it is written");
    }

    fn copy_ca(&self, node: &str) {
        self.copy_file(node, "ca.pem", "ca.pem");
    }

    fn copy_certificate(&self, node: &str) {
        self.copy_file(node, &format!("{node}.pem"), "node.pem");
        self.copy_file(node, &format!("{node}.key"), "node.key");
    }

    fn credentials(&self, node: &str) -> Credentials {
        let at = |file: &str| self.directory.path().join(node).join(file);
        load(&OsDisk, &TlsConfig { ca: at("ca.pem"), cert: at("node.pem"), key: at("node.key") })
            .expect("valid credentials")
    }

    /// Completes a mutual TLS handshake and transfers one byte.
    async fn connect(&self, from: &Credentials, to: &Credentials) -> io::Result<()> {
        let server_config = server(&self.host, to, ClientAuth::RequiredWithTls13, &[]).expect("valid credentials");
        let client_config = ClientConfig::builder_with_details(provider(), Arc::new(HostClock(self.host.clone())));
        let client_config = client_config.with_safe_default_protocol_versions().expect("versions");
        let client_config = client_config.with_root_certificates(from.roots.clone());
        let client_config =
            client_config.with_client_auth_cert(from.chain.clone(), from.key.clone_key()).expect("valid credentials");
        let (near, far) = duplex(1 << 16);
        let serving = async {
            let mut io = TlsAcceptor::from(Arc::new(server_config)).accept(far).await?;
            io.write_u8(7).await?;
            io.flush().await
        };
        let connecting = async {
            let name = ServerName::try_from(to.name.clone()).expect("a name");
            let mut io = TlsConnector::from(Arc::new(client_config)).connect(name, near).await?;
            io.read_u8().await.map(drop)
        };
        let (served, connected) = tokio::join!(serving, connecting);
        served.and(connected)
    }

    async fn assert_all_connect(&self, when: &str) {
        for (from, to) in [(NODES[0], NODES[1]), (NODES[1], NODES[0])] {
            let met = self.connect(&self.credentials(from), &self.credentials(to)).await;
            met.unwrap_or_else(|error| panic!("{when}: {from} to {to}: {error}"));
        }
    }
}

#[tokio::test]
async fn nodes_connect_after_every_copied_file() {
    let fixture = Fixture::new();
    let ca = fixture.ca();
    let first = fixture.credentials("n1");
    let rollover = Rollover::new(&*fixture.host, &ca);
    fixture.assert_all_connect("before").await;

    let new = rollover.begin().expect("a new authority");
    assert_eq!(rollover.begin().expect("nothing more"), new);
    for node in NODES {
        fixture.copy_ca(node);
        fixture.assert_all_connect("two authorities").await;
    }

    let (signer, issued) = rollover.renew(&[], &ca, VALID).expect("new certificates");
    assert_eq!((&signer, issued), (&new, NODES.map(str::to_owned).to_vec()));
    assert_eq!(rollover.renew(&[], &ca, VALID).expect("nothing more"), (signer, Vec::new()));
    for node in NODES {
        fixture.copy_certificate(node);
        fixture.assert_all_connect("new certificates").await;
    }
    let renewed = fixture.credentials("n1");
    let (dns, ips) = alternative_names(&renewed.chain[0], "n1");
    assert_eq!((dns, ips), (vec!["node.example".to_owned()], vec![IpAddr::from([10, 0, 0, 1])]));
    let own = renewed.certificate().authorities(fixture.host.wall());
    assert_eq!(own.iter().filter(|(_, is_own)| *is_own).collect::<Vec<_>>(), [&(new.clone(), true)]);
    assert_eq!(own.len(), 2);

    assert_eq!(rollover.finish(&ca).expect("the old one goes"), new);
    assert_eq!(rollover.finish(&ca).expect("nothing more"), new);
    for node in NODES {
        fixture.copy_ca(node);
        fixture.assert_all_connect("one authority").await;
    }
    let former = Credentials { roots: renewed.roots, ..first };
    fixture.connect(&former, &fixture.credentials("n2")).await.expect_err("certificates from the old CA are rejected");
}

#[test]
fn out_of_order_steps_fail_and_name_the_next_step() {
    let fixture = Fixture::new();
    let ca = fixture.ca();
    let rollover = Rollover::new(&*fixture.host, &ca);
    let assert_next_step = |outcome: Result<String, PkiError>, step: &str| {
        let why = outcome.expect_err("the step is out of order").to_string();
        assert!(why.contains(&format!("`weft ca rotate {step}`")), "{why}");
    };
    let renew = |names: &[&str]| {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        rollover.renew(&names, &ca, VALID).map(|(id, _)| id)
    };
    assert_next_step(renew(&[]), "begin");
    rollover.begin().expect("a new authority");
    assert_next_step(rollover.finish(&ca), "renew");
    renew(&["n1"]).expect("one certificate");
    assert_next_step(rollover.begin(), "renew");
    assert_next_step(rollover.finish(&ca), "renew");
    renew(&["n2"]).expect("the other");
    rollover.finish(&ca).expect("all are new");
}

#[test]
fn an_expired_certificate_is_reissued() {
    let fixture = Fixture::new();
    let ca = fixture.ca();
    let authority = Authority::load(&OsDisk, &ca.join("ca.pem"), &ca.join("ca.key")).expect("valid credentials");
    let earlier = TestHost::new(MemoryDisk::default(), 1);
    let expired = authority.issue_for(&*earlier, "n3", &[], &[], VALID).expect("a good name");
    expired.store(&OsDisk, &ca.join("n3.pem"), &ca.join("n3.key")).expect("new files");
    assert!(expiry_of(&chain(&OsDisk, &ca.join("n3.pem")).expect("a certificate")[0]) < fixture.host.wall());

    let rollover = Rollover::new(&*fixture.host, &ca);
    rollover.begin().expect("a new authority");
    assert_eq!(rollover.renew(&[], &ca, VALID).expect("all are reissued").1, ["n1", "n2", "n3"]);
}

#[test]
fn interrupted_step_can_be_repeated() {
    let fixture = Fixture::new();
    let ca = fixture.ca();
    let rollover = Rollover::new(&*fixture.host, &ca);
    let new = rollover.begin().expect("a new authority");
    // Simulate a crash after the key was replaced, but before the certificate was.
    fixture.copy_file("ca", "next.key", "ca.key");
    Authority::load(&OsDisk, &ca.join("ca.pem"), &ca.join("ca.key")).err().expect("the key does not match");
    assert_eq!(rollover.renew(&[], &ca, VALID).expect("the rotation resumes").0, new);
    Authority::load(&OsDisk, &ca.join("ca.pem"), &ca.join("ca.key")).expect("valid credentials");
}
