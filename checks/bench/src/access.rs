//! Measures the overhead of access control, TLS and tracing by running the same loads on nodes that differ only in that
//! setting. Each node is a single-node cluster, so that replication does not hide the frontend's cost.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, weft};
use weft_proto::opentelemetry::proto::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use weft_proto::opentelemetry::proto::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use weft_proto::v1::{Permission, Role};
use weft_sdk::{Builder, Client, HealthCheck, Tls, Token, health_check};

use crate::budget::{cost, publishers_of};
use crate::calls::{self, Protocol};
use crate::events::topic;
use crate::figure::Figure;
use crate::parts::Parts;
use crate::rounds::median;
use crate::table;
use crate::time::Time;

const TOPIC: &str = "costs";
const CONNECTIONS: usize = 4;
const CONNECT_MAX: Duration = Duration::from_secs(20);

/// The table's columns, as (heading, measure).
const COLUMNS: [(&str, &str); 5] = [
    ("per second", "per_s"),
    ("CPU us", "cpu_us"),
    ("CPU, % of plain", "cpu_percent"),
    ("spread between rounds", "cpu_percent_spread"),
    ("target", "cpu_percent_aim"),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    time: Time,
    /// Number of rounds. Each round measures every node, so that noise affects all alike. The median is printed.
    /// Default: 7, or 3 with --quick.
    #[arg(long)]
    rounds: Option<u32>,
    /// Run only the loads whose name starts with this prefix.
    #[arg(long, default_value = "")]
    only: String,
}

#[derive(Clone, Copy)]
enum Load {
    /// Single-hop calls: (payload bytes, calls in flight).
    Calls(usize, usize),
    /// This many publishers. Each frame holds one small event, so every event pays for an access check.
    Publishes(usize),
}

const LOADS: [(&str, Load); 3] = [
    ("call 100 B", Load::Calls(100, 64)),
    ("call 64 KiB", Load::Calls(64 << 10, 16)),
    ("publish 128 B", Load::Publishes(64)),
];

/// A node with one configuration under test, and the credentials that its clients use.
struct Variant {
    name: &'static str,
    /// The CPU time limit, as a percentage of the plain node's.
    target: f64,
    cluster: Cluster,
    tls: Tls,
    token: Option<Token>,
}

/// Measures every load on every variant. Prints JSON lines to stdout and a table to stderr.
pub(crate) async fn run(args: Args) -> Result<()> {
    let directory = TempDir::with_prefix("weft-bench-access-").context("create a directory for certificates")?;
    let (_echo, echo) = calls::start_echo(Protocol::Grpc)?;
    let collector = Collector::default();
    let ways = start_variants(directory.path(), &collector.start().await?, &echo).await?;
    let time = args.time.each(2, 1);
    let rounds = args.rounds.unwrap_or(args.time.pick(7, 3)).max(1);
    let mut parts = Parts::new(&args.only);
    for (name, load) in LOADS {
        parts.run(name, 2 * time * rounds * ways.len() as u32, || compare(name, load, &ways, rounds, time)).await;
    }
    parts.end(|figures| table::print(figures, &COLUMNS))?;
    ensure!(
        collector.0.load(Ordering::Relaxed) > 0,
        "the collector received no spans, so tracing overhead was not measured"
    );
    Ok(())
}

/// Starts all variants. The plain node comes first.
async fn start_variants(directory: &Path, collector: &str, echo: &str) -> Result<Vec<Variant>> {
    let directory = directory.to_str().context("the directory name is not UTF-8")?;
    let [admin, ca, cert, key] =
        ["admin.token", "ca.pem", "ports.pem", "ports.key"].map(|it| format!("{directory}/{it}"));
    std::fs::write(&admin, weft(&["token", "generate"])?)?;
    weft(&["ca", "init", "--dir", directory, "--for-clients"])?;
    weft(&["ca", "issue", "ports", "--dir", directory, "--ip", "127.0.0.1"])?;
    let access = [("WEFT_ACCESS__MODE", "enforce"), ("WEFT_ACCESS__ADMIN_TOKEN_FILE", &admin)];
    // The harness checks node health in plaintext.
    let tls = [("WEFT_API__TLS__CERT", &*cert), ("WEFT_API__TLS__KEY", &key), ("WEFT_API__TLS__PLAIN", "true")];
    let traces = |part| [("WEFT_TELEMETRY__OTLP_ENDPOINT", collector), ("WEFT_TELEMETRY__TRACE_SAMPLE", part)];
    let ways = try_join_all([
        Variant::open("plain", 100.0, &[], Tls::default(), None, echo),
        Variant::open("access", 103.0, &access, Tls::default(), Some(Token::read(&admin)?), echo),
        Variant::open("TLS", 140.0, &tls, Tls::default().ca_file(ca), None, echo),
        Variant::open("traces of none", 100.0, &traces("0.0"), Tls::default(), None, echo),
        Variant::open("traces of 1 %", 102.0, &traces("0.01"), Tls::default(), None, echo),
    ])
    .await?;
    Ok(ways)
}

impl Variant {
    /// Starts a node, creates the topic and registers the echo server. Given an `admin` token, creates a token for the
    /// benchmark's clients that is limited to these two.
    async fn open(
        name: &'static str,
        target: f64,
        variables: &[(&str, &str)],
        tls: Tls,
        admin: Option<Token>,
        echo: &str,
    ) -> Result<Variant> {
        let cluster = Cluster::start_with(1, &[&SMALL_DATA_DIRS, variables].concat()).await?;
        let mut variant = Variant { name, target, cluster, tls, token: admin };
        let client = variant.client().await?;
        topic(&client, TOPIC).await?;
        let check = HealthCheck { kind: Some(health_check::Kind::Tcp(true)), ..HealthCheck::default() };
        let instance = client.services().instance(calls::SERVICE, echo).check(check).ttl(Duration::ZERO);
        instance.register_once().await.context("register the echo")?;
        if variant.token.is_some() {
            let role = Role {
                name: "bench".into(),
                allows: vec![Permission::Publish.into(), Permission::Call.into()],
                namespaces: vec!["default".into()],
                topics: vec!["cost*".into()],
                services: vec!["bench.*".into()],
                ..Role::default()
            };
            let access = client.access();
            access.set_role(role).await?;
            access.grant("bench", "bench").await?;
            variant.token = Some(Token::new(&access.create_token("bench", Vec::new(), None).await?.text)?);
        }
        Ok(variant)
    }

    async fn client(&self) -> Result<Client> {
        let builder = Client::builder().servers(self.cluster.addresses()).tls(self.tls.clone());
        self.token.iter().cloned().fold(builder, Builder::token).connect().await.context("connect")
    }

    async fn measure(&self, load: Load, time: Duration) -> Result<Figure> {
        let address = &self.cluster.addresses()[0];
        match load {
            Load::Calls(bytes, in_flight) => {
                let open =
                    (0..CONNECTIONS).map(|_| weft_sdk::channel(address, &self.tls, self.token.clone(), CONNECT_MAX));
                let channels = try_join_all(open).await?;
                let callers = async || Ok(calls::callers_over(&channels, in_flight, bytes));
                cost(&self.cluster, self.name, callers, time, false).await
            }
            Load::Publishes(count) => {
                let clients = try_join_all((0..CONNECTIONS).map(|_| self.client())).await?;
                let publishers = async || publishers_of(&clients, TOPIC, count, 128, 1).await;
                cost(&self.cluster, self.name, publishers, time, false).await
            }
        }
    }
}

/// Runs one load on every variant, and compares each with the plain node in the same round.
async fn compare(name: &str, load: Load, variants: &[Variant], rounds: u32, time: Duration) -> Result<Vec<Figure>> {
    let mut measured: Vec<Vec<Figure>> = variants.iter().map(|_| Vec::new()).collect();
    for _ in 0..rounds {
        for (variant, measured) in variants.iter().zip(&mut measured) {
            measured.push(variant.measure(load, time).await.context(variant.name)?);
        }
    }
    let all = |rounds: &[Figure], measure| rounds.iter().filter_map(|round| round.get(measure)).collect::<Vec<f64>>();
    let plain = all(&measured[0], "cpu_us");
    let figure = |(variant, rounds): (&Variant, &Vec<Figure>)| {
        let mut figure = Figure::new(format!("{name}, {}", variant.name));
        let cpu = all(rounds, "cpu_us");
        let percents: Vec<f64> = cpu.iter().zip(&plain).map(|(cpu, plain)| 100.0 * cpu / plain).collect();
        let (least, most) = percents.iter().fold((f64::MAX, 0.0), |(least, most), it| (it.min(least), it.max(most)));
        figure.set("per_s", median(all(rounds, "per_s")).round());
        figure.set("cpu_us", median(cpu));
        figure.set("cpu_percent", median(percents));
        figure.set("cpu_percent_spread", most - least);
        figure.set("cpu_percent_aim", variant.target);
        figure
    };
    Ok(variants.iter().zip(&measured).map(figure).collect())
}

/// An OTLP collector that only counts export requests.
#[derive(Clone, Default)]
struct Collector(Arc<AtomicUsize>);

impl Collector {
    /// Serves on a free port and returns the endpoint URL.
    async fn start(&self) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("a port for the collector")?;
        let endpoint = format!("http://{}", listener.local_addr()?);
        let server = Server::builder().add_service(TraceServiceServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        Ok(endpoint)
    }
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        _: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}
