//! Typed events: conversion between values and an event's data.

use std::future::Future;

use bytes::Bytes;
use futures::future::{Either, Ready, ready};
use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_proto::v1::Event;

use crate::error::Error;
use crate::subscriber::{Delivery, HandlerError};

/// Converts values of type `T` from and to the data of events. Implement it for formats other than [`Json`] and [`Protobuf`].
///
/// # Examples
///
/// ```
/// use weft_sdk::{Json, Serializer};
///
/// let order = Json.event("customer-7", &vec!["espresso".to_owned()])?;
/// assert_eq!(order.datacontenttype, "application/json");
/// let drinks: Vec<String> = Json.decode(&order)?;
/// assert_eq!(drinks, ["espresso"]);
/// # Ok::<(), weft_sdk::Error>(())
/// ```
pub trait Serializer<T> {
    /// Returns the media type for an event's `datacontenttype`.
    fn content_type(&self) -> &str;

    /// Encodes a value.
    fn serialize(&self, value: &T) -> Result<Bytes, HandlerError>;

    /// Decodes a value.
    fn deserialize(&self, data: &Bytes) -> Result<T, HandlerError>;

    /// Creates an event with a key, and `value` as its data.
    ///
    /// # Errors
    ///
    /// `Invalid` if the value cannot be encoded.
    fn event(&self, key: impl Into<Bytes>, value: &T) -> Result<Event, Error>
    where
        Self: Sized,
    {
        let content_type = self.content_type();
        let data = self.serialize(value);
        let data =
            data.map_err(|error| Error::invalid(format!("cannot encode the value as {content_type}: {error}")))?;
        Ok(Event { datacontenttype: content_type.to_owned(), ..crate::event(key, data) })
    }

    /// Decodes an event's data, whatever its `datacontenttype` is.
    ///
    /// # Errors
    ///
    /// `Invalid` if the data is not an encoded `T`.
    fn decode(&self, event: &Event) -> Result<T, Error> {
        let value = self.deserialize(&event.data);
        value.map_err(|error| Error::invalid(format!("cannot decode the event as {}: {error}", self.content_type())))
    }
}

/// The [`Serializer`] for serde types, as `application/json`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Serializer<T> for Json {
    fn content_type(&self) -> &str {
        "application/json"
    }

    fn serialize(&self, value: &T) -> Result<Bytes, HandlerError> {
        Ok(serde_json::to_vec(value)?.into())
    }

    fn deserialize(&self, data: &Bytes) -> Result<T, HandlerError> {
        Ok(serde_json::from_slice(data)?)
    }
}

/// The [`Serializer`] for prost messages, as `application/protobuf`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Protobuf;

impl<T: prost::Message + Default> Serializer<T> for Protobuf {
    fn content_type(&self) -> &str {
        "application/protobuf"
    }

    fn serialize(&self, value: &T) -> Result<Bytes, HandlerError> {
        Ok(value.encode_to_vec().into())
    }

    fn deserialize(&self, data: &Bytes) -> Result<T, HandlerError> {
        Ok(T::decode(data.clone())?)
    }
}

/// Converts a handler of values into one for [`ConsumerBuilder::run`](crate::ConsumerBuilder::run).
///
/// An event that cannot be decoded is dead-lettered with the reason, because a retry cannot help. A key's deletion has no
/// value, so it is dead-lettered too, unless [`route_deletions`] passes it to another handler.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// use weft_sdk::{Json, typed};
///
/// let handler = typed(Json, |drinks: Vec<String>, _delivery| async move {
///     println!("preparing {drinks:?}");
///     Ok(())
/// });
/// client.consumer(["orders"], "kitchen").run(handler).await
/// # }
/// ```
pub fn typed<T, F>(
    serializer: impl Serializer<T>,
    handler: impl Fn(T, Delivery) -> F,
) -> impl Fn(Delivery) -> Either<F, Ready<Result<(), HandlerError>>>
where
    F: Future<Output = Result<(), HandlerError>>,
{
    move |delivery| match value_of(&serializer, &delivery.event) {
        Ok(value) => Either::Left(handler(value, delivery)),
        Err(error) => {
            delivery.handle.park(error.to_string());
            Either::Right(ready(Err(error.into())))
        }
    }
}

fn value_of<T>(serializer: &impl Serializer<T>, event: &Event) -> Result<T, Error> {
    if is_deletion(event) {
        return Err(Error::invalid("the event is a key's deletion, which has no value: use route_deletions"));
    }
    serializer.decode(event)
}

/// Returns a handler that passes the deletions of keys to `on_delete`, and all other events to `handler`.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// use weft_sdk::{Json, route_deletions, typed};
///
/// let store = typed(Json, |cents: u32, delivery| async move {
///     println!("{:?} costs {cents}", delivery.event.key);
///     Ok(())
/// });
/// let handler = route_deletions(store, |delivery| async move {
///     println!("{:?} is no longer sold", delivery.event.key);
///     Ok(())
/// });
/// client.consumer(["prices"], "menu").run(handler).await
/// # }
/// ```
pub fn route_deletions<F, D>(
    handler: impl Fn(Delivery) -> F,
    on_delete: impl Fn(Delivery) -> D,
) -> impl Fn(Delivery) -> Either<F, D>
where
    F: Future<Output = Result<(), HandlerError>>,
    D: Future<Output = Result<(), HandlerError>>,
{
    move |delivery| match is_deletion(&delivery.event) {
        true => Either::Right(on_delete(delivery)),
        false => Either::Left(handler(delivery)),
    }
}

fn is_deletion(event: &Event) -> bool {
    event.data.is_empty() && event.r#type == weft_batch::TOMBSTONE
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::{ErrorCode, Topic};

    use super::*;
    use crate::testing::{FakeDelivery, Settlement};

    #[tokio::test]
    async fn a_deletion_is_dead_lettered_even_if_empty_data_decodes() {
        let handler = typed(Protobuf, |_: Topic, _| ready(Ok(())));
        let (deletion, fake) = FakeDelivery::new("prices", crate::tombstone("tea"));
        let (_, settlement) = fake.run(handler(deletion)).await;
        assert!(matches!(settlement, Some(Settlement::Parked { reason }) if reason.contains("route_deletions")));
    }

    #[test]
    fn protobuf_round_trips_and_other_data_is_invalid() {
        let topic = Topic { name: "orders".into(), partitions: 3, ..Topic::default() };
        let event = Protobuf.event("k", &topic).expect("any message can be encoded");
        assert_eq!(event.datacontenttype, "application/protobuf");
        assert_eq!(Serializer::<Topic>::decode(&Protobuf, &event).ok(), Some(topic));
        let error = Serializer::<u32>::decode(&Json, &event).expect_err("it is not JSON");
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
    }
}
