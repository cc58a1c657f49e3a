//! A running three-stage pipeline moves through four clusters: by a restore, a planned switch, and a promotion.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::sleep;
use weft_e2e::cluster::Cluster;
use weft_sdk::{Ack, Client, GroupSettings, StartAt};

use super::{BackupCommand, TIMEOUT, caught_up, connect, mirror, start};
use crate::report::Report;

const TOPICS: [&str; 4] = ["orders", "invoices", "payments", "ledger"];
const GROUP: &str = "stage";
const RUN: [&str; 3] = ["run", "--interval", "500ms"];

/// The clients of one cluster. Dropping it stops them.
struct Application {
    _tasks: JoinSet<Result<()>>,
    /// The amounts of the acknowledged orders. Each order has another.
    acknowledged: Arc<Mutex<BTreeSet<u64>>>,
}

pub(super) async fn check(skips_switch: bool, report: &mut Report) -> Result<()> {
    let next_amount = Arc::new(AtomicU64::new(1));
    let (restored, mut expected) = Box::pin(restore(&next_amount)).await?;
    report.figure("total_after_restore", exact_total(&restored, &expected).await.context("after the restore")?);

    let mut second = start(3, "8").await?;
    let application = Application::start(&restored, &next_amount).await?;
    caught_up(&mut mirror(&restored, &second, &RUN)?, &connect(&second).await?).await?;
    application.progress().await?;
    if skips_switch {
        finish(BackupCommand::start(&second.addresses(), &["mirror", "promote"])?).await?;
    } else {
        let _process = mirror(&restored, &second, &RUN)?;
        second.kill(0)?;
        second.start_node(0)?;
        finish(mirror(&restored, &second, &["switch"])?).await?;
    }
    // The old cluster's clients are still trying, and must not get another receipt.
    exact_total(&second, &expected).await.context("after the switch")?;
    expected.extend(application.acknowledged());
    drop((application, restored));
    report.figure("total_after_switch", exact_total(&second, &expected).await.context("after the switch")?);

    let mut third = start(1, "2").await?;
    let application = Application::start(&second, &next_amount).await?;
    let mut process = mirror(&second, &third, &RUN)?;
    application.progress().await?;
    expected.extend(application.acknowledged());
    caught_up(&mut process, &connect(&third).await?).await?;
    application.progress().await?;
    second.check_alive()?;
    (0..3).try_for_each(|node| second.kill(node))?;
    drop(application);
    finish(BackupCommand::start(&third.addresses(), &["mirror", "promote"])?).await?;
    report.figure("total_after_promotion", exact_total(&third, &expected).await.context("after the promotion")?);
    third.check_alive()
}

/// Returns the restored cluster, and the orders that it must have.
async fn restore(next_amount: &Arc<AtomicU64>) -> Result<(Cluster, BTreeSet<u64>)> {
    let directory = TempDir::with_prefix("weft-e2e-mirror-").context("create a directory")?;
    let location = directory.path().to_str().context("the path is not UTF-8")?;
    let first = start(1, "4").await?;
    let client = connect(&first).await?;
    for topic in TOPICS {
        client.topics().create(topic, 3).await?;
    }
    for topic in &TOPICS[..3] {
        let settings = GroupSettings { ack_deadline_ms: Some(5_000), ..GroupSettings::default() };
        client.groups().create(topic, GROUP, StartAt::Earliest, settings).await?;
    }

    let application = Application::start(&first, next_amount).await?;
    application.progress().await?;
    let expected = application.acknowledged();
    finish(BackupCommand::start(&first.addresses(), &["backup", "create", "--to", location])?).await?;
    drop((application, first));

    let restored = start(1, "4").await?;
    finish(BackupCommand::start(&restored.addresses(), &["backup", "restore", "--from", location])?).await?;
    Ok((restored, expected))
}

/// Waits for a command without blocking the application.
async fn finish(mut command: BackupCommand) -> Result<Value> {
    command.until("the command exits", async || Ok(false)).await?;
    command.json()
}

impl Application {
    async fn start(cluster: &Cluster, next_amount: &Arc<AtomicU64>) -> Result<Application> {
        let client = connect(cluster).await?;
        let mut tasks = start_stages(&client);
        let acknowledged = Arc::<Mutex<BTreeSet<u64>>>::default();
        let receipts = acknowledged.clone();
        let next_amount = next_amount.clone();
        tasks.spawn(async move {
            loop {
                let amount = next_amount.fetch_add(1, Ordering::Relaxed);
                let order = weft_sdk::event(amount.to_string(), amount.to_string());
                if client.publish(TOPICS[0], vec![order], Ack::Committed).await.is_ok_and(|results| results[0].is_ok())
                {
                    receipts.lock().expect("no holder panics").insert(amount);
                }
                sleep(Duration::from_millis(10)).await;
            }
        });
        Ok(Application { _tasks: tasks, acknowledged })
    }

    fn acknowledged(&self) -> BTreeSet<u64> {
        self.acknowledged.lock().expect("no holder panics").clone()
    }

    /// Waits for 50 more orders.
    async fn progress(&self) -> Result<()> {
        let began = Instant::now();
        let wanted = self.acknowledged().len() + 50;
        while self.acknowledged().len() < wanted {
            ensure!(began.elapsed() < TIMEOUT, "no orders are accepted");
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }
}

fn start_stages(client: &Client) -> JoinSet<Result<()>> {
    (0..3).map(|stage| run_stage(client.clone(), stage)).collect()
}

async fn run_stage(client: Client, stage: usize) -> Result<()> {
    let mut consumer = client.subscriber(TOPICS[stage]).group(GROUP).await?;
    loop {
        let delivery = consumer.next().await?;
        let result = weft_sdk::event(delivery.event.key.clone(), delivery.event.data.clone());
        // If this fails, the event is redelivered.
        let _ = delivery.handle.ack_and_publish([weft_sdk::output(TOPICS[stage + 1], result)]);
    }
}

/// Lets the pipeline finish, and checks that the ledger has each order once, including all of `expected`.
async fn exact_total(cluster: &Cluster, expected: &BTreeSet<u64>) -> Result<u64> {
    let client = connect(cluster).await?;
    let _stages = start_stages(&client);
    let began = Instant::now();
    for topic in &TOPICS[..3] {
        while !is_processed(&client, topic).await? {
            ensure!(began.elapsed() < TIMEOUT, "topic {topic} is not processed");
            sleep(Duration::from_millis(100)).await;
        }
    }

    let orders = amounts(&client, TOPICS[0]).await?;
    let ledger = amounts(&client, TOPICS[3]).await?;
    let lost = expected.iter().filter(|amount| orders.binary_search(amount).is_err()).count();
    ensure!(lost == 0, "{lost} acknowledged orders are lost");
    ensure!(orders.is_sorted_by(|one, next| one < next), "an order is repeated");
    ensure!(ledger == orders, "the ledger has {} entries for {} orders", ledger.len(), orders.len());
    Ok(ledger.iter().sum())
}

async fn is_processed(client: &Client, topic: &str) -> Result<bool> {
    let described = client.topics().describe(topic).await?;
    let finished = described.groups.iter().flat_map(|group| &group.cursors).filter(|cursor| cursor.lag == 0).count();
    let has_outputs =
        described.partitions.iter().any(|it| it.pending_outputs.is_some_and(|pending| pending.events > 0));
    Ok(finished == described.partitions.len() && !has_outputs)
}

async fn amounts(client: &Client, topic: &str) -> Result<Vec<u64>> {
    let mut observer = client.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
    let mut amounts = Vec::new();
    while let Some(observed) = observer.next().await? {
        amounts.push(std::str::from_utf8(&observed.event()?.data)?.parse()?);
    }
    amounts.sort_unstable();
    Ok(amounts)
}
