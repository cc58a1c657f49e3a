//! Generates a JSON template of a message, for users to fill in.

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};

use crate::write;

/// Maximum number of fields in an example, including nested ones. The rest are omitted.
const FIELDS_MAX: usize = 200;
/// Maximum nesting of messages.
const DEPTH_MAX: usize = 6;
/// Dynamically typed messages, whose default value has no JSON form.
const OPEN: [&str; 2] = ["google.protobuf.Any", "google.protobuf.Value"];

/// Returns one line of JSON with the message's fields at their default values. Repeated message fields have one
/// element, and a oneof shows its first field. `read` accepts the result.
pub fn example(of: &MessageDescriptor) -> String {
    let mut left = FIELDS_MAX;
    let message = filled(of, &mut Vec::new(), &mut left);
    // `filled` omits the known types without a JSON form. If another one fails, fall back to an empty message.
    write(&message).map_or_else(|_| "{}".to_owned(), |json| String::from_utf8_lossy(&json).into_owned())
}

/// Builds the example. `above` holds the enclosing message types, to cut off recursion.
fn filled(of: &MessageDescriptor, above: &mut Vec<MessageDescriptor>, left: &mut usize) -> DynamicMessage {
    let mut message = DynamicMessage::new(of.clone());
    above.push(of.clone());
    for field in of.fields().filter(is_shown) {
        if *left == 0 {
            break;
        }
        *left -= 1;
        let value = match field.kind() {
            Kind::Message(inner) if OPEN.contains(&inner.full_name()) || above.contains(&inner) => continue,
            Kind::Message(_) if above.len() == DEPTH_MAX => continue,
            Kind::Message(inner) => Value::Message(filled(&inner, above, left)),
            _ if field.is_list() => continue,
            _ => Value::default_value_for_field(&field),
        };
        message.set_field(&field, if field.is_list() { Value::List(vec![value]) } else { value });
    }
    above.pop();
    message
}

/// Skips maps, which are written even when empty, and all but the first field of a oneof.
fn is_shown(field: &FieldDescriptor) -> bool {
    let is_first = |first: Option<FieldDescriptor>| first.is_some_and(|first| first.number() == field.number());
    !field.is_map() && field.containing_oneof().is_none_or(|oneof| is_first(oneof.fields().next()))
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;
    use serde_json::{Value, json};
    use weft_proto::v1;

    use super::*;
    use crate::read;

    #[test]
    fn an_example_has_the_fields_and_is_a_message() {
        let pool = DescriptorPool::decode(v1::DESCRIPTORS).expect("good descriptors");
        let of = |name: &str| pool.get_message_by_name(name).expect("a message");
        let shown: Value = serde_json::from_str(&example(&of("weft.v1.PublishRequest"))).expect("JSON");
        assert_eq!(shown["topic"], "");
        assert_eq!(shown["events"][0]["headers"], json!({}), "{shown}");
        let schedule: Value = serde_json::from_str(&example(&of("weft.v1.Schedule"))).expect("JSON");
        let whens = ["cron", "everyMs", "atMs"].iter().filter(|name| schedule.get(name).is_some());
        assert_eq!(whens.count(), 1, "exactly one field of the oneof: {schedule}");
        let own = pool.all_messages().filter(|it| it.package_name() == "weft.v1" && !it.is_map_entry());
        for message in own {
            let shown = example(&message);
            assert!(read(&message, shown.as_bytes()).is_ok(), "{}: {shown}", message.full_name());
        }
    }

    #[test]
    fn example_of_a_recursive_message_is_finite() {
        let of = DescriptorPool::global().get_message_by_name("google.protobuf.DescriptorProto").expect("known");
        let shown = example(&of);
        assert!(shown.len() < 20_000 && read(&of, shown.as_bytes()).is_ok(), "{shown}");
    }
}
