//! A property test: a random cluster state is backed up and restored, and clients must observe the same in both clusters.
//!
//! A seed determines the state, and the report names the last one that ran. Replay it with `--first-seed SEED --seeds 1`.

mod definitions;
mod kafka_groups;
mod observe;
mod policies;
mod settings;
mod topics;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tempfile::TempDir;
use weft_common::rng::SeededRng;
use weft_e2e::cluster::{Cluster, command};
use weft_sdk::{Ack, Client, Event, StartAt};

use self::observe::Facts;
use crate::harness;
use crate::report::Report;

/// How long a condition may take to hold.
const TIMEOUT: Duration = Duration::from_secs(120);
const VARIABLES: &[(&str, &str)] =
    &[("WEFT_SHARDS__RETENTION_INTERVAL", "100ms"), ("WEFT_EVENTS__SCHEDULE_INTERVAL_MIN", "1s")];
/// The topic of an event that becomes due during the round trip. It is not compared.
const TIMER: &str = "timer";

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// Restore with `--no-retention`.
    Retention,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    frame: harness::Args<Break>,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    first_seed: u64,
    /// The number of seeds.
    #[arg(long, default_value_t = 30)]
    seeds: u64,
    /// Also switch to a mirror of the state, and compare that cluster too.
    #[arg(long)]
    mirror: bool,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("backup-round-trip", args.frame.how);
    if args.frame.how.is_none()
        && let Err(error) = Box::pin(settings::check(args.frame.keep, &mut report)).await
    {
        report.fail(format!("{error:#}"));
    }
    for seed in args.first_seed..args.first_seed + args.seeds {
        report.figure("seed", seed);
        if let Err(error) = Box::pin(round_trip(seed, &args, &mut report)).await {
            report.fail(format!("{error:#}"));
        }
        if !report.passed() {
            break;
        }
    }
    report
}

/// Seeded random choices.
struct Dice(SeededRng);

impl Dice {
    fn within(&mut self, range: std::ops::Range<u32>) -> u32 {
        range.start + u32::try_from(self.0.below(u64::from(range.end - range.start))).expect("it is below a u32")
    }

    fn flip(&mut self) -> bool {
        self.0.below(2) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.below(choices.len() as u64) as usize]
    }

    /// Returns a number from the range or, half of the time, none.
    fn maybe(&mut self, range: std::ops::Range<u32>) -> Option<u32> {
        self.flip().then(|| self.within(range))
    }
}

/// A cluster, as the SDK and the command line reach it.
#[derive(Clone)]
struct Site {
    client: Client,
    servers: String,
}

impl Site {
    async fn of(cluster: &Cluster) -> Result<Site> {
        let client = Client::builder().servers(cluster.addresses()).timeout(TIMEOUT).connect().await?;
        Ok(Site { client, servers: cluster.addresses().join(",") })
    }

    fn in_namespace(&self, namespace: &str) -> Site {
        Site { client: self.client.in_namespace(namespace), ..self.clone() }
    }

    /// Runs a command in the client's namespace, and returns its output.
    fn weft(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let mut command = command()?;
        command.args(["--server", &self.servers, "--namespace", self.client.namespace()]).args(arguments);
        let output = command.output().context("start weft")?;
        ensure!(
            output.status.success(),
            "weft {}: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(output.stdout)
    }

    /// Returns the output of `weft export` for all namespaces.
    fn export(&self, arguments: &[&str]) -> Result<String> {
        Ok(String::from_utf8(self.weft(&[&["export", "--all-namespaces"], arguments].concat())?)?)
    }

    fn json(&self, arguments: &[&str]) -> Result<Value> {
        serde_json::from_slice(&self.weft(&[&["--json"], arguments].concat())?).context("weft prints JSON")
    }
}

/// Polls until a condition holds.
async fn until(what: &str, mut holds: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let began = Instant::now();
    while !holds().await? {
        ensure!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

fn now_ms() -> i64 {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

async fn round_trip(seed: u64, args: &Args, report: &mut Report) -> Result<()> {
    let mut dice = Dice(SeededRng::new(seed));
    let directory = TempDir::with_prefix("weft-e2e-round-trip-").context("create a directory")?;
    let location = directory.path().join("backup");
    let location = location.to_str().context("a directory with a plain name")?;
    // With three nodes, most requests are forwarded to a shard leader.
    let nodes = if seed % 3 == 2 { 3 } else { 1 };
    // The instances and webhooks of the state point here.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").context("listen as an instance")?;
    let instance = listener.local_addr()?.to_string();

    let mut expected = None;
    let back_up = async |cluster: &mut Cluster, report: &mut Report| {
        let site = Site::of(cluster).await?;
        let ticking = definitions::start_ticking(&site).await?;
        Box::pin(topics::create(&site, &mut dice, directory.path())).await?;
        definitions::create(&site, &mut dice, &instance, ticking).await?;
        kafka_groups::create(&site, &mut dice).await?;
        let facts = expected.insert(Box::pin(back_up(&site, location)).await?);
        if args.mirror {
            let switch = async |standby: &mut Cluster, _: &mut Report| Box::pin(switch_to(standby, &site, facts)).await;
            harness::run_on(Cluster::start_with(nodes, VARIABLES).await?, args.frame.keep, report, switch).await;
        }
        Ok(())
    };
    harness::run_on(Cluster::start_with(nodes, VARIABLES).await?, args.frame.keep, report, back_up).await;
    let Some(expected) = expected else { return Ok(()) };

    let restore = async |cluster: &mut Cluster, _: &mut Report| {
        let site = Site::of(cluster).await?;
        // In a cluster that has had topics, the restored ones cannot keep their IDs.
        for _ in 0..seed % 2 * 20 {
            site.client.topics().create("earlier", 1).await?;
            site.client.topics().delete("earlier").await?;
        }
        let retention = if args.frame.how.is_some() { "--no-retention" } else { "--apply-retention" };
        let command = ["backup", "restore", "--from", location, retention, "--takeover"];
        site.json(&command)?;
        compare(&expected, &observe::facts(&site).await?).context("after the restore")?;

        // A killed node replays its journal, and one that shuts down loads a checkpoint.
        if dice.flip() {
            cluster.kill(0)?
        } else {
            cluster.terminate(0, TIMEOUT).await?
        }
        cluster.start_node(0)?;
        cluster.wait_healthy(TIMEOUT).await?;
        let again = site.json(&command)?;
        ensure!(again["before"] == again["events"], "a second restore stored events: {again}");
        compare(&expected, &observe::facts(&site).await?).context("after a restart and a second restore")?;
        Box::pin(check_deliveries(&site)).await
    };
    harness::run_on(Cluster::start_with(nodes, VARIABLES).await?, args.frame.keep, report, restore).await;
    Ok(())
}

async fn switch_to(standby: &Cluster, source: &Site, expected: &Facts) -> Result<()> {
    let site = Site::of(standby).await?;
    site.json(&["mirror", "switch", "--from", &source.servers])?;
    compare(expected, &observe::facts(&site).await?).context("after the switch")?;
    Box::pin(check_deliveries(&site)).await
}

/// Creates a backup, and returns what clients observed both before and after it.
async fn back_up(site: &Site, location: &str) -> Result<Facts> {
    let mut before = observe::facts(site).await?;
    site.client.topics().create(TIMER, 1).await?;
    let due = Event { deliver_at_ms: now_ms() + 1_000, ..weft_sdk::event("key", "due") };
    site.client.publish(TIMER, vec![due], Ack::Committed).await?.remove(0)?;
    for _ in 0..5 {
        site.json(&["backup", "create", "--to", location])?;
        let after = observe::facts(site).await?;
        if after == before {
            return Ok(after);
        }
        before = after;
    }
    bail!("the state keeps changing")
}

/// Checks that the restored cluster delivers its delayed event and its dead letters.
async fn check_deliveries(site: &Site) -> Result<()> {
    let timer = async || Ok::<_, anyhow::Error>(site.client.topics().describe(TIMER).await?.partitions.remove(0));
    until("the delayed event is due", async || Ok(timer().await?.delayed == Some(0))).await?;
    let batches = observe::batches(&site.client, TIMER).await?;
    let events: u32 = batches.iter().map(|stored| stored.batch.count()).sum();
    ensure!(events == 1, "one delayed event became {events} events");
    for topic in site.client.in_namespace("*").topics().list().await? {
        let client = site.client.in_namespace(&topic.namespace);
        let groups = client.groups().list(Some(&topic.name)).await?;
        if groups.iter().any(|group| group.name == topics::WORKER) {
            let retried = tokio::time::timeout(TIMEOUT, Box::pin(retry_dead_letters(&client, &topic.name))).await;
            retried.with_context(|| format!("the dead letters of {} are not redelivered", topic.name))??;
        }
    }
    Ok(())
}

fn compare(expected: &Facts, found: &Facts) -> Result<()> {
    let names: BTreeSet<&String> = expected.keys().chain(found.keys()).collect();
    let changed = names.into_iter().filter(|name| expected.get(*name) != found.get(*name));
    let lines: Vec<String> =
        changed.map(|name| format!("{name}: was {:?}, is {:?}", expected.get(name), found.get(name))).collect();
    ensure!(lines.is_empty(), "{} facts differ: {}", lines.len(), lines.join("\n"));
    Ok(())
}

/// Checks that retrying the dead letters delivers their events. The data identifies an event.
async fn retry_dead_letters(client: &Client, topic: &str) -> Result<()> {
    let parked = client.groups().parked(topic, topics::WORKER, "").await?;
    let mut awaited: BTreeSet<_> = parked.events.iter().map(|parked| parked.event.data.clone()).collect();
    let kept = parked.retry().await?;
    ensure!(kept.is_empty(), "{} dead letters of {topic} cannot be retried", kept.len());
    let mut consumer = client.subscriber(topic).start(StartAt::Earliest).group(topics::WORKER).await?;
    while !awaited.is_empty() {
        let delivery = consumer.next().await?;
        awaited.remove(&delivery.event.data);
        delivery.handle.ack();
    }
    Ok(consumer.close().await?)
}
