//! Search results: the events that match a key or a filter, and how far the search went.

use std::collections::BTreeMap;

use http::StatusCode;
use maud::{Html, html};
use weft_cluster_base::filter::Filter;
use weft_cluster_base::hashing::partition_with;
use weft_proto::v1::{Event, PartitionDescription};

use super::{events, previewed};
use crate::backend::BrowseStart;
use crate::query::Query;
use crate::search::{BYTES_MAX, DURATION_MAX, EVENTS_MAX, PartitionSearch, Search};
use crate::table::Table;
use crate::{Console, PageError, show};

/// Returns whether the request is a search.
pub(in crate::pages) fn is_requested(query: &Query) -> bool {
    !query.get("key").is_empty() || !query.get("filter").trim().is_empty()
}

/// Runs the search, which goes back no further than `from`, and renders its results.
pub(super) async fn results(
    console: &Console,
    query: &Query,
    topic: &str,
    partition: Option<u32>,
    from: &BrowseStart,
) -> Result<Html, PageError> {
    let key = query.get("key").as_bytes();
    let filter = Filter::parse_any(query.get("filter").trim());
    let filter = filter.map_err(|error| PageError::invalid(error.to_string()))?;
    let predicate =
        |event: &Event| (key.is_empty() || event.key == key) && filter.as_ref().is_none_or(|it| it.matches(event));
    let cursor = parse_cursor(query.get("before"))?;

    let description = console.backend().topic(query.namespace(), topic).await?;
    let partitioner = description.topic.unwrap_or_default().partitioner();
    let mut described = description.partitions;
    let count = described.len() as u32;
    if let Some(partition) = partition.filter(|partition| *partition >= count) {
        return Err(PageError::invalid(format!("Partition {partition} does not exist: the topic has {count}")));
    }
    let only = partition.or_else(|| (!key.is_empty()).then(|| partition_with(partitioner, key, count)));
    described.retain(|it| only.is_none_or(|only| it.partition == only));
    described.retain(|it| cursor.is_empty() || cursor.contains_key(&it.partition));
    let partitions = described.iter().map(|it| unsearched(it, from, &cursor)).collect::<Result<_, _>>()?;
    let since_ms = if let BrowseStart::Time(since_ms) = from { *since_ms } else { i64::MIN };

    let mut search = Search { namespace: query.namespace(), topic, predicate: &predicate, since_ms, partitions };
    let matches = search.run(console.backend()).await?;
    let matches: Vec<_> =
        matches.into_iter().map(|it| previewed(console, query, topic, it)).collect::<Result<_, _>>()?;
    Ok(html! {
        (summary(query, matches.len(), &search.partitions, only))
        @if !matches.is_empty() { (events(query, topic, matches, console.backend().now_ms())) }
        p.faint {
            "A search stops after about " (show::counted(EVENTS_MAX, "event")) ", " (BYTES_MAX >> 20) " MiB or "
            (DURATION_MAX.as_secs()) " seconds, or when its page is full."
        }
        details {
            summary { "Offsets searched" }
            (ranges(query, search.partitions))
        }
    })
}

/// Returns the part of a partition that is still to be searched.
fn unsearched(
    described: &PartitionDescription,
    from: &BrowseStart,
    cursor: &BTreeMap<u32, u64>,
) -> Result<PartitionSearch, PageError> {
    let partition = described.partition;
    let Some((start, end)) = described.start_offset.zip(described.end_offset) else {
        let message =
            format!("The owner of partition {partition} did not respond. Try again, or choose another partition");
        return Err(PageError::new(StatusCode::SERVICE_UNAVAILABLE, message));
    };
    let first = if let BrowseStart::Offsets(offsets) = from { offsets.get(&partition).copied() } else { None };
    let below = cursor.get(&partition).map_or(end, |below| end.min(*below));
    Ok(PartitionSearch::new(partition, start.max(first.unwrap_or(0))..below, described.gaps.clone()))
}

/// Parses `PARTITION-OFFSET_PARTITION-OFFSET`: the offsets below which a search continues.
fn parse_cursor(text: &str) -> Result<BTreeMap<u32, u64>, PageError> {
    let position = |position: &str| {
        let (partition, offset) = position.split_once('-')?;
        Some((partition.parse().ok()?, offset.parse().ok()?))
    };
    let cursor: Option<_> = text.split_terminator('_').map(position).collect();
    cursor.ok_or_else(|| PageError::invalid("The search position in this link is invalid. Search again"))
}

fn summary(query: &Query, matches: usize, partitions: &[PartitionSearch], only: Option<u32>) -> Html {
    let searched = partitions.iter().map(PartitionSearch::searched).sum();
    let remaining: u64 = partitions.iter().map(PartitionSearch::unsearched).sum();
    let unfinished = partitions.iter().filter(|it| !it.remaining.is_empty());
    let cursor: Vec<String> = unfinished.map(|it| format!("{}-{}", it.partition, it.remaining.end)).collect();
    html! {
        p.note role="status" {
            (show::count(matches as u64)) @if matches == 1 { " match" } @else { " matches" }
            " in " @if query.get("before").is_empty() { "the newest " } @else { "the next " }
            (show::counted(searched, "event"))
            @if let Some(partition) = only { " of partition " (partition) }
            @if remaining == 0 { ". The search is complete." } @else {
                ". Not searched yet: " (show::counted(remaining, "older event")) ". "
                a rel="next" href=(query.with(&[("before", &cursor.join("_"))])) { "Search older events" }
            }
        }
    }
}

fn ranges(query: &Query, partitions: Vec<PartitionSearch>) -> Html {
    let searched = |it: &PartitionSearch| match it.searched() {
        0 => html! { "none" },
        _ => html! { (it.remaining.end) " to " (it.began_below - 1) },
    };
    Table::new("Offsets searched")
        .plain("partition", |it: &PartitionSearch| html! { (it.partition) })
        .plain("offsets", searched)
        .count("not searched", |it| Some(it.unsearched()))
        .render_all(query, partitions)
}
