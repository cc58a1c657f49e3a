//! The queued calls of a service.

use maud::{Html, html};
use weft_cluster_registry::registry::{CALL_QUEUE_GROUP, call_queue_topic};
use weft_proto::v1::{GroupCursor, Service};

use crate::pages::{facts, plain, to};
use crate::query::Query;
use crate::{Console, show};

/// Returns the section, or `None` if the service has no queue.
pub(super) async fn section(console: &Console, query: &Query, service: &Service) -> Option<Html> {
    service.policies.iter().filter_map(|policy| policy.durable.as_ref()).find(|durable| !durable.queue_disabled)?;
    let topic = call_queue_topic(&service.name);
    let group = console.backend().group(&service.namespace, &topic, CALL_QUEUE_GROUP).await.ok();
    let cursors = group.as_ref().map_or(&[][..], |group| &group.cursors);
    let total = |of: fn(&GroupCursor) -> u64| match cursors {
        [] => plain(show::UNKNOWN),
        _ => plain(show::count(cursors.iter().map(of).sum())),
    };
    let is_paused = group.as_ref().and_then(|it| it.group.as_ref()?.settings.as_ref()).is_some_and(|it| it.paused());
    let state = match service.instances_healthy {
        _ if is_paused => "paused",
        0 => "waiting for an instance",
        _ => "running",
    };
    Some(html! {
        h2 { "Queued calls" }
        (facts(&[
            ("Queue", plain(state)),
            ("Waiting", total(|cursor| cursor.lag.saturating_sub(cursor.in_flight))),
            ("In progress", total(|cursor| cursor.in_flight)),
        ]))
        p { (to(query, &["services", &service.name, "queue"], "List the queued calls")) }
        p { (to(query, &["groups", &topic, CALL_QUEUE_GROUP], "Backlog and rates of the queue")) }
    })
}
