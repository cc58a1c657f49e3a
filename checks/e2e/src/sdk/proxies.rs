//! What a proxy changes: idle timeouts, streams that reach different nodes, and retired connections.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::nginx::{IDLE_TIMEOUTS, Nginx};
use super::recovery::{CERTIFICATE_LIFE, CertificateFiles, Subscribers};
use super::relay::Relay;
use super::{Suite, consumers, services};
use weft_e2e::driver::{DriverClient, Operation, directed, encoded};

async fn connect<'a>(suite: &Suite, admin: &DriverClient<'a>, address: &str) -> Result<DriverClient<'a>> {
    suite.connect(admin.driver, &admin.name, json!({ "servers": [address] })).await
}

/// Returns directives that send the member stream to another upstream than all other streams.
fn members_at(address: &str) -> String {
    format!("location /weft.v1.Cluster/WatchMembers {{ grpc_pass grpc://{address}; }}")
}

fn echo(server: &DriverClient<'_>) -> Value {
    json!({ "service": services::service_name(server), "data": encoded("hello") })
}

/// Starts a handler that outlasts the idle timeouts, and the time that calls get on a replaced connection.
async fn start_long_handler(client: &DriverClient<'_>, topic: &str) -> Result<Operation> {
    client.publish(topic, &[directed("a", "sleep-ms", "9000")]).await?;
    let mut consumer = consumers::handle(client, topic);
    consumer.next("started").await?;
    Ok(consumer)
}

async fn expect_finished(consumer: &mut Operation) -> Result<()> {
    let message = consumer.notification().await?;
    ensure!(message["finished"].is_object(), "the handler was interrupted: {message}");
    Ok(())
}

/// No stream of a producer, consumer, observer or slot watch times out while it has nothing to carry.
pub(super) async fn idle_streams(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = admin.create_topic(json!({ "partitions": 1 })).await?;
    let nginx = Nginx::start(&suite.nodes, &suite.ca_file, IDLE_TIMEOUTS).await?;
    let client = connect(suite, admin, &nginx.address).await?;
    let mut server = services::serve(&client).await?;
    suite.cli(&["service", "configure", &services::service_name(&client), "--balance", "owned", "--slots", "1"])?;
    server.next("slots").await?;
    let observer = client.start("observe", json!({ "topic": topic, "start": "earliest" }));
    let mut consumer = start_long_handler(&client, topic).await?;

    let earlier = nginx.ended_streams()?.len();
    expect_finished(&mut consumer).await?;
    let ended = nginx.ended_streams()?.split_off(earlier);
    let is_cut = ["Subscribe", "PublishStream", "Watch"].iter().any(|method| ended.contains(method));
    ensure!(!is_cut, "idle streams have ended: {ended}");
    server.expect_silence()?;

    for operation in [consumer, observer, server] {
        client.stop(operation).await?;
    }
    client.close().await
}

/// A handler continues when the node of the member stream fails or goes silent, and its own node does not.
pub(super) async fn lost_member_stream(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = admin.create_topic(json!({ "partitions": 1 })).await?;
    let relay = Relay::start(suite.nodes[0].clone()).await?;
    let nginx = Nginx::start(&suite.nodes[1..], &suite.ca_file, &members_at(&relay.address)).await?;
    let client = connect(suite, admin, &nginx.address).await?;

    let mut consumer = start_long_handler(&client, topic).await?;
    relay.set_down(false);
    expect_finished(&mut consumer).await.context("after a failure")?;
    client.stop(consumer).await?;

    let mut consumer = start_long_handler(&client, topic).await?;
    relay.freeze();
    expect_finished(&mut consumer).await.context("after silence")?;
    client.stop(consumer).await?;
    client.close().await
}

/// Streams whose node goes silent are replaced, although the member stream's node is healthy.
pub(super) async fn silent_streams(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = admin.create_topic(json!({ "partitions": 1 })).await?;
    let relay = Relay::start(suite.nodes[0].clone()).await?;
    let upstreams = std::slice::from_ref(&relay.address);
    let nginx = Nginx::start(upstreams, &suite.ca_file, &members_at(&suite.nodes[1])).await?;
    let client = connect(suite, admin, &nginx.address).await?;
    let subscribers = Subscribers::start(&client, topic).await?;
    relay.freeze();
    subscribers.recover().await
}

/// No call fails when nginx retires connections, also with latency and a window below HTTP/2's default.
pub(super) async fn retired_connections(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let server = services::serve(admin).await?;
    let directives = "keepalive_requests 21; http2_body_preread_size 32k;";
    let nginx = Nginx::start(&suite.nodes[..1], &suite.ca_file, directives).await?;
    let relay = Relay::start(nginx.address.clone()).await?;
    relay.set_latency(Duration::from_millis(20));
    let client = connect(suite, admin, &relay.address).await?;

    client.call_until("call", echo(admin), |outcome| outcome["ok"].is_object()).await?;
    for _ in 0..12 {
        try_join_all((0..8).map(|_| client.call("call", echo(admin)))).await?;
    }
    client.close().await?;
    admin.stop(server).await
}

/// The connections that follow a GOAWAY use a renewed client certificate, even if it arrives after the expiry.
pub(super) async fn renewed_certificates(suite: &Suite, admin: &DriverClient<'_>) -> Result<()> {
    let topic = admin.create_topic(json!({ "partitions": 1 })).await?;
    let server = services::serve(admin).await?;
    let directives =
        format!("keepalive_time {}s; ssl_verify_client on; ssl_session_tickets off;", CERTIFICATE_LIFE.as_secs());
    let nginx = Nginx::start(&suite.nodes[..1], &suite.ca_file, &directives).await?;

    let mut cases = Vec::new();
    for request in [("describe_topic", json!({ "topic": topic })), ("call", echo(admin))] {
        cases.extend([false, true].map(|is_late| renew(suite, admin, &nginx, request.clone(), is_late)));
    }
    try_join_all(cases).await?;
    admin.stop(server).await
}

async fn renew(
    suite: &Suite,
    admin: &DriverClient<'_>,
    nginx: &Nginx,
    (op, arguments): (&'static str, Value),
    is_late: bool,
) -> Result<()> {
    let name = format!("{op}-{}", if is_late { "late" } else { "timely" });
    let files = CertificateFiles::new()?;
    files.write(suite, CERTIFICATE_LIFE)?;
    let mut options = files.options(suite);
    options["servers"] = json!([nginx.tls_address]);
    let client = suite.connect(admin.driver, &name, options).await?;
    client.call_until(op, arguments.clone(), |outcome| outcome["ok"].is_object()).await?;
    // After this, the certificate has expired, and the next request is the last of its connection.
    sleep(CERTIFICATE_LIFE + Duration::from_secs(2)).await;

    if is_late {
        client.call(op, arguments.clone()).await?;
        let rejected = client.start(op, arguments.clone());
        sleep(Duration::from_secs(1)).await;
        files.write(suite, Duration::from_secs(3_600))?;
        let outcome = rejected.outcome().await?;
        ensure!(op == "call" || outcome["ok"].is_object(), "an idempotent request was not retried: {outcome}");
        sleep(Duration::from_secs(2)).await;
    } else {
        files.write(suite, Duration::from_secs(3_600))?;
    }
    for _ in 0..3 {
        client.call(op, arguments.clone()).await.with_context(|| name.clone())?;
    }
    client.close().await
}
