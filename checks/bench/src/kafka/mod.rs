//! Kafka's own performance tools against three Weft nodes and three Kafka brokers, with three replicas and `acks=all`.
//!
//! Both clusters run throughout, and take turns in each round, so that a change in the machine's load affects both.

pub(crate) mod brokers;
mod bytes;
mod driver;
pub(crate) mod mirror;
pub(crate) mod program;
mod report;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use weft_e2e::cluster::{Cluster, KAFKA_LISTENER};

use crate::events::settled_cluster;
use crate::process::Cpu;
use crate::spine::quiet_disk;
use brokers::KafkaBrokers;
use driver::{BenchTopic, KafkaDriver};
use report::{Measurements, Sample};

/// Record sizes in bytes, each with the divisor of `--records` that makes its runs about equally long.
const RECORD_SIZES: [(usize, u64); 2] = [(128, 1), (1 << 10, 5)];
/// How long a restarted node may take to catch up.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// The command line.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use fewer and shorter rounds, and finish in about 10 minutes.
    #[arg(long)]
    quick: bool,
    /// Measure only a transactional producer that commits every 100 ms.
    #[arg(long, conflicts_with = "kills")]
    transactions: bool,
    /// Omit Kafka with fsync, which takes most of the time and has no part in the comparison of fetches.
    #[arg(long)]
    no_fsync: bool,
    /// Only count bytes: those of zstd logs when stored and fetched, and those that readers move across zones.
    #[arg(long, conflicts_with_all = ["kills", "transactions", "records", "rounds"])]
    bytes: bool,
    /// Records of 128 bytes per run. Runs with 1 KiB use a fifth. Default: 3,000,000, or 750,000 with --quick.
    #[arg(long, value_parser = clap::value_parser!(u64).range(5..))]
    records: Option<u64>,
    /// Measured rounds. Default: 5, or 3 with --quick.
    #[arg(long)]
    rounds: Option<usize>,
    /// Unmeasured rounds before them, in which the JVMs compile their code.
    #[arg(long, default_value_t = 2)]
    warm_up_rounds: usize,
    /// Leader kills for Weft. Kafka gets a third as many, because it recovers slowly. Default: 9, or 3 with --quick.
    #[arg(long)]
    kills: Option<usize>,
    /// The directory with Kafka's jars.
    #[arg(long, default_value = "target/kafka")]
    kafka: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum System {
    Weft,
    KafkaFsync,
    Kafka,
}

impl System {
    fn name(self) -> &'static str {
        match self {
            System::Weft => "Weft",
            System::KafkaFsync => "Kafka with fsync",
            System::Kafka => "Kafka without fsync",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Produce,
    Fetch,
    /// Produces in transactions.
    Transact,
}

impl Operation {
    fn name(self) -> &'static str {
        match self {
            Operation::Produce => "produce",
            Operation::Fetch => "fetch",
            Operation::Transact => "produce in transactions",
        }
    }
}

/// The two clusters and their client.
struct KafkaBench {
    driver: KafkaDriver,
    weft: Cluster,
    kafka: KafkaBrokers,
    topics_created: usize,
    measurements: Measurements,
}

/// Runs the benchmark. Prints a line of JSON for each figure to stdout, and progress and a table to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    brokers::find(&args.kafka)?;
    if args.bytes {
        return bytes::run(&args.kafka).await;
    }
    let weft = settled_cluster(3, &[KAFKA_LISTENER]).await?;
    let kafka = KafkaBrokers::start(&args.kafka)?;
    let driver = KafkaDriver::start(&args.kafka)?;
    let mut bench = KafkaBench { driver, weft, kafka, topics_created: 0, measurements: Measurements::default() };
    let outcome = bench.measure(&args).await;
    bench.measurements.print();
    outcome
}

impl KafkaBench {
    async fn measure(&mut self, args: &Args) -> Result<()> {
        let records = args.records.unwrap_or(if args.quick { 750_000 } else { 3_000_000 });
        let rounds = args.rounds.unwrap_or(if args.quick { 3 } else { 5 });
        let kills = if args.transactions { 0 } else { args.kills.unwrap_or(if args.quick { 3 } else { 9 }) };
        let operations: &[_] =
            if args.transactions { &[Operation::Transact] } else { &[Operation::Produce, Operation::Fetch] };

        let mut systems = vec![System::Weft, System::KafkaFsync, System::Kafka];
        systems.retain(|system| !args.no_fsync || *system != System::KafkaFsync);
        for round in 0..args.warm_up_rounds + rounds {
            let is_measured = round >= args.warm_up_rounds;
            eprintln!("round {}{}", round + 1, if is_measured { "" } else { " (warm-up)" });
            for (record_bytes, divisor) in RECORD_SIZES {
                for &system in &systems {
                    self.throughput(system, operations, record_bytes, records / divisor, is_measured).await?;
                }
            }
            systems.rotate_left(1);
        }

        for (system, count) in [(System::Weft, kills), (System::Kafka, kills.div_ceil(3))] {
            for _ in 0..count {
                self.failover(system).await?;
            }
        }
        Ok(())
    }

    /// Runs operations on a new topic, and deletes it.
    async fn throughput(
        &mut self,
        system: System,
        operations: &[Operation],
        record_bytes: usize,
        records: u64,
        is_measured: bool,
    ) -> Result<()> {
        let topic = self.create_topic(system).await?;
        let pids = self.pids(system);
        for &operation in operations {
            // Flushing makes no difference to Kafka's reads.
            if (operation, system) == (Operation::Fetch, System::KafkaFsync) {
                continue;
            }
            quiet_disk().await?;
            let cpu_before = Cpu::of(&pids)?;
            let records_per_s = match operation {
                Operation::Produce => self.driver.produce("produce", &topic, records, record_bytes).await?,
                Operation::Transact => self.driver.produce("transact", &topic, records, record_bytes).await?,
                Operation::Fetch => self.driver.consume(&topic, records).await?,
            };
            let server_cpu_s_per_million = Cpu::of(&pids)?.since(&cpu_before).total() / (records as f64 / 1e6);
            eprintln!("  {} {record_bytes} B, {}: {records_per_s:.0} records/s", operation.name(), system.name());
            if is_measured {
                let samples = self.measurements.samples.entry((operation, record_bytes, system)).or_default();
                samples.push(Sample { records_per_s, server_cpu_s_per_million });
            }
        }
        self.driver.delete(&topic).await
    }

    /// Kills a partition's leader, measures the time to the next acknowledgement, and restarts the server.
    async fn failover(&mut self, system: System) -> Result<()> {
        let topic = self.create_topic(system).await?;
        let pids = self.pids(system);
        let (leader, millis) = self.driver.kill_leader(&topic, &pids).await?;
        eprintln!("failover, {}: {millis:.0} ms", system.name());
        self.measurements.failovers_ms.entry(system).or_default().push(millis);
        if system != System::Weft {
            // Creating the next topic waits for the broker.
            return self.kafka.restart(leader);
        }
        self.weft.kill(leader)?;
        self.weft.start_node(leader)?;
        self.weft.wait_healthy(RESTART_TIMEOUT).await
    }

    async fn create_topic(&mut self, system: System) -> Result<BenchTopic> {
        self.topics_created += 1;
        let servers = if system == System::Weft { self.weft.kafka_addresses() } else { self.kafka.addresses() };
        let topic = BenchTopic { servers, name: format!("bench-{}", self.topics_created) };
        self.driver.create(&topic, system == System::KafkaFsync).await?;
        Ok(topic)
    }

    fn pids(&self, system: System) -> Vec<u32> {
        if system == System::Weft { self.weft.pids() } else { self.kafka.pids() }
    }
}
