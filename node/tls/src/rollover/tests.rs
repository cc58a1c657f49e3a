//! Nodes go on meeting each other while their authority is replaced, file by file.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use weft_host::disk::OsDisk;
use weft_host::production::Production;

use super::*;
use crate::{Clients, Clock, Credentials, TlsConfig, load, server};

const NODES: [&str; 2] = ["n1", "n2"];
const VALID: Duration = Duration::from_secs(86_400);

/// An authority's folder, and one for each node with what an operator has copied there.
struct World {
    host: Arc<dyn Host>,
    folder: TempDir,
}

impl World {
    fn new() -> World {
        let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
        let world = World { host, folder: tempfile::tempdir().expect("a folder") };
        let ca = world.ca();
        let host = &*world.host;
        OsDisk.create_dir_all(&ca).expect("a folder");
        let authority = Authority::create(host, "c1").expect("a good name");
        authority.issued().store(&OsDisk, &ca.join("ca.pem"), &ca.join("ca.key")).expect("new files");
        for node in NODES {
            let issued = authority.issue(host, node, &["node.example".into()], &[IpAddr::from([10, 0, 0, 1])]);
            let cert = ca.join(format!("{node}.pem"));
            let key = ca.join(format!("{node}.key"));
            issued.expect("a good name").store(&OsDisk, &cert, &key).expect("new files");
            OsDisk.create_dir_all(&world.folder.path().join(node)).expect("a folder");
            world.give_authorities(node);
            world.give_certificate(node);
        }
        world
    }

    fn ca(&self) -> PathBuf {
        self.folder.path().join("ca")
    }

    fn give(&self, node: &str, file: &str, place: &str) {
        let text = read_pem(&OsDisk, &self.ca().join(file), "").expect("it is there");
        replace(&OsDisk, &self.folder.path().join(node).join(place), &text).expect("it is written");
    }

    fn give_authorities(&self, node: &str) {
        self.give(node, "ca.pem", "ca.pem");
    }

    fn give_certificate(&self, node: &str) {
        self.give(node, &format!("{node}.pem"), "node.pem");
        self.give(node, &format!("{node}.key"), "node.key");
    }

    fn credentials(&self, node: &str) -> Credentials {
        let at = |file: &str| self.folder.path().join(node).join(file);
        load(&OsDisk, &TlsConfig { ca: at("ca.pem"), cert: at("node.pem"), key: at("node.key") }).expect("they fit")
    }

    /// A handshake in which both show certificates, and a byte.
    async fn meet(&self, from: &Credentials, to: &Credentials) -> io::Result<()> {
        let serves = server(&self.host, to, Clients::Certified, &[]).expect("they fit");
        let asks = ClientConfig::builder_with_details(provider(), Arc::new(Clock(self.host.clone())));
        let asks = asks.with_safe_default_protocol_versions().expect("versions");
        let asks = asks.with_root_certificates(from.roots.clone());
        let asks = asks.with_client_auth_cert(from.chain.clone(), from.key.clone_key()).expect("they fit");
        let (near, far) = duplex(1 << 16);
        let serving = async {
            let mut io = TlsAcceptor::from(Arc::new(serves)).accept(far).await?;
            io.write_u8(7).await?;
            io.flush().await
        };
        let asking = async {
            let name = ServerName::try_from(to.name.clone()).expect("a name");
            let mut io = TlsConnector::from(Arc::new(asks)).connect(name, near).await?;
            io.read_u8().await.map(drop)
        };
        let (served, asked) = tokio::join!(serving, asking);
        served.and(asked)
    }

    async fn all_meet(&self, when: &str) {
        for (from, to) in [(NODES[0], NODES[1]), (NODES[1], NODES[0])] {
            let met = self.meet(&self.credentials(from), &self.credentials(to)).await;
            met.unwrap_or_else(|error| panic!("{when}: {from} to {to}: {error}"));
        }
    }
}

#[tokio::test]
async fn nodes_meet_after_every_file_that_is_copied() {
    let world = World::new();
    let ca = world.ca();
    let first = world.credentials("n1");
    let rollover = Rollover::new(&*world.host, &ca);
    world.all_meet("before").await;

    let new = rollover.begin().expect("a new authority");
    assert_eq!(rollover.begin().expect("nothing more"), new);
    for node in NODES {
        world.give_authorities(node);
        world.all_meet("two authorities").await;
    }

    let (signs, made) = rollover.renew(&[], &ca, VALID).expect("new certificates");
    assert_eq!((&signs, made), (&new, NODES.map(str::to_owned).to_vec()));
    assert_eq!(rollover.renew(&[], &ca, VALID).expect("nothing more"), (signs, Vec::new()));
    for node in NODES {
        world.give_certificate(node);
        world.all_meet("new certificates").await;
    }
    let renewed = world.credentials("n1");
    let (dns, ips) = reached_by(&renewed.chain[0], "n1");
    assert_eq!((dns, ips), (vec!["node.example".to_owned()], vec![IpAddr::from([10, 0, 0, 1])]));
    let own = renewed.certificate().authorities(world.host.wall());
    assert_eq!(own.iter().filter(|(_, is_own)| *is_own).collect::<Vec<_>>(), [&(new.clone(), true)]);
    assert_eq!(own.len(), 2);

    assert_eq!(rollover.finish(&ca).expect("the old one goes"), new);
    assert_eq!(rollover.finish(&ca).expect("nothing more"), new);
    for node in NODES {
        world.give_authorities(node);
        world.all_meet("one authority").await;
    }
    let former = Credentials { roots: renewed.roots, ..first };
    world.meet(&former, &world.credentials("n2")).await.expect_err("what the old authority has signed is no node");
}

#[test]
fn steps_out_of_order_change_nothing_and_say_which_is_next() {
    let world = World::new();
    let ca = world.ca();
    let rollover = Rollover::new(&*world.host, &ca);
    let told = |outcome: Result<String, PkiError>, step: &str| {
        let why = outcome.expect_err("it is not its turn").to_string();
        assert!(why.contains(&format!("`weft ca rotate {step}`")), "{why}");
    };
    let renew = |names: &[&str]| {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        rollover.renew(&names, &ca, VALID).map(|(id, _)| id)
    };
    told(renew(&[]), "begin");
    rollover.begin().expect("a new authority");
    told(rollover.finish(&ca), "renew");
    renew(&["n1"]).expect("one certificate");
    told(rollover.begin(), "renew");
    told(rollover.finish(&ca), "renew");
    renew(&["n2"]).expect("the other");
    rollover.finish(&ca).expect("all are new");
}

#[test]
fn a_step_that_broke_off_is_repeated() {
    let world = World::new();
    let ca = world.ca();
    let rollover = Rollover::new(&*world.host, &ca);
    let new = rollover.begin().expect("a new authority");
    // The key is in its place, and the certificate is not.
    world.give("ca", "next.key", "ca.key");
    Authority::load(&OsDisk, &ca.join("ca.pem"), &ca.join("ca.key")).err().expect("they do not fit");
    assert_eq!(rollover.renew(&[], &ca, VALID).expect("it goes on").0, new);
    Authority::load(&OsDisk, &ca.join("ca.pem"), &ca.join("ca.key")).expect("they fit");
}
