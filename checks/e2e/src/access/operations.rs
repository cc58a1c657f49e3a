//! One probe for each operation that a node offers. A probe reports when it is first served, and continues on the same
//! connection until the node rejects it or closes the connection.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncReadExt;
use tokio::time::sleep;
use weft_proto::v1::Permission::{self, Admin, Call, Publish, Register, Subscribe, Tap, Unspecified};
use weft_proto::v1::{self, publish_answer, publish_result, publish_stream_request, subscribe_request};
use weft_sdk::event;
use weft_thrift_wire::Tree;

use super::instances::{GRPC, THRIFT, THRIFT_SESSIONS, mark};
use super::kafka::{self, KafkaRequest};
use super::matrix::DENIED;
use super::probe::{Outcome, Probe, check_status, check_text};

/// The topic that probes publish to, and the one that they subscribe to, which stays empty.
pub(super) const TOPICS: [&str; 2] = [WRITTEN, READ];
pub(super) const WRITTEN: &str = "vault-in";
pub(super) const READ: &str = "vault-out";
/// A compacted topic in which the key `k` has a value.
pub(super) const KEYED: &str = "vault-keys";
/// The interval between a probe's requests.
pub(super) const REQUEST_INTERVAL: Duration = Duration::from_millis(250);

type ProbeFn = fn(Probe) -> BoxFuture<'static, Result<()>>;

/// An operation that access control protects.
#[derive(Clone, Copy)]
pub(super) struct Operation {
    pub(super) name: &'static str,
    /// The required permission. `Unspecified` means that any role suffices.
    pub(super) needs: Permission,
    pub(super) run: ProbeFn,
}

const fn operation(name: &'static str, needs: Permission, probe: ProbeFn) -> Operation {
    Operation { name, needs, run: probe }
}

/// The operations of the client, Thrift and Kafka ports.
pub(super) const FOR_CLIENTS: [Operation; 34] = [
    operation("gRPC publish", Publish, |visit| Box::pin(grpc_publish(visit))),
    operation("gRPC publish stream", Publish, |visit| Box::pin(grpc_publish_stream(visit))),
    operation("gRPC observer", Subscribe, |visit| Box::pin(grpc_subscribe(visit, ""))),
    operation("gRPC consumer", Subscribe, |visit| Box::pin(grpc_subscribe(visit, "grpc"))),
    operation("gRPC get key", Subscribe, |visit| Box::pin(grpc_get_key(visit))),
    operation("gRPC Kafka group", Subscribe, |visit| Box::pin(grpc_kafka_group(visit))),
    operation("gRPC register, renew", Register, |visit| Box::pin(grpc_register(visit))),
    operation("gRPC watch members", Unspecified, |visit| Box::pin(grpc_watch(visit))),
    operation("gRPC watch slots", Register, |visit| Box::pin(grpc_watch_slots(visit))),
    operation("gRPC tap", Tap, |visit| Box::pin(grpc_tap(visit))),
    operation("gRPC call", Call, |visit| Box::pin(grpc_call(visit))),
    operation("gRPC-Web call", Call, |visit| Box::pin(web_call(visit))),
    operation("JSON call", Call, |visit| Box::pin(json_call(visit))),
    operation("HTTP publish", Publish, |visit| Box::pin(http_repeat(visit, "POST", "/v1/topics/vault-in/events", "x"))),
    operation("HTTP upload", Publish, |visit| {
        Box::pin(http_repeat(visit, "POST", "/v1/topics/vault-in/files?name=x", "x"))
    }),
    operation("HTTP get key", Subscribe, |visit| {
        Box::pin(http_repeat(visit, "GET", "/v1/topics/vault-keys/keys/k", ""))
    }),
    operation("HTTP list tokens", Admin, |visit| Box::pin(http_repeat(visit, "GET", "/v1/tokens", ""))),
    operation("HTTP suggest roles", Admin, |visit| Box::pin(http_repeat(visit, "GET", "/v1/roles:suggest", ""))),
    operation("HTTP list trial denials", Admin, |visit| Box::pin(http_repeat(visit, "GET", "/v1/roles:trial", ""))),
    operation("HTTP page that waits", Subscribe, |visit| Box::pin(http_poll(visit, "events"))),
    operation("HTTP consumer", Subscribe, |visit| Box::pin(http_poll(visit, "groups/http/next"))),
    operation("server-sent events", Subscribe, |visit| Box::pin(server_sent(visit))),
    operation("WebSocket observer", Subscribe, |visit| Box::pin(socket(visit, "ws"))),
    operation("WebSocket consumer", Subscribe, |visit| Box::pin(socket(visit, "groups/socket/ws"))),
    operation("HTTP call", Call, |visit| Box::pin(http_call(visit))),
    operation("Thrift publish", Publish, |visit| Box::pin(thrift_publish(visit))),
    operation("Thrift observer", Subscribe, |visit| Box::pin(thrift_poll(visit, "Weft:observe", None, 7))),
    operation("Thrift consumer", Subscribe, |visit| Box::pin(thrift_poll(visit, "Weft:poll", Some("thrift"), 4))),
    operation("Thrift call", Call, |visit| Box::pin(thrift_call(visit, THRIFT))),
    operation("Thrift session", Call, |visit| Box::pin(thrift_call(visit, THRIFT_SESSIONS))),
    operation("Kafka produce", Publish, |visit| Box::pin(kafka::repeat(visit, KafkaRequest::Produce))),
    operation("Kafka fetch", Subscribe, |visit| Box::pin(kafka::repeat(visit, KafkaRequest::Fetch))),
    operation("Kafka commit", Subscribe, |visit| Box::pin(kafka::repeat(visit, KafkaRequest::Commit))),
    operation("Kafka create topic", Admin, |visit| Box::pin(kafka::repeat(visit, KafkaRequest::CreateTopic))),
];

/// The admin port's operations that check roles.
pub(super) const CONSOLE: [Operation; 2] = [
    operation("console events", Subscribe, |visit| {
        Box::pin(browse(visit, "GET", "/console/topics/vault-out/events", ""))
    }),
    operation("console publish", Publish, |visit| {
        Box::pin(browse(visit, "POST", "/console/topics/vault-in/publish", "data=x"))
    }),
];

/// The admin port's operation that needs no role.
pub(super) const METRICS: Operation =
    operation("metrics", Unspecified, |visit| Box::pin(browse(visit, "GET", "/metrics", "")));

async fn grpc_publish(probe: Probe) -> Result<()> {
    let grpc = probe.grpc().await?;
    loop {
        let request = v1::PublishRequest { topic: WRITTEN.into(), events: vec![event("k", "v")], ..Default::default() };
        let mut response: v1::PublishResponse = grpc.unary("weft.v1.Events/Publish", request).await?;
        if let publish_result::Result::Error(error) =
            response.results.pop().and_then(|it| it.result).context("a result")?
        {
            bail!(Outcome::Refused(error.code()));
        }
        probe.mark_served();
        sleep(REQUEST_INTERVAL).await;
    }
}

async fn grpc_publish_stream(probe: Probe) -> Result<()> {
    use publish_stream_request::Frame;
    let frame = |frame| v1::PublishStreamRequest { frame: Some(frame) };
    let events = |id| frame(Frame::Events(v1::PublishEvents { first_request_id: id, events: vec![event("k", "v")] }));
    let open = frame(Frame::Open(v1::PublishOpen { topic: WRITTEN.into(), ..Default::default() }));
    let mut call = probe.grpc().await?.begin("weft.v1.Events/PublishStream", &[open, events(1)], false).await?;
    let mut sent = 1;
    while let Some(v1::PublishStreamResponse { answers: responses, .. }) = call.next().await? {
        for response in responses {
            if let Some(publish_answer::Result::Error(error)) = response.result {
                bail!(Outcome::Refused(error.code()));
            }
            probe.mark_served();
            sleep(REQUEST_INTERVAL).await;
            sent += 1;
            call.send(&events(sent));
        }
    }
    Ok(())
}

async fn grpc_get_key(probe: Probe) -> Result<()> {
    let grpc = probe.grpc().await?;
    loop {
        let request = v1::GetKeyRequest { topic: KEYED.into(), key: "k".into(), ..Default::default() };
        let response: v1::GetKeyResponse = grpc.unary("weft.v1.Events/GetKey", request).await?;
        response.latest.context("the key's value")?;
        probe.mark_served();
        sleep(REQUEST_INTERVAL).await;
    }
}

async fn grpc_kafka_group(probe: Probe) -> Result<()> {
    let grpc = probe.grpc().await?;
    let offsets = vec![v1::KafkaGroupOffset { topic: READ.into(), ..Default::default() }];
    let set = v1::SetKafkaGroupOffsetsRequest { name: "vault".into(), offsets, ..Default::default() };
    grpc.unary::<v1::SetKafkaGroupOffsetsResponse>("weft.v1.KafkaGroups/SetKafkaGroupOffsets", set).await?;
    loop {
        let describe = v1::DescribeKafkaGroupRequest { name: "vault".into(), ..Default::default() };
        grpc.unary::<v1::KafkaGroup>("weft.v1.KafkaGroups/DescribeKafkaGroup", describe).await?;
        probe.mark_served();
        sleep(REQUEST_INTERVAL).await;
    }
}

async fn grpc_subscribe(probe: Probe, group: &str) -> Result<()> {
    let open = v1::SubscribeOpen { topic: READ.into(), group: group.into(), credit: 100, ..Default::default() };
    let open = v1::SubscribeRequest { frame: Some(subscribe_request::Frame::Open(open)) };
    let mut call = probe.grpc().await?.begin("weft.v1.Events/Subscribe", &[open], false).await?;
    while call.next::<v1::SubscribeResponse>().await?.is_some() {
        probe.mark_served();
    }
    Ok(())
}

/// Returns the instance of the gRPC service, which any role may look up.
async fn grpc_instance(probe: &Probe) -> Result<v1::Instance> {
    let request = v1::DescribeServiceRequest { service: GRPC.into(), ..Default::default() };
    let mut service: v1::ServiceDescription =
        probe.grpc().await?.unary("weft.v1.Services/DescribeService", request).await?;
    service.instances.pop().context("the service has an instance")
}

async fn grpc_register(probe: Probe) -> Result<()> {
    let grpc = probe.grpc().await?;
    let service = "vault.Leased".into();
    let address = grpc_instance(&probe).await?.address;
    let request = v1::RegisterInstanceRequest { service, address, ttl_ms: 300_000, ..Default::default() };
    let v1::RegisterInstanceResponse { instance, .. } =
        grpc.unary("weft.v1.Services/RegisterInstance", request).await?;
    probe.mark_served();
    loop {
        let request = v1::RenewInstanceRequest { instance };
        grpc.unary::<v1::RenewInstanceResponse>("weft.v1.Services/RenewInstance", request).await?;
        sleep(REQUEST_INTERVAL).await;
    }
}

async fn grpc_watch(probe: Probe) -> Result<()> {
    let mut call = probe.grpc().await?.begin("weft.v1.Cluster/WatchMembers", &[()], true).await?;
    while call.next::<v1::WatchMembersResponse>().await?.is_some() {
        probe.mark_served();
    }
    Ok(())
}

async fn grpc_watch_slots(probe: Probe) -> Result<()> {
    let request = v1::WatchSlotsRequest { instance: grpc_instance(&probe).await?.id, ..Default::default() };
    let mut call = probe.grpc().await?.begin("weft.v1.Ownership/WatchSlots", &[request], true).await?;
    while call.next::<v1::SlotsUpdate>().await?.is_some() {
        probe.mark_served();
    }
    Ok(())
}

async fn grpc_tap(probe: Probe) -> Result<()> {
    let request = v1::TapServiceRequest { service: GRPC.into(), ..Default::default() };
    let mut call = probe.grpc().await?.begin("weft.v1.Traffic/TapService", &[request], true).await?;
    while call.next::<v1::TapBatch>().await?.is_some() {
        probe.mark_served();
    }
    Ok(())
}

async fn grpc_call(probe: Probe) -> Result<()> {
    probe.grpc().await?.unary(&format!("{GRPC}/{}", mark(&probe)), ()).await
}

async fn web_call(probe: Probe) -> Result<()> {
    let request = probe.request("POST", &format!("/{GRPC}/{}", mark(&probe)));
    let request = request.header("content-type", "application/grpc-web+proto");
    check_status(probe.http(&probe.ports.client).await?.begin(request, "\0\0\0\0\0").await?.headers())
}

/// The method must exist in the service's descriptors, so the marker goes into the metadata.
async fn json_call(probe: Probe) -> Result<()> {
    let request = probe.request("POST", &format!("/v1/call/{GRPC}/Open?timeout=10m"));
    let request = request.header("content-type", "application/json").header("visit", mark(&probe));
    probe.http(&probe.ports.client).await?.complete(request, "{}").await
}

async fn http_repeat(probe: Probe, method: &str, path: &str, body: &'static str) -> Result<()> {
    let mut http = probe.http(&probe.ports.client).await?;
    loop {
        http.complete(probe.request(method, path), body).await?;
        probe.mark_served();
        sleep(REQUEST_INTERVAL).await;
    }
}

/// The second request waits for longer than the check does, so only a revocation can end it.
async fn http_poll(probe: Probe, path: &str) -> Result<()> {
    let mut http = probe.http(&probe.ports.client).await?;
    for wait in ["1ms", "10m"] {
        http.complete(probe.request("GET", &format!("/v1/topics/{READ}/{path}?wait={wait}")), "").await?;
        probe.mark_served();
    }
    bail!("the long poll returned early")
}

async fn server_sent(probe: Probe) -> Result<()> {
    let request = probe.request("GET", &format!("/v1/topics/{READ}/events")).header("accept", "text/event-stream");
    let mut response = probe.http(&probe.ports.client).await?.begin(request, "").await?;
    let mut read = Vec::new();
    probe.mark_served();
    while let Some(frame) = response.frame().await {
        read.extend(frame?.into_data().unwrap_or_default());
        check_text(&read)?;
    }
    Ok(())
}

async fn socket(probe: Probe, path: &str) -> Result<()> {
    let request = probe.request("GET", &format!("/v1/topics/{READ}/{path}"));
    let request = request.header("connection", "upgrade").header("upgrade", "websocket");
    let request = request.header("sec-websocket-version", "13").header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==");
    let response = probe.http(&probe.ports.client).await?.begin(request, "").await?;
    let mut socket = TokioIo::new(hyper::upgrade::on(response).await?);
    let mut read = Vec::new();
    probe.mark_served();
    // Server frames are not masked, so their text can be searched directly.
    while socket.read_buf(&mut read).await? > 0 {
        check_text(&read)?;
    }
    Ok(())
}

async fn http_call(probe: Probe) -> Result<()> {
    let request = probe.request("GET", &format!("/vault/{}", mark(&probe))).header("weft-timeout", "10m");
    probe.http(&probe.ports.client).await?.complete(request, "").await
}

fn text(text: &'static str) -> Tree {
    Tree::Bytes(text.into())
}

async fn thrift_publish(probe: Probe) -> Result<()> {
    let mut thrift = probe.thrift().await?;
    loop {
        thrift.call("Weft:publish", vec![(1, text(WRITTEN)), (2, Tree::Struct(vec![(2, text("v"))]))]).await?;
        probe.mark_served();
        sleep(REQUEST_INTERVAL).await;
    }
}

/// Like `http_poll`. `wait_field` is the field ID of `wait_ms` in the method's request.
async fn thrift_poll(probe: Probe, method: &str, group: Option<&'static str>, wait_field: i16) -> Result<()> {
    let mut thrift = probe.thrift().await?;
    for wait_ms in [1, 300_000] {
        let mut request = vec![(1, text(READ)), (wait_field, Tree::I32(wait_ms))];
        request.extend(group.map(|group| (2, text(group))));
        thrift.call(method, vec![(1, Tree::Struct(request))]).await?;
        probe.mark_served();
    }
    bail!("the long poll returned early")
}

async fn thrift_call(probe: Probe, service: &str) -> Result<()> {
    probe.thrift().await?.call(&format!("{service}:{}", mark(&probe)), Vec::new()).await
}

async fn browse(probe: Probe, method: &str, path: &str, form: &'static str) -> Result<()> {
    let mut http = probe.http(&probe.ports.admin).await?;
    loop {
        match http.complete(probe.browse(method, path), form).await {
            // A request that was in flight when its role was revoked is rejected at a later stage, with another status
            // than the next one.
            Err(error) if error.downcast_ref() == Some(&DENIED) => {
                probe.http(&probe.ports.admin).await?.complete(probe.browse(method, path), form).await?;
                bail!("served again after a refusal");
            }
            result => result?,
        }
        probe.mark_served();
        sleep(REQUEST_INTERVAL).await;
    }
}
