//! The SDK conformance suite. One driver program per language runs the same scenarios, all at once, on three nodes.

mod access;
pub(crate) mod broken_link;
mod consumers;
mod dead_letters;
mod failover;
mod features;
mod job_states;
mod jobs;
mod key_value;
mod locks;
mod log;
mod nginx;
mod outputs;
mod producers;
mod proxies;
mod recovery;
mod relay;
mod services;
mod switch;
mod topics;
mod zones;

use std::time::Instant;

use anyhow::{Context, Result};
use futures::future::join_all;
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, WITH_ZONE, weft};
use weft_sdk::{Client, Token};

use self::failover::Fault;
use self::nginx::{IDLE_TIMEOUTS, Nginx};
use crate::harness;
use crate::report::Report;
use weft_e2e::driver::{Driver, DriverClient, Language, TIMEOUT};

/// Defects that the Python driver injects into its SDK.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The producer opens a new session when it reconnects.
    Resequence,
    /// The client does not notice a silent node.
    NoWatchdog,
    /// The consumer does not extend ack deadlines.
    NoExtend,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    Interop,
    Producers,
    Consumers,
    Jobs,
    JobStates,
    Outputs,
    Topics,
    KeyValue,
    Locks,
    Services,
    Access,
    Recovery,
    Features,
    DeadLetters,
    /// Implies `--nginx`.
    Proxies,
    /// Runs only if it is selected, and without nginx.
    Zones,
    Switch,
    LostResponse,
    Kill,
    Pause,
    Restart,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Tests only these SDKs.
    #[arg(long, value_enum, value_delimiter = ',')]
    language: Vec<Language>,
    /// Runs only these parts.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// Connects all clients through nginx, which must be in PATH, and adds the part `proxies`.
    #[arg(long)]
    nginx: bool,
    #[command(flatten)]
    frame: harness::Args<Break>,
}

impl Args {
    fn runs(&self, part: Part) -> bool {
        match self.frame.how {
            None => self.only.is_empty() || self.only.contains(&part),
            Some(Break::Resequence) => part == Part::LostResponse,
            Some(Break::NoWatchdog) => part == Part::Pause,
            Some(Break::NoExtend) => part == Part::Consumers,
        }
    }

    fn languages(&self) -> &[Language] {
        match self.frame.how {
            Some(_) => &[Language::Python],
            None if self.language.is_empty() => &Language::ALL,
            None => &self.language,
        }
    }
}

/// The cluster under test, and the drivers.
struct Suite {
    drivers: Vec<Driver>,
    nodes: Vec<String>,
    /// The addresses for clients: those of the nodes, or of the proxy.
    servers: Vec<String>,
    tls_servers: Vec<String>,
    proxy: Option<Nginx>,
    token: String,
    token_file: String,
    ca_file: String,
    /// Reads the logs independently of the drivers.
    admin: Client,
}

impl Suite {
    /// Connects a new client of `driver`. `options` override the default ones.
    async fn connect<'a>(&self, driver: &'a Driver, name: &str, mut options: Value) -> Result<DriverClient<'a>> {
        let fields = options.as_object_mut().context("the options are an object")?;
        let servers = if fields.contains_key("tls_ca") { &self.tls_servers } else { &self.servers };
        fields.entry("servers").or_insert(json!(servers));
        fields.entry("seeds_only").or_insert(json!(self.proxy.is_some()));
        if !fields.contains_key("token_file") {
            fields.entry("token").or_insert(json!(self.token));
        }
        driver.connect(name, options).await
    }

    /// Runs the command line as the administrator.
    fn cli(&self, args: &[&str]) -> Result<String> {
        let options = ["--server", &self.nodes.join(","), "--token-file", &self.token_file];
        tokio::task::block_in_place(|| weft(&[&options, args].concat()))
    }

    /// Runs a scenario in all languages at once, each with a new client, and reports its failures.
    async fn each(
        &self,
        name: &str,
        report: &mut Report,
        scenario: impl AsyncFn(&Suite, &DriverClient<'_>) -> Result<()>,
    ) {
        let began = Instant::now();
        let run = async |driver| {
            let client = self.connect(driver, name, json!({})).await?;
            let outcome = scenario(self, &client).await;
            outcome.and(client.close().await)
        };
        let outcomes = join_all(self.drivers.iter().map(run)).await;
        self.record(name, outcomes, report);
        eprintln!("{name}: {:.1} s", began.elapsed().as_secs_f64());
    }

    fn record(&self, name: &str, outcomes: Vec<Result<()>>, report: &mut Report) {
        for (driver, outcome) in self.drivers.iter().zip(outcomes) {
            if let Err(error) = outcome {
                report.fail(format!("{}, {name}: {error:#}", driver.language));
            }
        }
    }
}

/// Runs the suite.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("sdk", args.frame.how);
    if let Err(error) = start(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn start(args: &Args, report: &mut Report) -> Result<()> {
    let mut drivers = Vec::new();
    for language in args.languages() {
        drivers.push(
            Driver::start(*language, args.frame.how.and_then(|fault| clap::ValueEnum::to_possible_value(&fault)))
                .await
                .with_context(|| format!("{language} driver"))?,
        );
    }

    let directory = TempDir::with_prefix("weft-e2e-sdk-").context("create a directory for credentials")?;
    let path = |name: &str| format!("{}/{name}", directory.path().display());
    let token = weft(&["token", "generate"])?.trim().to_owned();
    let token_file = path("admin.token");
    std::fs::write(&token_file, &token).context("write the token")?;
    weft(&["ca", "init", "--dir", &path("ca"), "--for-clients"])?;
    weft(&["ca", "issue", "ports", "--dir", &path("ca"), "--ip", "127.0.0.1"])?;
    let variables = [
        ("WEFT_ACCESS__MODE", "enforce"),
        ("WEFT_ACCESS__ADMIN_TOKEN_FILE", &token_file),
        ("WEFT_API__TLS__CERT", &path("ca/ports.pem")),
        ("WEFT_API__TLS__KEY", &path("ca/ports.key")),
        ("WEFT_API__TLS__CLIENT_CA", &path("ca/ca.pem")),
        ("WEFT_API__TLS__CLIENT_OPTIONAL", "true"),
        ("WEFT_API__TLS__PLAIN", "true"),
    ];
    let cluster = Cluster::start_wrapped(3, &[&variables[..], &SMALL_DATA_DIRS].concat(), &WITH_ZONE).await?;

    let nodes = cluster.addresses();
    let admin = Client::builder().servers(nodes.iter().rev()).token(Token::read(&token_file)?).connect().await?;
    let ca_file = path("ca/ca.pem");
    let proxy = match args.nginx || args.only.contains(&Part::Proxies) {
        true => Some(Nginx::start(&nodes, &ca_file, &format!("{IDLE_TIMEOUTS} keepalive_requests 20;")).await?),
        false => None,
    };
    let (servers, tls_servers) = match &proxy {
        Some(proxy) => (vec![proxy.address.clone()], vec![proxy.tls_address.clone()]),
        None => (nodes.clone(), nodes.clone()),
    };
    let suite = Suite { drivers, nodes, servers, tls_servers, proxy, token, token_file, ca_file, admin };
    harness::run_on(cluster, args.frame.keep, report, async |cluster, report| {
        check(args, &suite, cluster, report).await
    })
    .await;
    Ok(())
}

async fn check(args: &Args, suite: &Suite, cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    if args.runs(Part::Interop) {
        producers::interop(suite, report).await?;
    }
    if args.runs(Part::Producers) {
        suite.each("rejected", report, producers::rejected_event).await;
        suite.each("unread", report, producers::unread_failure).await;
        suite.each("large", report, producers::large_event).await;
        suite.each("added", report, producers::added_partitions).await;
        suite.each("recreated", report, producers::recreated_topic).await;
        suite.each("delayed", report, producers::delay_and_deduplication).await;
    }
    if args.runs(Part::Consumers) {
        suite.each("slow", report, consumers::slow_handler).await;
        suite.each("backlog", report, consumers::backlog).await;
        suite.each("timeout", report, consumers::timed_out_handler).await;
        suite.each("result", report, consumers::large_result).await;
        suite.each("crashing", report, consumers::crashing_handler).await;
        suite.each("stale", report, consumers::stale_delivery).await;
        suite.each("topics", report, consumers::several_topics).await;
        suite.each("handled", report, consumers::handled_and_request).await;
    }
    if args.runs(Part::Jobs) {
        suite.each("busy", report, jobs::busy_partition).await;
        suite.each("idle-worker", report, jobs::idle_worker).await;
        suite.each("paused-group", report, jobs::paused_group).await;
        suite.each("abandoned", report, jobs::abandoned_loop).await;
        suite.each("updated", report, jobs::updated_group).await;
        suite.each("priorities", report, jobs::priorities).await;
        suite.each("delayed-ids", report, jobs::delayed_ids).await;
    }
    if args.runs(Part::JobStates) {
        suite.each("job-result", report, job_states::result).await;
        suite.each("unkept", report, job_states::large_result).await;
        suite.each("cancelled", report, job_states::cancellation).await;
        suite.each("postponed", report, job_states::postponement).await;
    }
    if args.runs(Part::Outputs) {
        suite.each("outputs", report, outputs::exactly_once).await;
        suite.each("unpublished", report, outputs::rejected).await;
        suite.each("second-ack", report, outputs::second_ack).await;
    }
    if args.runs(Part::Topics) {
        suite.each("truncated", report, topics::truncation).await;
        suite.each("grown", report, topics::added_partitions).await;
        suite.each("attributes", report, topics::large_attributes).await;
    }
    if args.runs(Part::KeyValue) {
        suite.each("kv", report, key_value::operations).await;
        suite.each("expiring", report, locks::expiring_key).await;
        suite.each("missed", report, key_value::missed_deletion).await;
    }
    if args.runs(Part::Locks) {
        suite.each("lock", report, locks::exclusion).await;
        suite.each("cut-off", report, locks::cut_off).await;
    }
    if args.runs(Part::Services) {
        suite.each("service", report, services::registration_and_ownership).await;
        suite.each("shared", report, services::shared_address).await;
        suite.each("durable", report, services::durable_calls).await;
    }
    if args.runs(Part::Access) {
        suite.each("tls", report, access::tls_and_namespace).await;
        suite.each("revoked", report, access::revoked_token).await;
        suite.each("rotated", report, access::rotated_token).await;
    }
    if args.runs(Part::Recovery) {
        suite.each("seed", report, recovery::wrong_certificate).await;
        // A node closes a connection when its certificate expires. nginx checks it only in the handshake.
        match suite.proxy {
            Some(_) => suite.each("renewed", report, proxies::renewed_certificates).await,
            None => suite.each("renewed", report, recovery::renewed_certificates).await,
        }
        suite.each("token", report, recovery::late_token).await;
        suite.each("permission", report, recovery::restored_permission).await;
    }
    if args.runs(Part::Features) {
        suite.each("state", report, features::state_and_timeouts).await;
        suite.each("paused", report, features::pause_and_resume).await;
        suite.each("batches", report, features::batch_handler).await;
        suite.each("typed", report, features::typed_events).await;
        suite.each("compression", report, features::compression).await;
    }
    if args.runs(Part::DeadLetters) {
        suite.each("poisoned", report, dead_letters::poisoned_batch).await;
        suite.each("deleted", report, dead_letters::typed_deletion).await;
    }
    if args.runs(Part::Proxies) && suite.proxy.is_some() {
        suite.each("idle", report, proxies::idle_streams).await;
        suite.each("members", report, proxies::lost_member_stream).await;
        suite.each("silent", report, proxies::silent_streams).await;
        suite.each("retired", report, proxies::retired_connections).await;
    }
    if args.only.contains(&Part::Zones) {
        zones::check(suite, cluster, report).await.context("zones")?;
    }
    if args.runs(Part::Switch) {
        switch::check(&suite.drivers, report).await.context("switch")?;
    }
    let faults = [
        (Part::LostResponse, Fault::LostResponse),
        (Part::Kill, Fault::Kill),
        (Part::Pause, Fault::Pause),
        (Part::Restart, Fault::RollingRestart),
    ];
    for (_, fault) in faults.into_iter().filter(|(part, _)| args.runs(*part)) {
        failover::check(suite, cluster, fault, report).await.with_context(|| fault.name())?;
    }
    Ok(())
}
