//! `weft dev`: a whole cluster in this process.

mod admin;
mod environment;
mod kafka;
mod tls;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use admin::Admin;
use bytesize::ByteSize;
use tls::PortFiles;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_cli_base::args::{Dev, loopback};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::plural;
use weft_cli_base::signals::ShutdownSignals;
use weft_cli_client::demo;
use weft_cli_client::health::{self, ProbeKind};
use weft_cluster_control::mirrors::is_otherwise_healthy;
use weft_host::descriptors::raise_limit;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::threads::Threads;
use weft_host::{Disk, Host, VolatileDisk};
use weft_node::config::{Config, DescriptorShares, LogConfig};
use weft_sdk::{Builder, Client, Registration};
use weft_tls::{Authority, KeyAlgorithm};

use super::ca;

/// Time limit for the nodes and the demo service to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that in-flight calls get at shutdown. It is short because all nodes stop at once, so none can take over.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for all nodes to stop.
const END_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for the demo instances to deregister.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The MTU on loopback, chosen so that ten datagrams fit into one system call.
const LOOPBACK_MTU: u16 = 6_000;
/// The highest node number whose directory is looked for when counting the nodes of an existing cluster.
const NODES_KEPT_MAX: u16 = 99;
/// Number of attempts to remove the temporary directory.
const REMOVALS_MAX: usize = 10;
/// The distance between the port numbers of consecutive nodes.
const PORT_STEP: u16 = 10;

pub async fn run(dev: Dev) -> Result<(), Failure> {
    let mut stops = ShutdownSignals::for_interactive()?;
    let log = LogConfig { filter: dev.log.clone(), ..LogConfig::default() };
    weft_node::start_log(&log).map_err(Failure::invalid)?;
    let telemetry = environment::telemetry()?;
    let started = Instant::now();
    eprintln!("starting {} ...", plural(dev.nodes, "node"));
    let directory = DevDirectory::open(dev.dir.clone())?;
    let host: Arc<dyn Host> = Arc::new(Production::serving(directory.disk(), Threads::default())?);
    let ports = dev.tls.then(|| PortFiles::prepare(&directory.path, &*host)).transpose()?;
    let admin = dev.access.then(|| Admin::prepare(&directory.path, &*host)).transpose()?;
    let mut configs = prepare(&dev, &directory.path, &*host, ports.as_ref())?;
    configs.iter_mut().for_each(|config| config.telemetry = telemetry.clone());
    admin.iter().for_each(|admin| configs.iter_mut().for_each(|config| admin.configure(config)));
    let builder = Client::builder().tls(ports.as_ref().map(PortFiles::client).unwrap_or_default());
    let builder = admin.iter().fold(builder, |builder, admin| builder.token(admin.token.clone()));

    let stop = CancellationToken::new();
    let mut nodes = JoinSet::new();
    for config in &configs {
        let config = config.clone();
        let host = host.clone();
        let stop = stop.clone();
        nodes.spawn(async move { (config.node.name.clone(), weft_node::run(config, host, stop).await) });
    }

    let up = tokio::select! {
        biased;
        () = stops.next() => Ok(Vec::new()),
        failure = first_end(&mut nodes) => Err(failure),
        ready = until_ready(&configs, &builder) => ready,
    };
    let outcome = match up {
        Ok(demo) if demo.is_empty() => Ok(()),
        Ok(demo) => {
            welcome(&configs, &directory, (ports.as_ref(), admin.as_ref()), started.elapsed());
            let outcome =
                tokio::select! { biased; () = stops.next() => Ok(()), failure = first_end(&mut nodes) => Err(failure) };
            let data = if directory.temporary { "removed" } else { "kept" };
            eprintln!(
                "\nstopping after in-flight calls finish; the data will be {data}. Press Ctrl-C again \
                 to stop now."
            );
            let leaving = futures::future::join_all(demo.into_iter().map(Registration::close));
            // A data directory that is kept would otherwise still list these instances at the next start.
            let _ = tokio::time::timeout(LEAVE_TIMEOUT, leaving).await;
            outcome
        }
        Err(failure) => Err(failure),
    };
    stop.cancel();
    let ending = async { while nodes.join_next().await.is_some() {} };
    tokio::select! {
        () = ending => {}
        () = stops.next() => {}
        () = tokio::time::sleep(END_TIMEOUT) => eprintln!("weft: the nodes did not stop within {END_TIMEOUT:?}; exiting anyway"),
    }
    outcome
}

/// The directory of `--dir`, or a temporary directory that is deleted on drop.
struct DevDirectory {
    path: PathBuf,
    temporary: bool,
}

impl DevDirectory {
    fn open(dir: Option<PathBuf>) -> Result<DevDirectory, Failure> {
        let temporary = dir.is_none();
        let path = dir.unwrap_or_else(|| std::env::temp_dir().join(format!("weft-dev-{}", std::process::id())));
        OsDisk.create_dir_all(&path)?;
        Ok(DevDirectory { path: std::path::absolute(&path)?, temporary })
    }

    /// Returns the disk for the nodes. A temporary directory skips syncing, which would make shutdown wait for the
    /// final state of every shard on every node.
    fn disk(&self) -> Arc<dyn Disk> {
        if self.temporary { Arc::new(VolatileDisk) } else { Arc::new(OsDisk) }
    }
}

impl Drop for DevDirectory {
    fn drop(&mut self) {
        // After a second stop signal, a node may still create a file during the removal, so retry.
        let gone = || std::fs::remove_dir_all(&self.path).is_ok() || !self.path.exists();
        if self.temporary && !(0..REMOVALS_MAX).any(|_| gone()) {
            eprintln!("weft: could not remove the temporary directory {}; delete it manually", self.path.display());
        }
    }
}

/// Creates the missing certificates, and returns the configuration of each node.
fn prepare(dev: &Dev, dir: &Path, host: &dyn Host, ports_tls: Option<&PortFiles>) -> Result<Vec<Config>, Failure> {
    let disk = host.disk();
    let ca_cert = dir.join("ca.pem");
    let ca_key = dir.join("ca.key");
    let authority = if disk.exists(&ca_cert) && disk.exists(&ca_key) {
        Authority::load(&*disk, &ca_cert, &ca_key)?
    } else {
        ca::init(host, dir, "dev", KeyAlgorithm::Ed25519)?
    };
    let last = u32::from(dev.port) + u32::from(PORT_STEP) * u32::from(dev.nodes);
    if last > u32::from(u16::MAX) {
        return Err(Failure::invalid(format!(
            "--port {} is too high for {} nodes; choose a lower port",
            dev.port, dev.nodes
        )));
    }
    // A subset of an existing cluster's nodes would wait for the others indefinitely.
    let kept = (1..=NODES_KEPT_MAX).rev().find(|number| disk.exists(&dir.join(format!("n{number}")))).unwrap_or(0);
    if kept > dev.nodes {
        let dir = dir.display();
        let message = format!("{dir} contains a cluster of {kept} nodes; use --nodes {kept}, or delete the directory");
        return Err(Failure::invalid(message));
    }
    let ports: Vec<u16> = (0..dev.nodes).map(|index| dev.port + PORT_STEP * index).collect();
    let seeds: Vec<String> = ports.iter().map(|port| loopback(port + 1).to_string()).collect();
    let kafka_ports = kafka::ports(dev)?;
    // The nodes share this process's file descriptors.
    let descriptors = raise_limit() / u64::from(dev.nodes.max(1));
    let mut configs = Vec::new();
    for (index, port) in ports.iter().enumerate() {
        let mut config = Config::default();
        let name = format!("n{}", index + 1);
        let cert = dir.join(format!("{name}.pem"));
        let key = dir.join(format!("{name}.key"));
        if !disk.exists(&cert) || !disk.exists(&key) {
            authority.issue(host, &name, &[], &[loopback(0).ip()])?.store(&*disk, &cert, &key)?;
        }
        config.node.dir = dir.join(&name);
        config.node.zone = format!("zone-{}", index + 1);
        config.node.name = name;
        config.node.listen = loopback(*port);
        config.node.peer_listen = loopback(port + 1);
        config.node.admin_listen = loopback(port + 3);
        config.thrift.listen = loopback(port + 2).to_string();
        config.kafka.listen = loopback(kafka_ports[index]).to_string();
        config.kafka.auto_create_topics = true;
        config.api.cors_origins.clone_from(&dev.cors_origins);
        config.node.seeds =
            seeds.iter().enumerate().filter(|(other, _)| *other != index).map(|(_, seed)| seed.clone()).collect();
        config.tls.ca = ca_cert.clone();
        config.tls.cert = cert;
        config.tls.key = key;
        if let Some(tls) = ports_tls {
            tls.configure(&mut config);
        }
        config.link.mtu = LOOPBACK_MTU;
        config.node.stop_timeout = STOP_TIMEOUT;
        config.raft.bootstrap_expect = u32::from(dev.nodes);
        config.raft.replication = if dev.nodes < 3 { 1 } else { 3 };
        // Keep these files small, because they are preallocated before the node is ready.
        config.storage.journal_slot_bytes = ByteSize::mib(16);
        config.storage.checkpoint_bytes = ByteSize::mib(64);
        config.storage.ballast_bytes = ByteSize::mib(4);
        config.storage.free_bytes_min = ByteSize::mib(128);
        config.validate().map_err(|error| Failure::invalid(error.to_string()))?;
        DescriptorShares::of(&config, descriptors)
            .map_err(|error| Failure::invalid(error.to_string()))?
            .apply_to(&mut config);
        configs.push(config);
    }
    configs.iter().try_for_each(|config| check_ports(config, dev.port))?;
    Ok(configs)
}

/// Checks that a node's ports are free, so that a second `weft dev` fails with one clear line. If a port is taken after
/// this check, the node reports that itself.
fn check_ports(config: &Config, base: u16) -> Result<(), Failure> {
    let node = &config.node;
    let thrift = config.thrift.listening().unwrap_or_default().into_iter().map(|(address, _)| address);
    for address in [node.listen, node.peer_listen, node.admin_listen].into_iter().chain(thrift) {
        let taken = std::net::TcpListener::bind(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
        if taken {
            let message = format!("{address} is in use, perhaps by another `weft dev`");
            return Err(Failure::failed(format!("{message}; choose other ports with --port (currently {base})")));
        }
    }
    Ok(())
}

/// Waits for the first node to exit, which is always a failure.
async fn first_end(nodes: &mut JoinSet<(String, anyhow::Result<()>)>) -> Failure {
    match nodes.join_next().await {
        Some(Ok((name, Ok(())))) => Failure::failed(format!("node {name} exited unexpectedly")),
        Some(Ok((name, Err(error)))) => Failure::failed(format!("node {name}: {error:#}")),
        Some(Err(error)) => Failure::failed(format!("a node exited unexpectedly: {error}")),
        None => Failure::failed("all nodes exited unexpectedly"),
    }
}

/// Waits, with a timeout, until the cluster is healthy and the demo service is registered.
async fn until_ready(configs: &[Config], builder: &Builder) -> Result<Vec<Registration>, Failure> {
    match tokio::time::timeout(READY_TIMEOUT, until_served(configs, builder)).await {
        Ok(ready) => ready,
        Err(_) => Err(Failure::failed(format!("not ready after {READY_TIMEOUT:?}: {}", unready(configs).await))),
    }
}

/// Returns the reasons that the nodes give for not being ready.
async fn unready(configs: &[Config]) -> String {
    let probes = configs.iter().map(|config| async {
        let why = health::probe(config.node.admin_listen, ProbeKind::Ready).await.err()?;
        Some(format!("node {}: {why}", config.node.name))
    });
    let found: Vec<String> = futures::future::join_all(probes).await.into_iter().flatten().collect();
    match found.is_empty() {
        true => "every node reports ready, but the cluster is not healthy; run with --log info for details".to_owned(),
        false => found.join("; "),
    }
}

/// Waits until the cluster is healthy, then starts two instances of the demo service, whose home nodes are the first
/// and the last node.
async fn until_served(configs: &[Config], builder: &Builder) -> Result<Vec<Registration>, Failure> {
    until_healthy(configs, builder).await?;
    let mut instances = Vec::new();
    for (number, home) in [configs.first(), configs.last()].into_iter().flatten().enumerate() {
        let address = demo::serve(&format!("greeter-{}", number + 1)).await?;
        let client = of_node(home, builder).connect().await?;
        instances.push(client.services().instance(demo::SERVICE, &address.to_string()).register().await?);
    }
    Ok(instances)
}

/// Returns a client builder for one node.
fn of_node(config: &Config, builder: &Builder) -> Builder {
    builder.clone().servers([config.node.listen.to_string()])
}

/// Waits until every node reports a healthy cluster with all members alive.
async fn until_healthy(configs: &[Config], builder: &Builder) -> Result<(), Failure> {
    for config in configs {
        // Longer than `READY_TIMEOUT`, so that `until_ready` times out first and reports the reason.
        let cluster = of_node(config, builder).timeout(2 * READY_TIMEOUT).connect().await?.cluster();
        loop {
            let status = cluster.status().await;
            if status
                .is_ok_and(|status| is_otherwise_healthy(&status) && status.members_alive as usize == configs.len())
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

fn print_kafka_settings(configs: &[Config], tls: Option<&PortFiles>, has_access_control: bool) {
    let servers: Vec<&str> = configs.iter().map(|config| config.kafka.listen.as_str()).collect();
    println!("Kafka bootstrap servers: {}", servers.join(","));
    let protocol = if tls.is_some() { "SSL" } else { "PLAINTEXT" };
    if has_access_control {
        println!(
            "  Set security.protocol=SASL_{protocol} and sasl.mechanism=PLAIN, with any user name and the token below \
             as the password."
        );
    } else if tls.is_some() {
        println!("  Set security.protocol={protocol}.");
    }
}

fn welcome(
    configs: &[Config],
    directory: &DevDirectory,
    (tls, admin): (Option<&PortFiles>, Option<&Admin>),
    took: Duration,
) {
    let program = std::env::current_exe().map_or_else(|_| "weft".to_owned(), |path| path.display().to_string());
    let server = configs.first().map(|config| config.node.listen.to_string()).unwrap_or_default();
    let program = if server.ends_with(":7400") { program } else { format!("{program} --server {server}") };
    let (scheme, program) = match tls {
        None => ("http", program),
        Some(tls) => ("https", format!("{program} --tls-ca {}", tls.ca.display())),
    };
    let nodes = plural(configs.len(), "node");
    let kept = if directory.temporary { "deleted on exit" } else { "kept on exit" };
    println!("Started {nodes} in {:.1} s. Data directory: {} ({kept})\n", took.as_secs_f64(), directory.path.display());
    for config in configs {
        let node = &config.node;
        let thrift = &config.thrift.listen;
        let kafka = &config.kafka.listen;
        println!(
            "  {}  clients {}  Thrift {thrift}  metrics {scheme}://{}/metrics  Kafka {kafka}",
            node.name, node.listen, node.admin_listen
        );
    }
    if let Some(config) = configs.first().filter(|config| config.admin.console) {
        let with = if admin.is_some() { " (sign in with the token below)" } else { "" };
        println!("\nConsole: {scheme}://{}{}{with}", config.node.admin_listen, weft_console::ROOT);
    }
    print_kafka_settings(configs, tls, admin.is_some());
    println!("\nTry these commands in another terminal:\n");
    if let Some(admin) = admin {
        println!("  export WEFT_TOKEN={}", admin.token.text());
    }
    println!("  {program} topic create orders --partitions 8");
    println!("  {program} publish orders --key customer-7 --data 'one espresso'");
    println!("  {program} subscribe orders --from earliest");
    println!("  {program} call {}/Greet --data '{{\"name\": \"you\"}}'\n", demo::SERVICE);
    if let Some(tls) = tls {
        println!("TLS is enabled. Clients must trust the CA in {}:\n", tls.ca.display());
        println!("  curl --cacert {} https://{server}/v1/topics\n", tls.ca.display());
    }
    if admin.is_some() {
        println!(
            "Authentication is enabled. The token above is an administrator token; create others with \
             `weft token create`.\n"
        );
    }
    println!("The cluster is running. Ctrl-C stops it.");
}
