//! The data of events in the format that a reader or its group wants. The log keeps what was published; the topic's newest schema says
//! what that is.

use prost::Message;
use weft_cluster::ids::TopicId;
use weft_formats::convert::{Accept, convert};
use weft_proto::internal::v1::PushRequest;
use weft_proto::v1::Event;

use super::Sessions;
use super::polled::{Named, event};

/// The header that says why data is not in the format that was asked for.
const WHY_KEPT: &str = "conversionerror";

impl Sessions {
    /// What the settings of a group say now; `None`: data as it was published.
    pub(crate) fn accept_of(&self, topic: &Named, group: &str) -> Option<Accept> {
        let view = self.inner.forward.view();
        let topic = TopicId(view.registry.topic(&topic.namespace, &topic.name)?.id);
        let accept = view.registry.group(topic, group)?.settings.as_ref()?.accept();
        Accept::parse(accept).ok().filter(|_| !accept.is_empty())
    }

    /// An event of a topic with its data in a format that is accepted, or as it was and with the reason.
    pub(crate) fn converted(&self, topic: &Named, mut event: Event, accept: Option<&Accept>) -> Event {
        let schema = self.described(topic);
        if let Some(schema) = &schema {
            schema.name_content(&mut event);
        }
        let Some(accept) = accept else { return event };
        let message = schema.as_ref().and_then(|schema| schema.message());
        let converted = convert(&event.data, &event.datacontenttype, accept, message);
        (event.data, event.datacontenttype) = (converted.data, converted.content_type);
        if let Some(why) = converted.kept {
            event.headers.insert(WHY_KEPT.to_owned(), why);
        }
        event
    }

    /// Gives events for a handler the format of their group, if it has one.
    pub(crate) fn convert_pushed(&self, request: &mut PushRequest) {
        let topic = Named { namespace: request.namespace.clone(), name: request.topic.clone() };
        let Some(accept) = self.accept_of(&topic, &request.group) else { return };
        for pushed in &mut request.events {
            // What cannot be read goes on as it is: its handler says so.
            if let Ok(read) = event(pushed.event.clone()) {
                pushed.event = self.converted(&topic, read, Some(&accept)).encode_to_vec().into();
            }
        }
    }
}
