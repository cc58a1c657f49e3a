//! Real Kafka clients and tools against Weft's Kafka listener. The client programs are in `checks/e2e/kafka`.

mod apache;
mod backup;
mod bad_input;
pub(crate) mod batch;
mod clients;
mod commands;
mod connect;
pub(crate) mod connection;
mod consumer_protocol;
mod crossing;
mod differential;
mod endpoint;
pub(crate) mod failover;
mod franz_go;
mod jobs;
mod mirror;
mod mirror_maker;
mod node_kill;
mod policies;
mod protocol_change;
mod sarama;
mod scram;
mod security;
mod spring;
mod streams;
mod switch;
mod transactions;

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use futures::future::{LocalBoxFuture, join_all};
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, KAFKA_LISTENER, SMALL_DATA_DIRS};
use weft_e2e::machine;
use weft_sdk::Client;

use self::endpoint::Endpoint;
use self::jobs::{GroupProtocol, JobRunner, script};
use crate::harness;
use crate::python_harness::LONG_STOP_TIMEOUT;
use crate::report::Report;

type Part<'a> = LocalBoxFuture<'a, Result<()>>;

/// The parts of the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PartName {
    Clients,
    Commands,
    Crossing,
    Policies,
    Transactions,
    BadInput,
    Security,
    Backup,
    Failover,
    /// Runs only if it is named.
    MirrorMaker,
    /// Runs only if it is named.
    Migration,
    /// Runs only if it is named.
    MirrorFaults,
    /// Runs only if it is named.
    Switch,
    /// Runs only if it is named.
    ConsumerProtocol,
    /// Runs only if it is named.
    ProtocolChange,
    /// Runs only if it is named.
    Scram,
    /// Runs only if it is named.
    Streams,
    /// Runs only if it is named.
    Spring,
    /// Runs only if it is named.
    Sarama,
    /// Runs only if it is named.
    ExactlyOnceStreams,
    /// Runs only if it is named.
    SpringTransactions,
    /// Runs only if it is named.
    Differential,
    /// Runs only if it is named.
    FranzGo,
    /// Runs only if it is named.
    Connect,
}

/// This part and those after it run only if they are named.
const FIRST_OPTIONAL_PART: PartName = PartName::MirrorMaker;

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Break {
    /// Consumers resume in another group.
    Commit,
    /// A topic has Weft's partitioner.
    Partitioner,
    /// A record that should violate a schema conforms to it.
    Schema,
    /// Weft has records that Apache Kafka has not.
    Stray,
    /// An acknowledged record is missing from the log.
    Loss,
    /// A batch is retried without its producer ID.
    Idempotence,
    /// A third consumer joins the group.
    Rebalance,
    /// A static member restarts with other topics.
    Subscription,
    /// Kafka Streams does not purge its repartition topic.
    Purge,
    /// Spring's dead-letter topic rejects large records.
    DeadLetter,
    /// sarama's group starts at the end of its topic.
    Skip,
    /// Kafka Streams runs with `at_least_once`.
    Guarantee,
    /// Spring runs without transactions.
    Rollback,
    /// The mirror omits the changelog of a Streams application.
    Changelog,
}

/// The command line of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    frame: harness::Args<Break>,
    /// Runs only these parts, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<PartName>,
    /// Restores a backup of another cluster first, so that Weft's offsets differ from Kafka's in all topics.
    #[arg(long, conflicts_with = "bootstrap")]
    restored: bool,
    /// The `group.protocol` of the Java client and confluent-kafka.
    #[arg(long, value_enum, default_value = "classic")]
    group_protocol: GroupProtocol,
    /// Tests these Kafka brokers instead of Weft. They must be empty. Applies to clients, commands, protocol-change, franz-go and connect.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', requires = "only")]
    bootstrap: Vec<String>,
}

impl Args {
    fn parts(&self) -> Vec<PartName> {
        match self.frame.how {
            _ if !self.only.is_empty() => self.only.clone(),
            Some(Break::Commit) => vec![PartName::Clients],
            Some(Break::Partitioner) => vec![PartName::Crossing],
            Some(Break::Stray) => vec![PartName::Differential],
            Some(Break::Schema) => vec![PartName::Policies],
            Some(Break::Loss | Break::Idempotence | Break::Rebalance) => vec![PartName::Failover],
            Some(Break::Subscription) => vec![PartName::ConsumerProtocol],
            Some(Break::Purge) => vec![PartName::Streams],
            Some(Break::DeadLetter) => vec![PartName::Spring],
            Some(Break::Skip) => vec![PartName::Sarama],
            Some(Break::Guarantee) => vec![PartName::ExactlyOnceStreams],
            Some(Break::Rollback) => vec![PartName::SpringTransactions],
            Some(Break::Changelog) => vec![PartName::Migration],
            None => {
                PartName::value_variants().iter().copied().take_while(|part| *part != FIRST_OPTIONAL_PART).collect()
            }
        }
    }
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("kafka", args.frame.how);
    if let Err(error) = check(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

/// Installs the Kafka clients, unless they are current.
pub(crate) fn prepare() -> Result<()> {
    machine::run(&mut script("prepare"))
}

async fn check(args: &Args, report: &mut Report) -> Result<()> {
    if let Err(error) = prepare() {
        report.skip(&format!("cannot install the Kafka clients; see checks/e2e/kafka/README.md: {error:#}"));
        return Ok(());
    }
    let mut directory = TempDir::with_prefix("weft-e2e-kafka-").context("create a directory for the clients")?;
    let jobs = JobRunner::new(directory.path(), args.group_protocol)?;
    if args.bootstrap.is_empty() {
        let settings = [KAFKA_LISTENER, ("WEFT_SHARDS__RETENTION_INTERVAL", "1s")];
        let cluster = Cluster::start_with(3, &[&settings[..], &SMALL_DATA_DIRS, &LONG_STOP_TIMEOUT].concat()).await?;
        let check = async |cluster: &mut Cluster, report: &mut Report| check_weft(&jobs, cluster, args, report).await;
        harness::run_on(cluster, args.frame.keep, report, check).await;
    } else {
        let kafka = Endpoint::new(&jobs, &args.bootstrap);
        let parts = args.parts().into_iter().map(|name| {
            let part = portable_part(name, &kafka, args.frame.how);
            Ok((name, part.with_context(|| format!("the part {name:?} cannot run with --bootstrap"))?))
        });
        run_parts(parts.collect::<Result<_>>()?, report).await;
    }

    if args.frame.keep || !report.passed() {
        directory.disable_cleanup(true);
        eprintln!("the clients' output stays in {}", directory.path().display());
    }
    Ok(())
}

/// Returns a part if it needs nothing but the Kafka protocol.
fn portable_part<'a>(name: PartName, kafka: &'a Endpoint<'a>, fault: Option<Break>) -> Option<Part<'a>> {
    match name {
        PartName::Clients => Some(Box::pin(clients::check(kafka, fault))),
        PartName::Commands => Some(Box::pin(commands::check(kafka))),
        PartName::ProtocolChange => Some(Box::pin(protocol_change::check(kafka))),
        PartName::FranzGo => Some(Box::pin(franz_go::check(kafka))),
        PartName::Connect => Some(Box::pin(connect::check(kafka))),
        _ => None,
    }
}

/// Most parts wait for rebalances, so they run concurrently. Those that kill nodes run last, one at a time.
async fn check_weft(jobs: &JobRunner, cluster: &mut Cluster, args: &Args, report: &mut Report) -> Result<()> {
    let fault = args.frame.how;
    let names = args.parts();
    let kafka = Endpoint::new(jobs, &cluster.kafka_addresses());
    let server = cluster.addresses().swap_remove(0);
    let weft = Client::connect([&server]).await?;
    if args.restored {
        backup::restore_other_cluster(jobs, &server).await?;
    }

    let mut parts = Vec::new();
    for name in &names {
        let part: Option<Part<'_>> = match name {
            PartName::Crossing => Some(Box::pin(crossing::check(&kafka, &weft, fault))),
            PartName::Policies => Some(Box::pin(policies::check(&kafka, &server, fault))),
            PartName::Differential => Some(Box::pin(differential::check(jobs, fault))),
            PartName::Transactions => Some(Box::pin(transactions::check(&kafka, &weft, &server))),
            PartName::BadInput => Some(Box::pin(bad_input::check(&kafka, cluster))),
            PartName::Security => Some(Box::pin(security::check(jobs))),
            PartName::Scram => Some(Box::pin(scram::check(jobs))),
            PartName::Backup => Some(Box::pin(backup::check(&kafka, &server))),
            _ => portable_part(*name, &kafka, fault),
        };
        parts.extend(part.map(|part| (*name, part)));
    }
    run_parts(parts, report).await;

    for name in names {
        let part: Part<'_> = match name {
            PartName::Failover => Box::pin(failover::check(&kafka, cluster, fault)),
            PartName::MirrorMaker => Box::pin(mirror_maker::check(&kafka, cluster)),
            PartName::Migration => Box::pin(mirror::migration::check(&kafka, &server, fault)),
            PartName::MirrorFaults => Box::pin(mirror::faults::check(&kafka, &server)),
            PartName::Switch => Box::pin(switch::check(jobs)),
            PartName::ConsumerProtocol => Box::pin(consumer_protocol::check(&kafka, cluster, fault)),
            PartName::Streams => Box::pin(streams::check(&kafka, cluster, fault)),
            PartName::Spring => Box::pin(spring::check(&kafka, cluster, fault)),
            PartName::Sarama => Box::pin(sarama::check(&kafka, cluster, fault)),
            PartName::ExactlyOnceStreams => Box::pin(transactions::word_count::check(jobs, fault)),
            PartName::SpringTransactions => Box::pin(transactions::spring::check(&kafka, cluster, fault)),
            _ => continue,
        };
        run_parts(vec![(name, part)], report).await;
    }
    Ok(())
}

async fn run_parts(parts: Vec<(PartName, Part<'_>)>, report: &mut Report) {
    let started = Instant::now();
    let timed = parts.into_iter().map(async |(name, part)| {
        let outcome = part.await;
        eprintln!("{name:?}: {} after {:.1?}", if outcome.is_ok() { "passed" } else { "failed" }, started.elapsed());
        outcome.with_context(|| format!("{name:?}"))
    });
    for error in join_all(timed).await.into_iter().filter_map(Result::err) {
        report.fail(format!("{error:#}"));
    }
}

/// Runs named cases concurrently, and reports all that fail.
async fn all_of<F: Future<Output = Result<()>>>(cases: impl IntoIterator<Item = (&'static str, F)>) -> Result<()> {
    let (names, futures): (Vec<_>, Vec<_>) = cases.into_iter().unzip();
    let outcomes = names.into_iter().zip(join_all(futures).await);
    let failures: Vec<_> =
        outcomes.filter_map(|(name, it)| it.err().map(|error| format!("{name}: {error:#}"))).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Runs a check on a new cluster of one node, whose files remain if the check fails.
async fn on_extra_cluster(variables: &[(&str, &str)], check: impl AsyncFnOnce(&Cluster) -> Result<()>) -> Result<()> {
    let mut cluster = Cluster::start_with(1, variables).await?;
    if let Err(error) = check(&cluster).await.and_then(|()| cluster.check_alive()) {
        bail!("{error:#}\nthe node's files stay in {}", cluster.keep().display());
    }
    Ok(())
}
