//! Lists a group's running and retrying events across its partitions.

use std::time::Duration;

use tokio::time::Instant;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::names::namespace_or_default;
use weft_host::BoxFuture;
use weft_proto::internal::v1::{GroupStat, PendingQuery};
use weft_proto::v1::{Error, ErrorCode, ListPendingEventsRequest, ListPendingEventsResponse, Permission};

use super::TopicAdmin;
use super::groups::{check, find, group_stat};

const PAGE_EVENTS_DEFAULT: u32 = 100;
/// The leader reads each listed event for its key.
const PAGE_EVENTS_MAX: u32 = 500;
/// A page ends after the partition in which this time has passed.
const PAGE_TIME_MAX: Duration = Duration::from_secs(2);

impl TopicAdmin {
    /// Returns one page of a group's running and retrying events, by partition and offset.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `PERMISSION_DENIED`, `UNKNOWN_TOPIC` or `UNKNOWN_GROUP`.
    pub fn pending_events<'a>(
        &'a self,
        caller: &'a Caller,
        request: ListPendingEventsRequest,
    ) -> BoxFuture<'a, Result<ListPendingEventsResponse, Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let ListPendingEventsRequest { topic, namespace, group, failed_only, page_size, page_token } = request;
            check(&namespace, &topic, &group)?;
            // Keys and errors are derived from the events' data.
            self.store.check(caller, Permission::Read, Resource::Topic(namespace_or_default(&namespace), &topic))?;
            let (first_partition, first_offset) = parse_page_token(&page_token)?;
            let page_size = if page_size == 0 { PAGE_EVENTS_DEFAULT } else { page_size.min(PAGE_EVENTS_MAX) };
            let registry = self.store.with(|registry| find(registry, &namespace, &topic, &group).is_ok()).await?;
            let (topic, group) = find(&registry, &namespace, &topic, &group)?;

            let stats = self.stats(caller, topic).await;
            let until = Instant::now() + PAGE_TIME_MAX;
            let mut page = ListPendingEventsResponse::default();
            for partition in first_partition..topic.partitions {
                let Some(stat) = stats.get(&partition) else {
                    page.unavailable_partitions.push(partition);
                    continue;
                };
                if !group_stat(stat, group).is_some_and(|stat| has_pending(stat, failed_only)) {
                    continue;
                }
                if partition > first_partition && Instant::now() >= until {
                    page.next_page_token = format!("{partition}-0");
                    break;
                }
                let query = PendingQuery {
                    topic: topic.id,
                    partition,
                    group: group.id,
                    from_offset: if partition == first_partition { first_offset } else { 0 },
                    // The additional event begins the next page.
                    events_max: page_size + 1 - page.events.len() as u32,
                    failed_only,
                };
                match self.owners.pending_events(query).await {
                    Ok(events) => page.events.extend(events),
                    Err(_) => page.unavailable_partitions.push(partition),
                }
                if let Some(next) = page.events.get(page_size as usize) {
                    page.next_page_token = format!("{partition}-{}", next.offset);
                    page.events.truncate(page_size as usize);
                    break;
                }
            }
            Ok(page)
        })
    }
}

fn has_pending(stat: &GroupStat, failed_only: bool) -> bool {
    stat.retrying > 0 || (!failed_only && stat.flow.is_some_and(|flow| flow.in_flight > 0))
}

/// Returns the partition and the offset at which a page begins.
fn parse_page_token(token: &str) -> Result<(u32, u64), Error> {
    if token.is_empty() {
        return Ok((0, 0));
    }
    let position = token.split_once('-').and_then(|(index, offset)| index.parse().ok().zip(offset.parse().ok()));
    position.ok_or_else(|| {
        error(ErrorCode::InvalidArgument, "page_token is invalid: use the previous page's next_page_token")
    })
}
