//! Definitions in a manifest: messages of the API in protobuf's JSON, so that people can read them and other versions, too.

use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor};
use serde_json::Value;
use weft_proto::v1;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(v1::DESCRIPTORS).expect("the descriptors are of this build"));

/// A message whose name is known.
pub(crate) trait Named: Message + Default {
    /// Its name in `weft.v1`.
    const NAME: &'static str;
}

macro_rules! named {
    ($($message:ident),*) => { $(impl Named for v1::$message { const NAME: &'static str = stringify!($message); })* };
}
named!(ConfigureServiceRequest, ConfigureTopicRequest, Grant, Group, GroupCursor, Handler, Quota, Role);
named!(Schedule, Schema, Service, Topic);

fn descriptor<M: Named>() -> MessageDescriptor {
    POOL.get_message_by_name(&format!("weft.v1.{}", M::NAME)).expect("the API has this message")
}

/// A message as JSON. What is 0, false or empty is left out.
pub(crate) fn write<M: Named>(message: &M) -> Value {
    let mut dynamic = DynamicMessage::new(descriptor::<M>());
    dynamic.transcode_from(message).expect("its descriptor says how it is encoded");
    serde_json::to_value(&dynamic).expect("messages of the API have a JSON form")
}

/// The message that JSON holds; fields that it does not have are passed over. So the settings of a topic are also the request that
/// sets them.
///
/// # Errors
/// What is wrong with it.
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
        let change: v1::ConfigureTopicRequest = read(&json).expect("what it does not know is passed over");
        assert_eq!((change.name.as_str(), change.dedup_window_ms), ("orders", Some(500)));
        assert!(read::<v1::Topic>(&serde_json::json!({"partitions": "many"})).is_err());
    }
}
