//! Pins the types of the Rust SDK that `signatures.rs` does not name, by feature.

#![allow(dead_code)]

use std::fmt::Debug;
use std::future::{Ready, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::Either;
use weft_proto::v1::{ListDelayedEventsResponse, SuggestRolesRequest, SuggestedRoles};
use weft_sdk::calls::{CallResponse, CallState, FailedCall, QueuedCall, SubmitCallRequest};
use weft_sdk::kafka_transactions::{KafkaTransaction, KafkaTransactionState};
use weft_sdk::testing::{FakeDelivery, Settlement};
use weft_sdk::traffic::{ListTrialDenialsRequest, TrialDenials};
use weft_sdk::*;

type Handled = Ready<Result<(), HandlerError>>;

fn connection(builder: Builder) -> Result<(), Error> {
    let client: Client = builder.shuffle().on_state_change(|_: ConnectionState, _: Option<&Error>| {}).start()?;
    use ConnectionState::{Closed, Connected, Connecting, Reconnecting};
    let _ = [client.state(), Connecting, Connected, Reconnecting, Closed];
    Ok(())
}

async fn queued_calls(client: Client, _: CallResponse, _: CallState) -> Result<[QueuedCall; 5], Error> {
    let calls: calls::Calls = client.calls();
    Ok([
        calls.submit("", "", Bytes::new()).await?,
        calls.submit_request(SubmitCallRequest::default()).await?,
        calls.get("").await?,
        calls.wait("", Duration::ZERO).await?,
        calls.cancel("").await?,
    ])
}

async fn transactions(client: Client, _: KafkaTransactionState) -> Result<(), Error> {
    let transactions: kafka_transactions::KafkaTransactions = client.kafka_transactions();
    let _: [Vec<KafkaTransaction>; 2] = [transactions.list_open().await?, transactions.list_all().await?];
    transactions.abort("").await.and(transactions.release("").await)
}

async fn locks(store: KeyValue) -> Result<(), Error> {
    let builder: key_value::LockBuilder = store.with_ttl(Duration::ZERO).lock("").holder("");
    let _: Option<key_value::Lock> = builder.try_acquire().await?;
    let lock: Lock = store.lock(Bytes::new()).acquire().await?;
    let _: (u64, bool, ()) = (lock.token(), lock.is_held(), lock.lost().await);
    lock.release().await
}

async fn topics(topics: Topics) -> Result<(Topic, Vec<TruncatedPartition>), Error> {
    Ok((topics.partitions("", 1u32).await?, topics.truncate("", Some(0u32), StartAt::Earliest).await?))
}

async fn outputs(handle: Handle) -> Result<(), Error> {
    let outputs = || -> [Output; 1] { [output("", Event::default())] };
    let _: handlers::HandleResponse = handlers::publish(outputs());
    handle.ack_and_publish(outputs()).and(handle.ack_and_publish_confirmed(outputs()).await)
}

async fn consumers(
    mut consumer: Consumer,
    builder: ConsumerBuilder,
    subscriber: SubscriberBuilder,
) -> Result<(), Error> {
    let _: SubscriberBuilder = subscriber.watch();
    let _: Vec<Delivery> = consumer.next_batch(1usize, Duration::ZERO).await?;
    let switch: &subscriber::PauseSwitch = consumer.pause_switch();
    switch.pause();
    switch.resume();
    let _: bool = switch.is_paused();
    let builder = builder.paused_by(&PauseSwitch::new()).batch(1usize, Duration::ZERO);
    builder.clone().run_batch(|_: Vec<Delivery>| ready(Ok(()))).await?;
    builder.run_batch_until(ready(()), |_: Vec<Delivery>| ready(Ok(()))).await
}

struct Raw;

impl Serializer<Bytes> for Raw {
    fn content_type(&self) -> &str {
        "application/octet-stream"
    }

    fn serialize(&self, value: &Bytes) -> Result<Bytes, HandlerError> {
        Ok(value.clone())
    }

    fn deserialize(&self, data: &Bytes) -> Result<Bytes, HandlerError> {
        Ok(data.clone())
    }
}

fn serializers(
    delivery: Delivery,
) -> Result<Either<Handled, futures::future::Ready<Result<(), HandlerError>>>, HandlerError> {
    let _: Event = Json.event("", &1u32)?;
    let _: u32 = Json.decode(&delivery.event)?;
    let _: Topic = Protobuf.decode(&delivery.event)?;
    Ok(typed(Raw, |_: Bytes, _: Delivery| ready(Ok(())))(delivery))
}

fn traits(
    handles: (Calls, KafkaTransactions, PauseSwitch),
    locks: (LockBuilder, Lock),
    state: ConnectionState,
) -> (impl Clone + Send + Sync, impl Send + Sync, impl Copy + Debug + Eq) {
    (handles, locks, state)
}

async fn failed_calls(calls: calls::Calls) -> Result<(Vec<FailedCall>, QueuedCall), Error> {
    Ok((calls.list_failed("").await?, calls.redrive("").await?))
}

async fn placement(client: Client, _: MoveProgress) -> Result<PlacementSettings, Error> {
    let () = client.cluster().move_replica(0u32, "", "").await?;
    client.cluster().configure_placement(PlacementSettings::default()).await
}

async fn operations(client: Client) -> Result<SuggestedRoles, Error> {
    let () = client.topics().accept_loss("", 0u32, 0u64..=1).await?;
    let _: weft_proto::v1::RestoreProgress = client
        .backups()
        .call("", weft_proto::v1::MirrorPartitionRequest::default(), |mut api, request| async move {
            api.mirror_partition(request).await
        })
        .await?;
    client.traffic().suggest_roles(SuggestRolesRequest::default()).await
}

async fn connector(connector: Connector, token: Token) -> std::io::Result<(Box<dyn Io>, Token)> {
    Ok((connector.open("").await?, token.refreshed(Duration::ZERO)))
}

async fn deletions(delivery: Delivery) -> Result<(), HandlerError> {
    route_deletions(|_: Delivery| ready(Ok(())), |_: Delivery| ready(Ok(())))(delivery).await
}

async fn maintenance(builder: Builder, _: ScrubPass) -> Result<TrialDenials, Error> {
    let client = builder.ignore_redirects().start()?;
    let _: CheckNodeStopResponse = client.cluster().check_stop("").await?;
    let _: Vec<NodeScrub> = client.cluster().start_scrub(Some(""), 0u64).await?;
    let _: Vec<NodeScrub> = client.cluster().scrubs(Some("")).await?;
    client.traffic().trial_denials(ListTrialDenialsRequest::default()).await
}

async fn pending_events(groups: Groups, _: PendingEvent, _: FailingEvent) -> Result<[u64; 2], Error> {
    let _: ListPendingEventsResponse = groups.pending(ListPendingEventsRequest::default()).await?;
    let events = [(0u32, 0u64, 0u64)];
    Ok([groups.retry_now("", "", &events).await?, groups.park("", "", &events).await?])
}

async fn delayed_events(schedules: Schedules, _: DelayedEvent) -> Result<bool, Error> {
    let _: Event = replacing(Event::default());
    let _: ListDelayedEventsResponse = schedules.delayed("", "").await?;
    schedules.cancel_id("", "", "").await
}

async fn webhooks(handlers: Handlers, binding: handlers::Binding) -> Result<handlers::Handler, Error> {
    handlers.bind_signed("", "", "", binding, vec![String::new()]).await
}

fn jobs(
    consumer: Consumer,
    builder: ConsumerBuilder,
    subscriber: SubscriberBuilder,
) -> (Vec<String>, ConsumerBuilder, SubscriberBuilder) {
    (consumer.warnings(), builder.prioritize().name("").update_group(), subscriber.update_group())
}

async fn fake_deliveries() -> [Settlement; 3] {
    let (_, fake): (Delivery, FakeDelivery) = FakeDelivery::new("", Event::default());
    let _: (u32, Option<Settlement>) = fake.run(ready(0u32)).await;
    [
        Settlement::Acked { result: Bytes::new(), outputs: vec![Output::default()] },
        Settlement::Nacked { delay: Duration::ZERO, reason: String::new() },
        Settlement::Parked { reason: String::new() },
    ]
}
