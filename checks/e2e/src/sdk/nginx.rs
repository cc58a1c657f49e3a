//! A real nginx as a gRPC proxy in front of the nodes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use weft_e2e::ports::free_ports;

use super::TIMEOUT;

/// Replaces nginx's default of 60 s, for both directions of a stream.
pub(super) const IDLE_TIMEOUTS: &str = "grpc_read_timeout 5s; grpc_send_timeout 5s; client_body_timeout 5s;";

pub(super) struct Nginx {
    pub(super) address: String,
    pub(super) tls_address: String,
    _process: Child,
    directory: TempDir,
}

impl Nginx {
    /// Sends each stream to the next of `upstreams`. `directives` go into the `server` block.
    pub(super) async fn start(upstreams: &[String], ca_file: &str, directives: &str) -> Result<Nginx> {
        let directory = TempDir::with_prefix("weft-e2e-nginx-")?;
        let ports = free_ports(2)?;
        let [address, tls_address] = [ports[0], ports[1]].map(|port| format!("127.0.0.1:{port}"));
        let certificates = Path::new(ca_file).parent().context("the CA has a directory")?.display();
        // The backups serve when a rolling restart has made nginx mark every node as failed.
        let servers: Vec<String> =
            upstreams.iter().map(|node| format!("server {node}; server {node} backup max_fails=0;")).collect();
        let servers = servers.concat();
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {kind};"))
            .concat();
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; error_log error.log info;
            events {{ worker_connections 1000; }}
            http {{
                log_format brief '$status $uri'; access_log access.log brief; {paths}
                upstream weft {{ {servers} }}
                server {{
                    listen {address} http2; listen {tls_address} http2 ssl;
                    ssl_certificate {certificates}/ports.pem; ssl_certificate_key {certificates}/ports.key;
                    ssl_client_certificate {ca_file};
                    client_max_body_size 0; {directives}
                    location / {{ grpc_pass grpc://weft; }}
                }}
            }}"
        );
        std::fs::write(directory.path().join("nginx.conf"), config)?;

        let mut command = Command::new("nginx");
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(directory.path());
        let mut process = command.kill_on_drop(true).spawn().context("start nginx, which must be in PATH")?;
        let deadline = Instant::now() + TIMEOUT;
        while !directory.path().join("nginx.pid").exists() {
            ensure!(process.try_wait()?.is_none() && Instant::now() < deadline, "nginx did not start");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(Nginx { address, tls_address, _process: process, directory })
    }

    /// Returns the HTTP status and the path of each stream that has ended, one per line.
    pub(super) fn ended_streams(&self) -> Result<String> {
        std::fs::read_to_string(self.directory.path().join("access.log")).context("read nginx's log")
    }
}
