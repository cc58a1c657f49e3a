//! A topic's events from an offset or a time onwards, oldest first.

use std::collections::BTreeMap;

use maud::{Html, html};
use weft_cluster_base::history;
use weft_proto::v1::{PartitionDescription, Topic};

use super::{Position, events, previewed, silent_note};
use crate::backend::{BrowseRequest, BrowseStart};
use crate::form::{format_offsets, parse_offsets};
use crate::query::Query;
use crate::table::ROWS_MAX;
use crate::{Console, PageError, show};

pub(super) async fn list(
    console: &Console,
    query: &Query,
    topic: &Topic,
    mut partitions: Vec<PartitionDescription>,
    from: Position,
) -> Result<Html, PageError> {
    let mut offsets = parse_offsets(query.get("from"))?;
    if let Some(position) = from.partition.zip(from.offset) {
        offsets.entry(position.0).or_insert(position.1);
    } else if let Some(since_ms) = from.since_ms {
        let mut first = console.backend().offsets_at(topic, since_ms).await;
        first.append(&mut offsets);
        offsets = first;
    }
    let selected = partitions.len();
    partitions.retain(|it| it.end_offset.is_some() && offsets.contains_key(&it.partition));
    let first = |it: &PartitionDescription| offsets[&it.partition].max(it.start_offset());
    let total: u64 = partitions.iter().map(|it| history::count(first(it)..it.end_offset(), &it.gaps)).sum();
    let older = format_offsets(
        partitions.iter().filter(|it| first(it) > it.start_offset()).map(|it| (it.partition, first(it))),
    );

    let starts: BTreeMap<_, _> =
        partitions.iter().filter(|it| first(it) < it.end_offset()).map(|it| (it.partition, first(it))).collect();
    let browse = BrowseRequest {
        namespace: query.namespace(),
        topic: &topic.name,
        from: BrowseStart::Offsets(starts),
        each: ROWS_MAX,
    };
    let mut found = console.backend().browse(browse).await?;
    found.sort_by_key(|stored| (stored.stored_ms, stored.partition, stored.offset));
    found.truncate(ROWS_MAX);
    offsets.extend(found.iter().map(|stored| (stored.partition, stored.offset + 1)));
    let found: Vec<_> =
        found.into_iter().map(|it| previewed(console, query, &topic.name, it)).collect::<Result<_, _>>()?;

    let listed = found.len() as u64;
    Ok(html! {
        (silent_note(selected - partitions.len()))
        nav.pager aria-label="Pages" {
            @if !older.is_empty() {
                a rel="prev" href=(query.with(&[("offset", ""), ("since", ""), ("from", ""), ("before", &older)])) { "← Older" }
            }
            @if listed == 0 { span { "No events at or after this position." } }
            @else { span { "The first " (listed) " of " (show::counted(total.max(listed), "event")) " from this position" } }
            @if 0 < listed && listed < total { a rel="next" href=(query.with(&[("from", &format_offsets(offsets))])) { "Newer →" } }
        }
        @if listed > 0 { (events(query, &topic.name, found, console.backend().now_ms())) }
    })
}
