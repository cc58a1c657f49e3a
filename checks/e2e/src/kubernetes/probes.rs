//! A container's startup, readiness and liveness probes, over HTTP, HTTPS or gRPC.

use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// A framed `HealthCheckResponse` with the status `SERVING`.
const SERVING: [u8; 7] = [0, 0, 0, 0, 2, 8, 1];

/// A state change detected by the probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeEvent {
    Started,
    Ready(bool),
    /// The liveness or startup probe has reached its failure threshold.
    Dead,
}

enum Protocol {
    Http,
    Https,
    Grpc { service: String },
}

struct Probe {
    protocol: Protocol,
    address: SocketAddr,
    path: String,
    period: Duration,
    timeout: Duration,
    failures_max: u64,
}

/// Runs the container's probes and sends each state change, until the receiver is dropped.
pub(super) async fn run(container: Value, address: IpAddr, events: mpsc::Sender<ProbeEvent>) -> Result<()> {
    let probe = |key: &str| Probe::new(&container, key, address);
    let startup = probe("startupProbe")?;
    let liveness = probe("livenessProbe")?;
    let readiness = probe("readinessProbe")?;
    if let Some(startup) = startup {
        let mut failures = 0;
        while !startup.passes().await {
            failures += 1;
            if failures >= startup.failures_max {
                return Ok(events.send(ProbeEvent::Dead).await?);
            }
            sleep(startup.period).await;
        }
    }
    events.send(ProbeEvent::Started).await?;
    let ready = async {
        let Some(readiness) = readiness else { return Ok(events.send(ProbeEvent::Ready(true)).await?) };
        let mut ready = false;
        let mut failures = 0;
        loop {
            failures = if readiness.passes().await { 0 } else { failures + 1 };
            let is_ready = if ready { failures < readiness.failures_max } else { failures == 0 };
            if is_ready != ready {
                ready = is_ready;
                events.send(ProbeEvent::Ready(ready)).await?;
            }
            sleep(readiness.period).await;
        }
    };
    let alive = async {
        let Some(liveness) = liveness else { return Ok(()) };
        let mut failures = 0;
        while failures < liveness.failures_max {
            sleep(liveness.period).await;
            failures = if liveness.passes().await { 0 } else { failures + 1 };
        }
        anyhow::Ok(events.send(ProbeEvent::Dead).await?)
    };
    let (ready, alive): (Result<()>, _) = tokio::join!(ready, alive);
    ready.and(alive)
}

impl Probe {
    /// Returns `None` if the container has no probe under `key`.
    fn new(container: &Value, key: &str, address: IpAddr) -> Result<Option<Probe>> {
        let probe = &container[key];
        if probe.is_null() {
            return Ok(None);
        }
        let get = probe.get("grpc").unwrap_or(&probe["httpGet"]);
        ensure!(get.is_object(), "{key}: only httpGet and grpc are supported");
        let protocol = match probe.get("grpc") {
            Some(grpc) => Protocol::Grpc { service: grpc["service"].as_str().unwrap_or_default().to_owned() },
            None if get["scheme"] == "HTTPS" => Protocol::Https,
            None => Protocol::Http,
        };
        let ports = container["ports"].as_array().into_iter().flatten();
        let named = ports.clone().find(|port| port["name"] == get["port"]).map(|port| &port["containerPort"]);
        let port = named.unwrap_or(&get["port"]).as_u64().with_context(|| format!("{key}: no such port"))?;
        let number = |key: &str, default: u64| probe[key].as_u64().unwrap_or(default);
        Ok(Some(Probe {
            protocol,
            address: SocketAddr::new(address, u16::try_from(port)?),
            path: get["path"].as_str().unwrap_or("/").to_owned(),
            period: Duration::from_secs(number("periodSeconds", 10)),
            timeout: Duration::from_secs(number("timeoutSeconds", 1)),
            failures_max: number("failureThreshold", 3),
        }))
    }

    async fn passes(&self) -> bool {
        matches!(timeout(self.timeout, self.request()).await, Ok(Ok(true)))
    }

    async fn request(&self) -> Result<bool> {
        let mut curl = Command::new("curl");
        curl.args(["-sf", "--noproxy", "*"]).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        match &self.protocol {
            Protocol::Http => self.get().await,
            Protocol::Https => {
                // A kubelet does not verify the certificate.
                curl.args(["--insecure", &format!("https://{}{}", self.address, self.path)]);
                Ok(curl.output().await?.status.success())
            }
            Protocol::Grpc { service } => {
                ensure!(service.len() < 128, "the service's length must fit one byte of a varint");
                let length = u8::try_from(service.len())?;
                let request = [&[0, 0, 0, 0, length + 2, 0x0a, length], service.as_bytes()].concat();
                curl.args(["--http2-prior-knowledge", "-H", "content-type: application/grpc", "-H", "te: trailers"]);
                curl.args(["--data-binary", "@-", &format!("http://{}/grpc.health.v1.Health/Check", self.address)]);
                let mut child = curl.spawn()?;
                child.stdin.take().context("stdin is piped")?.write_all(&request).await?;
                Ok(child.wait_with_output().await?.stdout == SERVING)
            }
        }
    }

    async fn get(&self) -> Result<bool> {
        let mut stream = TcpStream::connect(self.address).await?;
        let request = format!("GET {} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\r\n", self.path, self.address);
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response.starts_with("HTTP/1.1 2") || response.starts_with("HTTP/1.1 3"))
    }
}
