//! Three Kafka brokers on loopback, each also a controller.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_e2e::cluster::free_ports;
use weft_e2e::machine::run;

use super::program::java;
use crate::calls::{Process, installed};
use crate::parts::waits_for;

const BROKERS: usize = 3;
/// Any 16 bytes in base64.
const CLUSTER_ID: &str = "d2VmdC1iZW5jaC1wZWVycw";

/// The brokers, which are killed on drop.
pub(crate) struct KafkaBrokers {
    processes: Vec<Process>,
    addresses: Vec<String>,
    jars: PathBuf,
    directory: TempDir,
}

/// Checks that a JDK and Kafka's jars are installed.
///
/// # Errors
/// Explains how to install what is missing.
pub(crate) fn find(jars: &Path) -> Result<()> {
    installed("javac", "install a JDK, 25 or newer")?;
    let is_tools = |file: fs::DirEntry| file.file_name().to_string_lossy().starts_with("kafka-tools-4");
    let has_tools = fs::read_dir(jars).is_ok_and(|files| files.flatten().any(is_tools));
    let remedy = "fetch them with `mvn -f checks/bench/kafka dependency:copy-dependencies`";
    ensure!(has_tools, "Kafka's jars are not in {}; {remedy}", jars.display());
    Ok(())
}

impl KafkaBrokers {
    /// Formats the data directories and starts the brokers. Does not wait until they are ready.
    pub(crate) fn start(jars: &Path) -> Result<KafkaBrokers> {
        waits_for("Kafka to start");
        let directory = TempDir::with_prefix("weft-bench-kafka-").context("create a directory for the brokers")?;
        let mut addresses: Vec<_> = free_ports(2 * BROKERS)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let controllers = addresses.split_off(BROKERS);
        let mut brokers = KafkaBrokers { processes: Vec::new(), addresses, jars: jars.to_owned(), directory };
        for id in 0..BROKERS {
            let file = brokers.path(id, "properties");
            fs::write(&file, properties(id, &brokers.addresses[id], &controllers, &brokers.path(id, "data")))?;
            let format = ["kafka.tools.StorageTool", "format", "--cluster-id", CLUSTER_ID, "--config"];
            run(java(jars).arg("-XX:TieredStopAtLevel=1").args(format).arg(&file).stderr(Stdio::null()))?;
            brokers.processes.push(brokers.spawn(id)?);
        }
        Ok(brokers)
    }

    /// Kills a broker if it is running, and starts it again.
    pub(crate) fn restart(&mut self, id: usize) -> Result<()> {
        drop(self.processes.remove(id));
        self.processes.insert(id, self.spawn(id)?);
        Ok(())
    }

    /// Returns the brokers' client addresses.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.addresses.clone()
    }

    /// Returns the brokers' process IDs, in the order of their addresses.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.iter().filter_map(|process| process.tree().first().copied()).collect()
    }

    fn spawn(&self, id: usize) -> Result<Process> {
        let log = File::create(self.path(id, "log"))?;
        let file = self.path(id, "properties");
        Process::start(java(&self.jars).arg("kafka.Kafka").arg(file).stdout(log.try_clone()?).stderr(log))
    }

    fn path(&self, id: usize, extension: &str) -> PathBuf {
        self.directory.path().join(format!("{id}.{extension}"))
    }
}

fn properties(id: usize, address: &str, controllers: &[String], data: &Path) -> String {
    let voters: Vec<String> = controllers.iter().enumerate().map(|(id, address)| format!("{id}@{address}")).collect();
    let voters = voters.join(",");
    let controller = &controllers[id];
    let data = data.display();
    format!(
        "node.id={id}\nprocess.roles=broker,controller\nlog.dirs={data}\nmin.insync.replicas=2\n\
         listeners=PLAINTEXT://{address},CONTROLLER://{controller}\nadvertised.listeners=PLAINTEXT://{address}\n\
         controller.listener.names=CONTROLLER\ncontroller.quorum.voters={voters}\n"
    )
}
