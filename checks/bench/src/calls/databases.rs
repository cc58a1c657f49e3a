//! Compares direct connections between two agents with two HAProxies over mutual TLS, in front of real Redis and PostgreSQL.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weft_e2e::cluster::weft;

use super::agents::{private_memory, start_weft};
use super::proxies::{Process, Proxy, free_address, installed, start_proxy};
use crate::figure::{Figure, micros};
use crate::parts::Parts;
use crate::process::Cpu;
use crate::rounds::Rounds;

/// The name of each load, its number of clients, and whether each request has its own connection.
const LOADS: [(&str, u32, bool); 3] =
    [("open, 1 connection", 1, false), ("open, 32 connections", 32, false), ("new connections", 1, true)];
/// PostgreSQL does not run as root.
const NOBODY: u32 = 65_534;

#[derive(Clone, Copy)]
enum Database {
    Redis,
    PostgreSql,
}

/// Runs the loads that `parts` selects.
pub(super) async fn run(parts: &mut Parts, rounds: u32, time: Duration) -> Result<()> {
    for (prefix, database) in [("direct Redis", Database::Redis), ("direct PostgreSQL", Database::PostgreSql)] {
        if !parts.wants(prefix) {
            continue;
        }
        let directory = TempDir::with_prefix("weft-bench-databases-").context("create a directory")?;
        let server = match database.start(directory.path()) {
            Ok(server) => server,
            Err(error) => {
                eprintln!("skipping {prefix}: {error:#}");
                continue;
            }
        };
        let (cluster, agents) = start_weft(&directory.path().join("weft"), &server.address, "tcp:database").await?;
        let haproxies = start_haproxies(directory.path(), &server.address)?;
        for proxy in [&agents, &haproxies] {
            database.wait_until_ready(&proxy.address).await?;
        }

        let pids = |proxy: &Proxy| Vec::from_iter(proxy.processes.iter().flat_map(Process::tree));
        let idle = format!("{prefix}, idle agent");
        parts.run(&idle, Duration::ZERO, || async { private_memory(&idle, &pids(&agents)) }).await;
        let routes = [
            ("Weft", &agents.address, [pids(&agents), cluster.pids()].concat()),
            ("two HAProxies", &haproxies.address, pids(&haproxies)),
        ];
        for (name, clients, reconnects) in LOADS {
            let name = format!("{prefix}, {name}");
            let compare = || async {
                let mut measured = routes.each_ref().map(|(route, ..)| Rounds::new(&name, route));
                for _ in 0..rounds.max(1) {
                    for ((_, address, pids), measured) in routes.iter().zip(&mut measured) {
                        measured.push(Ok(measure(database, address, pids, clients, reconnects, time).await?));
                    }
                }
                let [own, peer] = &measured;
                Ok(Vec::from_iter(own.summary(None).into_iter().chain(peer.summary(Some(own)))))
            };
            parts.run(&name, time * rounds * 2, compare).await;
        }
    }
    Ok(())
}

async fn measure(
    database: Database,
    address: &str,
    pids: &[u32],
    clients: u32,
    reconnects: bool,
    time: Duration,
) -> Result<Figure> {
    let before = Cpu::of(pids)?;
    let started = Instant::now();
    let client = || async {
        let mut latencies = micros();
        let mut open = None;
        while started.elapsed() < time {
            let began = Instant::now();
            let mut connection = match open.take() {
                Some(connection) => connection,
                None => database.connect(address).await?,
            };
            database.query(&mut connection).await?;
            latencies.record(began.elapsed().as_micros() as u64)?;
            open = (!reconnects).then_some(connection);
        }
        anyhow::Ok(latencies)
    };
    let latencies: Histogram<u64> =
        futures::future::try_join_all((0..clients).map(|_| client())).await?.into_iter().sum();

    let cpu = Cpu::of(pids)?.since(&before).total();
    let mut figure = Figure::new(address);
    figure.set("calls_per_s", (latencies.len() as f64 / started.elapsed().as_secs_f64()).round());
    figure.set("p50_us", latencies.value_at_quantile(0.5) as f64);
    figure.set("p99_us", latencies.value_at_quantile(0.99) as f64);
    figure.set("proxy_cpu_s_per_million", cpu / (latencies.len().max(1) as f64 / 1e6));
    Ok(figure)
}

impl Database {
    fn start(self, directory: &Path) -> Result<Proxy> {
        let address = free_address()?;
        let port = address.trim_start_matches("127.0.0.1:").to_owned();
        let mut command = match self {
            Database::Redis => {
                installed("redis-server", "install the package `redis-server`")?;
                let mut command = Command::new("redis-server");
                command.args(["--port", &port, "--bind", "127.0.0.1", "--save", ""]);
                command
            }
            Database::PostgreSql => {
                fs::set_permissions(directory, Permissions::from_mode(0o777))?;
                let data = directory.join("pg");
                let output =
                    postgres_program("initdb")?.args(["-U", "bench", "--no-sync", "-D"]).arg(&data).output()?;
                ensure!(output.status.success(), "initdb: {}", String::from_utf8_lossy(&output.stderr));
                let mut command = postgres_program("postgres")?;
                command.args(["-p", &port, "-h", "127.0.0.1", "-k", "", "-D"]).arg(&data);
                command
            }
        };
        start_proxy(command.stdout(Stdio::null()).stderr(Stdio::null()), address)
    }

    async fn wait_until_ready(self, address: &str) -> Result<()> {
        let attempt = || async { self.query(&mut self.connect(address).await?).await };
        for _ in 0..100 {
            if attempt().await.is_ok() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        attempt().await.with_context(|| format!("query {address}"))
    }

    async fn connect(self, address: &str) -> Result<TcpStream> {
        let mut connection = TcpStream::connect(address).await?;
        connection.set_nodelay(true)?;
        if let Database::PostgreSql = self {
            exchange(&mut connection, b"\0\0\0\x26\0\x03\0\0user\0bench\0database\0postgres\0\0", POSTGRES_READY)
                .await?;
        }
        Ok(connection)
    }

    async fn query(self, connection: &mut TcpStream) -> Result<()> {
        match self {
            Database::Redis => {
                exchange(connection, b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$5\r\nvalue\r\n", b"+OK\r\n").await
            }
            Database::PostgreSql => exchange(connection, b"Q\0\0\0\x0dSELECT 1\0", POSTGRES_READY).await,
        }
    }
}

/// The message ReadyForQuery, outside a transaction.
const POSTGRES_READY: &[u8] = b"Z\0\0\0\x05I";

async fn exchange(connection: &mut TcpStream, request: &[u8], response_end: &[u8]) -> Result<()> {
    connection.write_all(request).await?;
    let mut response = Vec::with_capacity(1_024);
    while !response.ends_with(response_end) {
        ensure!(
            connection.read_buf(&mut response).await? > 0,
            "the connection ended after {}",
            response.escape_ascii()
        );
    }
    Ok(())
}

fn postgres_program(name: &str) -> Result<Command> {
    use std::os::unix::process::CommandExt;
    let versions = fs::read_dir("/usr/lib/postgresql").context("install the package `postgresql`")?;
    let newest: Option<PathBuf> = versions.flatten().map(|version| version.path()).max();
    let mut command = Command::new(newest.context("install the package `postgresql`")?.join("bin").join(name));
    if rustix::process::geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command.current_dir("/");
    Ok(command)
}

/// Each has one thread, like an agent. They resume TLS sessions, as they do by default.
fn start_haproxies(directory: &Path, server: &str) -> Result<Proxy> {
    installed("haproxy", "install the package `haproxy`")?;
    let keys = directory.join("haproxy");
    let keys = keys.to_str().context("the directory name is not UTF-8")?;
    weft(&["ca", "init", "--dir", keys, "--for-clients"])?;
    weft(&["ca", "issue", "proxy", "--dir", keys, "--ip", "127.0.0.1"])?;
    fs::write(
        format!("{keys}/both.pem"),
        [fs::read(format!("{keys}/proxy.pem"))?, fs::read(format!("{keys}/proxy.key"))?].concat(),
    )?;

    let tls = format!("ssl crt {keys}/both.pem ca-file {keys}/ca.pem verify required");
    let (outer, inner) = (free_address()?, free_address()?);
    let mut processes = Vec::new();
    for (name, bind, to) in
        [("server", format!("{inner} {tls}"), server.to_owned()), ("client", outer.clone(), format!("{inner} {tls}"))]
    {
        let text = format!(
            "global\n  nbthread 1\n\
             defaults\n  mode tcp\n  timeout connect 5s\n  timeout client 1h\n  timeout server 1h\n\
             listen database\n  bind {bind}\n  server one {to}\n"
        );
        let file = format!("{keys}/{name}.cfg");
        fs::write(&file, text)?;
        processes.extend(start_proxy(Command::new("haproxy").args(["-db", "-f", &file]), bind)?.processes);
    }
    Ok(Proxy { address: outer, processes })
}
