//! NATS JetStream: three servers, a stream with three replicas in files for each figure, and clients at its leader.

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
use crate::events::unique_name;
use crate::figure::{Figure, Stretch, micros};
use crate::parts::waits_for;
use crate::race::gather;
use crate::spine::latency::{self, Schedule};
use crate::spine::quiet_disk;

const PROGRAM: &str = "nats-server";
/// How long an answer of its API is waited for. Before the servers have elected a leader, none comes.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Its version, and whether that can sync before each receipt.
///
/// # Errors
/// How to get it.
pub(super) fn find() -> Result<(String, bool)> {
    installed(PROGRAM, "install the package `nats-server`")?;
    let said = Command::new(PROGRAM).arg("--version").output().context("ask for its version")?.stdout;
    let said = String::from_utf8_lossy(&said);
    let version = said.trim().rsplit(['v', ' ']).next().unwrap_or_default();
    Ok((version.to_owned(), can_sync(version)))
}

fn can_sync(version: &str) -> bool {
    version.split('.').map_while(|number| number.parse::<u32>().ok()).ge([2, 10])
}

/// The servers; dropped, all are killed.
pub(super) struct Nats {
    servers: Vec<Process>,
    /// Where clients connect. The servers are named by their places here.
    doors: Vec<String>,
    _folder: TempDir,
}

impl Nats {
    /// `syncs`: each write is synced before its receipt.
    pub(super) fn start(syncs: bool) -> Result<Nats> {
        let folder = TempDir::with_prefix("weft-bench-nats-").context("make a folder for the servers")?;
        let mut doors: Vec<String> = free_ports(6)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let peers = doors.split_off(3);
        let routes: Vec<String> = peers.iter().map(|peer| format!("nats://{peer}")).collect();
        let mut servers = Vec::new();
        for (place, (door, peer)) in doors.iter().zip(&peers).enumerate() {
            let mut config = json!({
                "server_name": format!("n{place}"),
                "listen": door,
                "jetstream": {"store_dir": folder.path().join(place.to_string())},
                "cluster": {"name": "bench", "listen": peer, "routes": routes},
            });
            if syncs {
                config["jetstream"]["sync_interval"] = json!("always");
            }
            let file = folder.path().join(format!("{place}.conf"));
            fs::write(&file, format!("{config:#}"))?;
            let log = File::create(folder.path().join(format!("{place}.log")))?;
            servers.push(Process::start(Command::new(PROGRAM).arg("--config").arg(file).stderr(log))?);
        }
        Ok(Nats { servers, doors, _folder: folder })
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.servers.iter().flat_map(Process::tree).collect()
    }

    /// Makes a stream that takes the subject of its own name; returns where its leader is.
    pub(super) async fn stream(&self, name: &str) -> Result<&str> {
        waits_for("a stream with a leader");
        let config = json!({"name": name, "subjects": [name], "num_replicas": 3, "storage": "file"});
        let create = async || {
            let mut connection = Connection::open(&self.doors[0], "created").await?;
            connection.request(&format!("$JS.API.STREAM.CREATE.{name}"), &config).await?;
            let info = connection.request(&format!("$JS.API.STREAM.INFO.{name}"), &json!({})).await?;
            self.leader(&info).context("it has no leader")
        };
        loop {
            if let Ok(Ok(leader)) = tokio::time::timeout(ANSWER_MAX, create()).await {
                return Ok(leader);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    fn leader(&self, info: &Value) -> Option<&str> {
        let place: usize = info["cluster"]["leader"].as_str()?.strip_prefix('n')?.parse().ok()?;
        self.doors.get(place).map(String::as_str)
    }

    /// So many connections share `in_flight` publishes, each with a receipt of its own. A fifth of the time before is not counted.
    pub(super) async fn single(
        &self,
        event_bytes: usize,
        (connections, in_flight): (usize, usize),
        time: Duration,
    ) -> Result<Figure> {
        let stream = unique_name("single");
        let leader = self.stream(&stream).await?;
        quiet_disk().await?;
        waits_for("receipts of NATS");
        let race = async |round: &str, time| {
            let inboxes: Vec<String> = (0..connections).map(|place| format!("{stream}-{round}-{place}")).collect();
            let all = try_join_all(inboxes.iter().map(|inbox| Connection::open(leader, inbox))).await?;
            let mut tasks = JoinSet::new();
            for (connection, inbox) in all.into_iter().zip(&inboxes) {
                let event = publish(&stream, inbox, &vec![b'x'; event_bytes]);
                tasks.spawn(keep_in_flight(connection, event, in_flight / connections, time));
            }
            gather(tasks).await
        };
        race("before", time / 5).await?;
        let stretch = Stretch::of(self.pids())?;
        let micros = race("counted", time).await?;
        let mut figure = Figure::new(&stream);
        stretch.end()?.of(micros.len(), &mut figure);
        figure.percentiles(&micros);
        Ok(figure)
    }

    /// As `latency::end_to_end`, to a consumer that is pushed to and acks nothing.
    pub(super) async fn end_to_end(&self, time: Duration) -> Result<Figure> {
        let stream = unique_name("end-to-end");
        let inbox = unique_name("observer");
        let leader = self.stream(&stream).await?;
        quiet_disk().await?;
        waits_for("events of NATS to be observed");
        // It gets the receipts, too: the publisher then has nothing to read.
        let mut observer = Connection::open(leader, &inbox).await?;
        let consumer = json!({"stream_name": stream, "config": {"deliver_subject": inbox, "ack_policy": "none"}});
        observer.request(&format!("$JS.API.CONSUMER.CREATE.{stream}"), &consumer).await?;
        let mut publisher = std::net::TcpStream::connect(leader).context("connect to NATS")?;
        publisher.set_nodelay(true)?;
        publisher.write_all(HELLO.as_bytes())?;
        let schedule = Schedule::new(time);
        let stretch = Stretch::of(self.pids())?;
        let subject = stream.clone();
        let sender = std::thread::spawn(move || {
            let event = |number| {
                publish(&subject, &inbox, format!("{number:0width$}", width = latency::EVENT_BYTES).as_bytes())
            };
            // The connection stays open until all is observed.
            schedule.each(|number| Ok(publisher.write_all(&event(number))?)).map(|()| publisher)
        });
        let mut histogram = micros()?;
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
        stretch.end()?.of(observed, &mut figure);
        figure.percentiles(&histogram);
        sender.join().map_err(|_| anyhow::anyhow!("the sending thread panicked"))??;
        Ok(figure)
    }
}

/// Publishes an event again for each receipt, in one write for all that came together; microseconds until each receipt.
async fn keep_in_flight(
    mut connection: Connection,
    event: Vec<u8>,
    in_flight: usize,
    time: Duration,
) -> Result<Histogram<u64>> {
    let events = event.repeat(in_flight);
    let end = Instant::now() + time;
    // A stream answers the publishes of a connection in their order.
    let mut histogram = micros()?;
    let mut sent = VecDeque::new();
    loop {
        let now = Instant::now();
        if now < end {
            connection.send(&events[sent.len() * event.len()..]).await?;
            sent.resize(in_flight, now);
        } else if sent.is_empty() {
            return Ok(histogram);
        }
        let mut next = Some(connection.next().await?);
        while let Some(message) = next {
            message.receipt()?;
            let sent = sent.pop_front().context("a receipt too many")?;
            histogram.saturating_record(sent.elapsed().as_micros() as u64);
            next = connection.buffered()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_came_with_version_2_10() {
        assert_eq!(["2.9.10", "2.10.0", "2.15.1-RC.1", "3.0.0", ""].map(can_sync), [false, true, true, true, false]);
    }
}
