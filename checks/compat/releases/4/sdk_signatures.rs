//! Names the public API that release 4 added to the Rust SDK. The files of earlier releases name the rest.

#![allow(dead_code)]

use std::fmt::Debug;
use std::future::{Ready, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::Either;
use weft_sdk::calls::{CallResponse, CallState, QueuedCall, SubmitCallRequest};
use weft_sdk::kafka_transactions::{KafkaTransaction, KafkaTransactionState};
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
