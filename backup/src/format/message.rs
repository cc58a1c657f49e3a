//! Stores API messages in a manifest as protobuf JSON, which both people and other Weft versions can read.

use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor};
use serde_json::Value;
use weft_proto::v1;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(v1::DESCRIPTORS).expect("the descriptors are of this build"));

/// A message whose descriptor can be looked up by name.
pub(crate) trait Named: Message + Default {
    /// Its name in `weft.v1`.
    const NAME: &'static str;
}

macro_rules! named {
    ($($message:ident),*) => { $(impl Named for v1::$message { const NAME: &'static str = stringify!($message); })* };
}
named!(ConfigureServiceRequest, ConfigureTopicRequest, Grant, Group, GroupCursor, Handler, Quota, Role);
named!(CutSchedule, MirrorBounds, OffsetHistory, SavedToken, Schedule, Schema, Service, Topic);

fn descriptor<M: Named>() -> MessageDescriptor {
    POOL.get_message_by_name(&format!("weft.v1.{}", M::NAME)).expect("the API has this message")
}

/// Converts a message to JSON, omitting fields that are 0, false or empty.
pub(crate) fn write<M: Named>(message: &M) -> Value {
    let mut dynamic = DynamicMessage::new(descriptor::<M>());
    dynamic.transcode_from(message).expect("the message matches its descriptor");
    serde_json::to_value(&dynamic).expect("messages of the API have a JSON form")
}

/// Converts JSON to a message, ignoring unknown fields. A saved `Topic` can therefore be read as a
/// `ConfigureTopicRequest`.
///
/// # Errors
/// A field has an invalid value.
pub(crate) fn read<M: Named>(json: &Value) -> Result<M, String> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let dynamic = DynamicMessage::deserialize_with_options(descriptor::<M>(), json.clone(), &options);
    let dynamic = dynamic.map_err(|error| format!("{} is not readable: {error}", M::NAME))?;
    dynamic.transcode_to().map_err(|error| format!("{} is not readable: {error}", M::NAME))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topics_settings_are_the_request_that_sets_them() {
        let topic = v1::Topic { id: 7, name: "orders".into(), dedup_window_ms: 500, ..v1::Topic::default() };
        let json = write(&topic);
        assert_eq!(read::<v1::Topic>(&json), Ok(topic));
        let change: v1::ConfigureTopicRequest = read(&json).expect("unknown fields are ignored");
        assert_eq!((change.name.as_str(), change.dedup_window_ms), ("orders", Some(500)));
        assert!(read::<v1::Topic>(&serde_json::json!({"partitions": "many"})).is_err());
    }
}
