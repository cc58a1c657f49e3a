//! Runs NATS JetStream on three servers. Each figure uses a new file-backed stream with three replicas, and clients
//! connect to its leader.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::Write;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::future::try_join_all;
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::JoinSet;
use weft_e2e::cluster::free_ports;

use super::nats_client::{Connection, HELLO, publish};
use crate::calls::{Process, installed};
use crate::closed_loop::gather;
use crate::events::unique_name;
use crate::figure::{CostMeter, Figure, micros};
use crate::parts::waits_for;
use crate::spine::latency::{self, Schedule};
use crate::spine::quiet_disk;

const PROGRAM: &str = "nats-server";
/// The timeout for creating a stream. The API does not respond until the servers have elected a leader.
const API_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the installed version, and whether it can sync before each acknowledgement.
///
/// # Errors
/// If NATS is missing, explains how to install it.
pub(crate) fn find() -> Result<(String, bool)> {
    installed(PROGRAM, "install the package `nats-server`")?;
    let output = Command::new(PROGRAM).arg("--version").output().context("run nats-server --version")?.stdout;
    let output = String::from_utf8_lossy(&output);
    let version = output.trim().rsplit(['v', ' ']).next().unwrap_or_default();
    Ok((version.to_owned(), can_sync(version)))
}

fn can_sync(version: &str) -> bool {
    version.split('.').map_while(|number| number.parse::<u32>().ok()).ge([2, 10])
}

/// The NATS servers, which are killed on drop.
pub(crate) struct Nats {
    servers: Vec<Process>,
    /// The client addresses. The server at index `i` is named `n{i}`.
    addresses: Vec<String>,
    _directory: TempDir,
}

impl Nats {
    /// With `syncs`, the servers sync each write before acknowledging it.
    pub(crate) fn start(syncs: bool) -> Result<Nats> {
        let directory = TempDir::with_prefix("weft-bench-nats-").context("create a directory for the servers")?;
        let mut addresses: Vec<String> = free_ports(6)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let peers = addresses.split_off(3);
        let routes: Vec<String> = peers.iter().map(|peer| format!("nats://{peer}")).collect();
        let mut servers = Vec::new();
        for (index, (address, peer)) in addresses.iter().zip(&peers).enumerate() {
            let mut config = json!({
                "server_name": format!("n{index}"),
                "listen": address,
                "jetstream": {"store_dir": directory.path().join(index.to_string())},
                "cluster": {"name": "bench", "listen": peer, "routes": routes},
            });
            if syncs {
                config["jetstream"]["sync_interval"] = json!("always");
            }
            let file = directory.path().join(format!("{index}.conf"));
            fs::write(&file, format!("{config:#}"))?;
            let log = File::create(directory.path().join(format!("{index}.log")))?;
            servers.push(Process::start(Command::new(PROGRAM).arg("--config").arg(file).stderr(log))?);
        }
        Ok(Nats { servers, addresses, _directory: directory })
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.servers.iter().flat_map(Process::tree).collect()
    }

    /// Creates a stream for the subject `name`, and returns its leader's address.
    pub(crate) async fn stream(&self, name: &str) -> Result<&str> {
        waits_for("a stream with a leader");
        let config = json!({"name": name, "subjects": [name], "num_replicas": 3, "storage": "file"});
        let create = async || {
            let mut connection = Connection::open(&self.addresses[0], "created").await?;
            connection.request(&format!("$JS.API.STREAM.CREATE.{name}"), &config).await?;
            let info = connection.request(&format!("$JS.API.STREAM.INFO.{name}"), &json!({})).await?;
            self.leader(&info).context("it has no leader")
        };
        loop {
            if let Ok(Ok(leader)) = tokio::time::timeout(API_TIMEOUT, create()).await {
                return Ok(leader);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    fn leader(&self, info: &Value) -> Option<&str> {
        let index: usize = info["cluster"]["leader"].as_str()?.strip_prefix('n')?.parse().ok()?;
        self.addresses.get(index).map(String::as_str)
    }

    /// Keeps `in_flight` individually acknowledged publishes in flight over all connections. Warms up first for a fifth
    /// of `time`. Like a producer of Weft, each connection publishes to all `streams`.
    pub(crate) async fn single(
        &self,
        event_bytes: usize,
        streams: u32,
        (connections, in_flight): (usize, usize),
        time: Duration,
    ) -> Result<Figure> {
        let stream = unique_name("single");
        let subjects: Vec<String> = (0..streams).map(|index| format!("{stream}-{index}")).collect();
        let mut leaders = Vec::new();
        for subject in &subjects {
            leaders.push(self.stream(subject).await?);
        }
        quiet_disk().await?;
        waits_for("receipts of NATS");
        let run = async |round: &str, time| {
            let inboxes: Vec<String> = (0..connections).map(|index| format!("{stream}-{round}-{index}")).collect();
            let all = try_join_all(
                inboxes.iter().zip(leaders.iter().cycle()).map(|(inbox, leader)| Connection::open(leader, inbox)),
            )
            .await?;
            let mut tasks = JoinSet::new();
            for (connection, inbox) in all.into_iter().zip(&inboxes) {
                let events = subjects.iter().map(|subject| publish(subject, inbox, &vec![b'x'; event_bytes])).collect();
                tasks.spawn(keep_in_flight(connection, events, in_flight / connections, time));
            }
            gather(tasks).await
        };
        run("before", time / 5).await?;
        let meter = CostMeter::of(self.pids())?;
        let micros = run("counted", time).await?;
        let mut figure = Figure::new(&stream);
        meter.end()?.of(micros.len(), &mut figure);
        figure.percentiles(&micros);
        Ok(figure)
    }

    /// Runs the workload of `latency::end_to_end`, with a push consumer that does not ack.
    pub(crate) async fn end_to_end(&self, time: Duration) -> Result<Figure> {
        let stream = unique_name("end-to-end");
        let inbox = unique_name("observer");
        let leader = self.stream(&stream).await?;
        quiet_disk().await?;
        waits_for("events of NATS to be observed");
        // The observer also receives the publish acknowledgements, so the publisher never has to read.
        let mut observer = Connection::open(leader, &inbox).await?;
        let consumer = json!({"stream_name": stream, "config": {"deliver_subject": inbox, "ack_policy": "none"}});
        observer.request(&format!("$JS.API.CONSUMER.CREATE.{stream}"), &consumer).await?;
        let mut publisher = std::net::TcpStream::connect(leader).context("connect to NATS")?;
        publisher.set_nodelay(true)?;
        publisher.write_all(HELLO.as_bytes())?;
        let schedule = Schedule::new(time);
        let meter = CostMeter::of(self.pids())?;
        let subject = stream.clone();
        let sender = std::thread::spawn(move || {
            let event = |number| {
                publish(&subject, &inbox, format!("{number:0width$}", width = latency::EVENT_BYTES).as_bytes())
            };
            // Return the connection, to keep it open until every event has been observed.
            schedule.each(|number| Ok(publisher.write_all(&event(number))?)).map(|()| publisher)
        });
        let mut histogram = micros();
        let mut observed = 0;
        while observed < schedule.count {
            let message = observer.next().await?;
            if message.subject == stream {
                schedule.arrived(str::from_utf8(&message.data)?.parse().context("an event's number")?, &mut histogram);
                observed += 1;
            } else {
                message.receipt()?;
            }
        }
        let mut figure = Figure::new(latency::END_TO_END);
        meter.end()?.of(observed, &mut figure);
        figure.percentiles(&histogram);
        sender.join().map_err(|_| anyhow::anyhow!("the sending thread panicked"))??;
        Ok(figure)
    }
}

/// Publishes one event per acknowledgement, coalescing those that arrive together into one write. Returns the latencies
/// in microseconds.
async fn keep_in_flight(
    mut connection: Connection,
    events: Vec<Vec<u8>>,
    in_flight: usize,
    time: Duration,
) -> Result<Histogram<u64>> {
    let mut events = events.iter().cycle();
    let mut output = Vec::new();
    let end = Instant::now() + time;
    // A stream acknowledges a connection's publishes in order. With several streams, the percentiles are approximate.
    let mut histogram = micros();
    let mut sent = VecDeque::new();
    loop {
        let now = Instant::now();
        if now < end {
            output.clear();
            events.by_ref().take(in_flight - sent.len()).for_each(|event| output.extend_from_slice(event));
            connection.send(&output).await?;
            sent.resize(in_flight, now);
        } else if sent.is_empty() {
            return Ok(histogram);
        }
        let mut next = Some(connection.next().await?);
        while let Some(message) = next {
            message.receipt()?;
            let sent = sent.pop_front().context("received more acknowledgements than publishes")?;
            histogram.saturating_record(sent.elapsed().as_micros() as u64);
            next = connection.buffered()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_requires_version_2_10() {
        assert_eq!(["2.9.10", "2.10.0", "2.15.1-RC.1", "3.0.0", ""].map(can_sync), [false, true, true, true, false]);
    }
}
