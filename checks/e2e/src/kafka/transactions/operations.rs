//! An operator finds and aborts a transaction that stalls a handler. A backup waits for it, and contains exactly the committed records.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use weft_e2e::cluster::{self, Cluster};
use weft_sdk::handlers::{PushedEvent, handled, service};
use weft_sdk::{Ack, Client, event};

use super::super::endpoint::Endpoint;
use super::super::jobs::eventually;
use super::producer::{Protocol, RawProducer};
use super::read_committed;

const TOPIC: &str = "transactions.stalled";
const ID: &str = "stalled-1";
const SERVICE: &str = "shop.Stock";

type HandledValues = Arc<Mutex<Vec<String>>>;

/// `cluster` has one node. Its backup is restored through `other_server`, whose cluster has the Kafka listeners `other`.
pub(super) async fn check(other: &Endpoint<'_>, other_server: &str, cluster: &Cluster) -> Result<()> {
    let jobs = other.jobs;
    let kafka = Endpoint::new(jobs, &cluster.kafka_addresses());
    let server = cluster.addresses().swap_remove(0);
    let weft = Client::connect([&server]).await?;
    kafka.create_topic(TOPIC, 1, &[]).await?;

    let mut producer = RawProducer::init(&kafka.bootstrap, ID, Protocol::Kip890).await?;
    for (value, is_commit) in [("aborted", false), ("committed", true), ("aborted", false)] {
        producer.send(TOPIC, value).await?;
        producer.end(is_commit).await?;
    }
    producer.send(TOPIC, "undecided").await?;
    for receipt in weft.publish(TOPIC, vec![event("", "native")], Ack::Committed).await? {
        receipt?;
    }

    let location = jobs.path("transactions-backup");
    let create = ["backup", "create", "--to", &location, "--topic", TOPIC, "--json"];
    tokio::try_join!(jobs.weft(&server, &create), Box::pin(find_and_abort(&kafka, cluster, &weft, producer)))?;
    jobs.weft(other_server, &["backup", "restore", "--from", &location, "--takeover"]).await?;
    let restored = read_committed(other, TOPIC).await?;
    ensure!(restored == ["committed", "native"], "the backup contains {restored:?}");

    // The partition begins with an aborted record.
    let again: Value = serde_json::from_str(&jobs.weft(&server, &create).await?)?;
    ensure!(again["written"] == 0 && again["events"] == 2, "a backup without new events reported {again}");
    Ok(())
}

async fn find_and_abort(
    kafka: &Endpoint<'_>,
    cluster: &Cluster,
    weft: &Client,
    mut producer: RawProducer,
) -> Result<()> {
    let jobs = kafka.jobs;
    let server = cluster.addresses().swap_remove(0);
    let (_handler, values) = start_handler(weft).await?;
    jobs.weft(&server, &["handler", "bind", TOPIC, "stock", &format!("{SERVICE}/HandleBatch")]).await?;
    wait_for(&values, &["committed"]).await?;
    is_reported(kafka, cluster).await?;
    wait_for(&values, &["committed"]).await?;

    jobs.weft(&server, &["transaction", "abort", ID]).await?;
    wait_for(&values, &["committed", "native"]).await?;
    ensure!(producer.end(true).await.is_err(), "the producer committed after the operator's abort");
    let open = jobs.weft(&server, &["transaction", "list", "--json"]).await?;
    ensure!(open.trim() == "[]", "after the abort, these transactions are open: {open}");
    Ok(())
}

/// The open transaction begins at offset 3.
async fn is_reported(kafka: &Endpoint<'_>, cluster: &Cluster) -> Result<()> {
    let server = cluster.addresses().swap_remove(0);
    let listed: Value = serde_json::from_str(&kafka.jobs.weft(&server, &["transaction", "list", "--json"]).await?)?;
    let is_listed = listed[0]["transactional_id"] == ID && listed[0]["partitions"][0]["topic"] == TOPIC;
    ensure!(is_listed && listed[1].is_null(), "weft transaction list printed {listed}");

    // Other findings, such as a full disk, decide the exit code.
    let check = ["--server", &server, "check", "--admin-listen", &cluster.admin_addresses()[0]];
    let findings = String::from_utf8(cluster::command()?.args(check).output()?.stdout)?;
    ensure!(findings.contains(&format!("1 open; the oldest, {ID:?}")), "weft check printed {findings}");
    eventually(async || {
        let open = cluster.metric(0, "weft_kafka_transactions_open").await?;
        let age = cluster.metric(0, "weft_kafka_transaction_oldest_seconds").await?;
        ensure!(open == 1.0 && age > 0.0, "the metrics show {open} transactions, with an age of {age} s");
        Ok(())
    })
    .await?;

    let tool = async |args: &[&str]| kafka.run_tool("transactions", args).await;
    let listed = tool(&["list"]).await?;
    ensure!(listed.contains(ID) && listed.contains("Ongoing"), "Kafka's tool listed {listed}");
    let described = tool(&["describe", "--transactional-id", ID]).await?;
    ensure!(described.contains(&format!("{TOPIC}-0")), "Kafka's tool described {described}");
    let producers = tool(&["describe-producers", "--topic", TOPIC, "--partition", "0"]).await?;
    let starts_at_3 = |line: &str| line.split_whitespace().next_back() == Some("3");
    ensure!(producers.lines().any(starts_at_3), "Kafka's tool described the producers {producers}");
    Ok(())
}

/// Serves until the returned tasks are dropped.
async fn start_handler(weft: &Client) -> Result<(JoinSet<Result<(), tonic::transport::Error>>, HandledValues)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let values = HandledValues::default();
    let recorded = values.clone();
    let handler = service(move |pushed: PushedEvent| {
        let value = pushed.event.map(|event| String::from_utf8_lossy(&event.data).into_owned());
        recorded.lock().expect("no handler panics").extend(value);
        std::future::ready(handled())
    });
    let mut tasks = JoinSet::new();
    tasks.spawn(Server::builder().add_service(handler).serve_with_incoming(TcpListenerStream::new(listener)));
    // Register without a TTL, because nothing would renew the lease.
    weft.services().instance(SERVICE, &address).ttl(Duration::ZERO).register_once().await.context("register")?;
    Ok((tasks, values))
}

async fn wait_for(values: &HandledValues, expected: &[&str]) -> Result<()> {
    eventually(async || {
        let mut values = values.lock().expect("no handler panics").clone();
        // A handler can receive an event again.
        values.dedup();
        ensure!(values == expected, "the handler should have received {expected:?}, and not {values:?}");
        Ok(())
    })
    .await
}
