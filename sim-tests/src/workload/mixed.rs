//! Runs a plan's optional workloads and its operator beside the basic clients.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use rand::RngExt as _;
use rand::seq::SliceRandom;
use tokio::task::spawn_local;
use tokio::time::sleep;
use weft_sdk::{Client, Retention};

use super::expiry::{self, ExpiringValues};
use super::kafka::groups::{GroupClients, Membership, Protocol};
use super::kafka::transactions::{LEDGER, Storm, TransactionClients, restored_history};
use super::kafka::{self, KafkaWorkload};
use super::operator::{Operator, TokenFile};
use super::pipeline::{Pipeline, Processor};
use super::queries::{connect, create_topic};
use super::{Phase, TOPIC, WorkloadContext, backups, calls, durable, jobs, locks, ms, progress};
use crate::history::HistoryEvent;
use crate::mix::Activity;
use crate::plan::Expectation;

/// The time at the start of the storm in which the basic clients create their services. The operator begins afterwards.
const WARM_UP: Duration = ms(1_500);

/// The parts of the optional workloads that are read at the end.
pub(super) struct MixedWorkloads {
    operator: Rc<Operator>,
    transactions: Option<Rc<Storm>>,
}

impl MixedWorkloads {
    /// Creates the topics and services, and spawns the clients. Gives `shared` the token that the operator rotates.
    pub(super) async fn start(shared: &mut WorkloadContext) -> Result<MixedWorkloads> {
        let admin = shared.clone();
        let plan = shared.plan.clone();
        let client = connect(&admin).await;
        let mut token = None;
        if plan.has(Activity::RotateTokens) {
            shared.token = Some(token.insert(TokenFile::create(&client, plan.seed).await?).follow()?);
        }

        if plan.has(Activity::KafkaGroups) {
            start_kafka_group(shared, &client).await;
        }
        if plan.has(Activity::ExpiringValues) {
            let values = ExpiringValues::start(shared, shared.connect_with_retry(1).await).await?;
            spawn(shared, Activity::ExpiringValues, async |shared| values.run(&shared).await);
        }
        if plan.has(Activity::Locks) {
            start_locks(shared, &client).await;
        }
        if plan.has(Activity::KeyedCalls) || plan.has(Activity::QueuedCalls) {
            // Revoking a token denies the calls that were queued with it.
            start_durable_calls(&admin).await?;
        }
        if plan.has(Activity::SlowCalls) {
            spawn(shared, Activity::SlowCalls, calls::slow_caller);
        }
        if plan.expects == Expectation::NoErrors {
            jobs::start(shared, &client).await;
        }
        if plan.expects == Expectation::Progress {
            progress::start(shared, &client).await;
        }
        let mut transactions = None;
        if plan.has(Activity::Transactions) {
            transactions = Some(start_transactions(shared, &client).await);
        }
        let mut pipeline = None;
        if plan.has(Activity::Outputs) {
            pipeline = Some(start_pipeline(shared, &client).await?);
        }

        let operator = Rc::new(Operator::new(admin, pipeline, token).await?);
        start_operator(shared, &operator);
        Ok(MixedWorkloads { operator, transactions })
    }

    /// Records the pipeline's results, and the contents of each backup. All publishers must have finished.
    pub(super) async fn finish(self) {
        let Operator { shared, client, pipeline, location, backups, .. } = &*self.operator;
        if let Some(pipeline) = pipeline {
            pipeline.finish(client, &shared.history).await;
        }

        for (backup, (began_us, report)) in backups.take().into_iter().enumerate() {
            let copy = backups::restore(client, location, &report.head.id, backup).await;
            let mut contents = backups::read_events(&copy).await;
            if let Some(pipeline) = pipeline {
                contents.extend(backups::read_pipeline(&copy, pipeline).await);
            }
            if let Some(storm) = &self.transactions {
                contents.push(HistoryEvent::Transactions { history: Arc::new(restored_history(&copy, storm).await) });
            }
            let warnings = report.warnings;
            shared.history.add("reader", HistoryEvent::Restored { backup, began_us, warnings, contents });
        }
    }
}

/// Runs an activity from the start of the storm. The drain phase lasts until it has finished.
fn spawn(shared: &WorkloadContext, activity: Activity, run: impl AsyncFnOnce(WorkloadContext) + 'static) {
    let shared = shared.clone();
    shared.operations().unfinished.insert(activity);
    spawn_local(async move {
        shared.reached(Phase::Storm).await;
        run(shared.clone()).await;
        shared.operations().unfinished.remove(&activity);
    });
}

fn start_operator(shared: &WorkloadContext, operator: &Rc<Operator>) {
    let history = shared.history.clone();
    let expects = shared.plan.expects;
    spawn_local(async move {
        sleep(WARM_UP).await;
        history.add("harness", HistoryEvent::Expecting { expects });
    });
    for action in Activity::actions().filter(|action| shared.plan.has(*action)) {
        let operator = operator.clone();
        spawn(shared, action, async move |_| {
            sleep(WARM_UP).await;
            operator.run(action).await;
        });
    }
}

fn kafka_clients(shared: &WorkloadContext) -> Rc<KafkaWorkload> {
    let hosts = shared.servers.iter().filter_map(|server| server.rsplit_once(':'));
    let mut workload =
        KafkaWorkload::new(shared.seed(), hosts.map(|(host, _)| format!("{host}:{}", kafka::PORT)).collect());
    // One round of these clients takes many commits.
    workload.slowdown = 2 + shared.plan.activities.len() as u64;
    Rc::new(workload)
}

async fn start_kafka_group(shared: &WorkloadContext, client: &Client) {
    create_topic(client, kafka::TOPIC, kafka::PARTITIONS.unsigned_abs(), Retention::default()).await;
    let protocol = [Protocol::Classic, Protocol::Consumer, Protocol::Alternating][shared.rng(80).random_range(0..3)];
    let membership =
        if shared.plan.expects == Expectation::NoErrors { Membership::Stable } else { Membership::Changing };
    let workload = kafka_clients(shared);
    let clients = GroupClients::start(&workload, protocol, membership).await;
    spawn(shared, Activity::KafkaGroups, async move |shared| {
        shared.reached(Phase::Drain).await;
        clients.finish().await;
        shared.history.add("reader", HistoryEvent::KafkaGroups { history: Arc::new(workload.history.take()) });
    });
}

async fn start_transactions(shared: &WorkloadContext, client: &Client) -> Rc<Storm> {
    let storm = Rc::new(Storm { kafka: kafka_clients(shared), native: shared.clone(), history: RefCell::default() });
    let clients = TransactionClients::start(&storm, client.clone()).await;
    let finished = storm.clone();
    spawn(shared, Activity::Transactions, async move |shared| {
        shared.reached(Phase::Drain).await;
        clients.finish().await;
        let history = Arc::new(finished.history.borrow().clone());
        shared.history.add("reader", HistoryEvent::Transactions { history });
    });
    storm
}

async fn start_locks(shared: &WorkloadContext, client: &Client) {
    // Truncation spares a lock, but would delete the values before their time.
    let topic = if shared.plan.has(Activity::Truncate) { locks::TOPIC } else { expiry::TOPIC };
    create_topic(client, topic, 1, Retention { compacted: Some(true), ..Retention::default() }).await;
    spawn(shared, Activity::Locks, async move |shared| {
        let compete = async |node| {
            // A holder that stays with its node is cut off with it, but P10 requires clients that know several.
            let client = match shared.plan.expects {
                Expectation::NoErrors => shared.connect_with_retry(node).await,
                _ => shared.connect_pinned(node).await,
            };
            locks::compete(&shared, client.key_value(topic).with_ttl(locks::TTL), format!("holder-{node}")).await
        };
        join_all((0..3).map(compete)).await;
    });
}

async fn start_durable_calls(shared: &WorkloadContext) -> Result<()> {
    durable::service::start(shared, durable::for_an_hour()).await?;
    durable::service::register(shared).await;
    if shared.plan.has(Activity::KeyedCalls) {
        spawn(shared, Activity::KeyedCalls, async |shared| {
            join_all((0..2).map(|number| durable::keyed_client(shared.clone(), number))).await;
        });
    }
    if shared.plan.has(Activity::QueuedCalls) {
        spawn(shared, Activity::QueuedCalls, async |shared| {
            join_all((2..4).map(|order| durable::queue_client(shared.clone(), order))).await;
        });
    }
    Ok(())
}

async fn start_pipeline(shared: &WorkloadContext, client: &Client) -> Result<Pipeline> {
    let mut rng = shared.rng(81);
    let reads_transactions = shared.plan.has(Activity::Transactions) && (shared.plan.selective || rng.random_bool(0.5));
    let source = if reads_transactions { LEDGER } else { TOPIC };
    let mut processors = [Processor::Consumer, Processor::Handler, Processor::Webhook, Processor::Http];
    processors.shuffle(&mut rng);
    Pipeline::start(shared, client, source, &processors[..rng.random_range(1..=2)]).await
}
