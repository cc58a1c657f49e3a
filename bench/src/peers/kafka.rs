//! Kafka: three brokers, each a controller too, and its own producer as the load.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use weft_e2e::cluster::free_ports;
use weft_e2e::machine::run;

use super::BATCH_BYTES;
use crate::calls::{Process, installed};
use crate::events::{KEYS, PARTITIONS};
use crate::figure::{Figure, Stretch};
use crate::parts::waits_for;
use crate::spine::{bulk, quiet_disk};

/// Any 16 bytes in base64.
const CLUSTER_ID: &str = "d2VmdC1iZW5jaC1wZWVycw";
/// After about so many its figures stay the same.
const WARM_UP_EVENTS: u64 = 4_000_000;

/// The brokers and their load; dropped, all are killed.
pub(super) struct Kafka {
    races: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
    _load: Child,
    brokers: Vec<Process>,
    _folder: TempDir,
}

/// Whether it can be started from this folder.
///
/// # Errors
/// How to get what is missing.
pub(super) fn find(jars: &Path) -> Result<()> {
    installed("javac", "install a JDK, 17 or newer")?;
    let how = "`mvn -f bench/kafka dependency:copy-dependencies` fetches them";
    ensure!(jars.is_dir(), "its jars are not in {}: {how}", jars.display());
    Ok(())
}

impl Kafka {
    /// Starts all, and publishes to warm them up, for `warm_up_max` at most.
    pub(super) async fn start(jars: &Path, warm_up_max: Duration) -> Result<Kafka> {
        waits_for("Kafka to start");
        let folder = TempDir::with_prefix("weft-bench-kafka-").context("make a folder for the brokers")?;
        let java = || {
            let mut java = Command::new("java");
            java.args(["-Xms1G", "-Xmx1G", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-cp"]).arg(jars.join("*"));
            java
        };
        let addresses: Vec<String> = free_ports(6)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let (doors, controllers) = addresses.split_at(3);
        let mut brokers = Vec::new();
        for (id, door) in doors.iter().enumerate() {
            let (data, file) = (folder.path().join(id.to_string()), folder.path().join(format!("{id}.properties")));
            fs::write(&file, properties(id, door, controllers, &data))?;
            let format = ["kafka.tools.StorageTool", "format", "--cluster-id", CLUSTER_ID, "--config"];
            run(java().arg("-XX:TieredStopAtLevel=1").args(format).arg(&file).stderr(Stdio::null()))?;
            let log = File::create(folder.path().join(format!("{id}.log")))?;
            brokers.push(Process::start(java().arg("kafka.Kafka").arg(&file).stdout(log.try_clone()?).stderr(log))?);
        }
        let source = folder.path().join("Load.java");
        fs::write(&source, include_str!("../../kafka/Load.java"))?;
        let mut load = tokio::process::Command::from(java());
        load.arg(source).args([doors.join(","), PARTITIONS.to_string(), KEYS.to_string()]);
        let load = load.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn();
        let mut load = load.context("start Kafka's producer")?;
        let races = load.stdin.take().context("its stdin")?;
        let answers = BufReader::new(load.stdout.take().context("its stdout")?).lines();
        let mut kafka = Kafka { races, answers, _load: load, brokers, _folder: folder };
        kafka.warm_up(warm_up_max).await?;
        Ok(kafka)
    }

    /// Until Java has compiled the code, it takes several times as long.
    async fn warm_up(&mut self, time_max: Duration) -> Result<()> {
        let mut events = 0;
        for second in 0..time_max.as_secs() {
            // Small batches are more requests for the same bytes.
            events += self.race(second % 4 == 3, 128, 16 << 10, Duration::from_secs(1)).await?;
            if events >= WARM_UP_EVENTS {
                return Ok(());
            }
        }
        eprintln!(
            "Kafka has warmed up with {events} events of {WARM_UP_EVENTS}: its figures are worse than they can be"
        );
        Ok(())
    }

    /// The race of `spine::bulk`. `syncs`: each batch is flushed before its receipt.
    pub(super) async fn bulk(&mut self, syncs: bool, event_bytes: usize, time: Duration) -> Result<Figure> {
        quiet_disk().await?;
        waits_for("Kafka's receipts");
        self.race(syncs, event_bytes, BATCH_BYTES, time / 2).await?;
        let stretch = Stretch::of(self.brokers.iter().flat_map(Process::tree).collect())?;
        let events = self.race(syncs, event_bytes, BATCH_BYTES, time).await?;
        let mut figure = Figure::new(bulk::name(event_bytes, BATCH_BYTES));
        stretch.end()?.of_servers(events, &mut figure);
        Ok(figure)
    }

    /// How many events were published.
    async fn race(&mut self, syncs: bool, event_bytes: usize, batch_bytes: usize, time: Duration) -> Result<u64> {
        let topic = format!("bulk-{syncs}-{event_bytes}-{batch_bytes}");
        let race = format!("{topic} {syncs} {event_bytes} {batch_bytes} {}\n", time.as_millis());
        self.races.write_all(race.as_bytes()).await.context("tell Kafka's producer")?;
        loop {
            let line = self.answers.next_line().await?.context("Kafka's producer has ended")?;
            if let Some(count) = line.strip_prefix("published ") {
                return count.parse().context("a number of events");
            }
        }
    }
}

fn properties(id: usize, door: &str, controllers: &[String], data: &Path) -> String {
    let voters: Vec<String> = controllers.iter().enumerate().map(|(id, address)| format!("{id}@{address}")).collect();
    let (voters, controller, data) = (voters.join(","), &controllers[id], data.display());
    format!(
        "node.id={id}\nprocess.roles=broker,controller\nlog.dirs={data}\nmin.insync.replicas=2\n\
         listeners=PLAINTEXT://{door},CONTROLLER://{controller}\nadvertised.listeners=PLAINTEXT://{door}\n\
         controller.listener.names=CONTROLLER\ncontroller.quorum.voters={voters}\n"
    )
}
