//! A topic's newest events, or those that match a key or a filter, and how far the search went.

use std::collections::BTreeMap;

use http::StatusCode;
use maud::{Html, html};
use weft_cluster_base::filter::Filter;
use weft_cluster_base::history;
use weft_proto::v1::{Event, PartitionDescription};

use super::{Position, events, previewed, silent_note};
use crate::form::{format_offsets, parse_offsets};
use crate::query::Query;
use crate::search::{BYTES_MAX, DURATION_MAX, EVENTS_MAX, PartitionSearch, Search};
use crate::table::{ROWS_MAX, Table};
use crate::{Console, PageError, StoredEvent, show};

/// Returns whether the request is a search.
pub(in crate::pages) fn is_requested(query: &Query) -> bool {
    !query.get("key").is_empty() || !query.get("filter").trim().is_empty()
}

/// The key and the filter of a search. Either may be absent.
pub(in crate::pages) struct Criteria<'a> {
    key: &'a [u8],
    filter: Option<Filter>,
}

impl Criteria<'_> {
    pub(in crate::pages) fn of(query: &Query) -> Result<Criteria<'_>, PageError> {
        let filter =
            Filter::parse_any(query.get("filter").trim()).map_err(|error| PageError::invalid(error.to_string()))?;
        Ok(Criteria { key: query.get("key").as_bytes(), filter })
    }

    pub(in crate::pages) fn matches(&self, event: &Event) -> bool {
        (self.key.is_empty() || event.key == self.key) && self.filter.as_ref().is_none_or(|it| it.matches(event))
    }
}

/// The fields that [`Criteria::of`] reads.
pub(in crate::pages) fn criteria_fields(query: &Query) -> Html {
    html! {
        label { "Key" input type="search" name="key" value=(query.get("key")); }
        label.grow { "Filter" input name="filter" value=(query.get("filter")) placeholder="type = order.placed and header.tenant = acme"; }
    }
}

/// Returns the `count` newest events of the partitions whose owners have responded.
pub(in crate::pages) async fn newest(
    console: &Console,
    query: &Query,
    topic: &str,
    partitions: &[PartitionDescription],
    count: usize,
) -> Result<Vec<StoredEvent>, PageError> {
    let last = |it: &PartitionDescription| {
        PartitionSearch::new(it, history::step_back(it.end_offset(), count as u64, &it.gaps)..u64::MAX)
    };
    let partitions = partitions.iter().filter_map(last).collect();
    let namespace = query.namespace();
    let mut search =
        Search { namespace, topic, predicate: &|_| true, since_ms: i64::MIN, page_size: count, partitions };
    Ok(search.run(console.backend()).await?)
}

/// Runs the search, which goes back no further than `from`, and renders its results. It reads all `described` partitions even for a
/// key, because clients choose a key's partition in different ways.
pub(super) async fn results(
    console: &Console,
    query: &Query,
    topic: &str,
    mut described: Vec<PartitionDescription>,
    from: Position,
) -> Result<Html, PageError> {
    let criteria = Criteria::of(query)?;
    let cursor = parse_offsets(query.get("before"))?;
    described.retain(|it| cursor.is_empty() || cursor.contains_key(&it.partition));
    let mut partitions = Vec::new();
    let mut silent = BTreeMap::new();
    for it in &described {
        let below = cursor.get(&it.partition).copied().unwrap_or(u64::MAX);
        if let Some(partition) = PartitionSearch::new(it, from.offset.unwrap_or(0)..below) {
            partitions.push(partition);
        } else {
            silent.insert(it.partition, below);
        }
    }
    if partitions.is_empty() && !silent.is_empty() {
        return Err(PageError::new(StatusCode::SERVICE_UNAVAILABLE, "The partition owners did not respond. Try again"));
    }

    let mut search = Search {
        namespace: query.namespace(),
        topic,
        predicate: &|event| criteria.matches(event),
        since_ms: from.since_ms.unwrap_or(i64::MIN),
        page_size: ROWS_MAX,
        partitions,
    };
    let matches = search.run(console.backend()).await?;
    let matches: Vec<_> =
        matches.into_iter().map(|it| previewed(console, query, topic, it)).collect::<Result<_, _>>()?;
    Ok(html! {
        (silent_note(silent.len()))
        (summary(query, matches.len() as u64, &search.partitions, silent, from.partition))
        @if !matches.is_empty() { (events(query, topic, matches, console.backend().now_ms())) }
        @if is_requested(query) {
            @if described.iter().any(|it| it.delayed() > 0) {
                @let criteria = [("key", query.get("key")), ("filter", query.get("filter"))];
                p { "Delayed events are not stored yet. " a href=(query.link_with(&["topics", topic, "delayed"], &criteria)) { "Search the delayed events" } }
            }
            p.faint {
                "A search stops after about " (show::counted(EVENTS_MAX, "event")) ", " (BYTES_MAX >> 20) " MiB or "
                (DURATION_MAX.as_secs()) " seconds, or when its page is full."
            }
            details {
                summary { "Offsets searched" }
                (ranges(query, search.partitions))
            }
        }
    })
}

/// `silent` has the offsets below which the partitions without a response are still to be searched.
fn summary(
    query: &Query,
    matches: u64,
    partitions: &[PartitionSearch],
    silent: BTreeMap<u32, u64>,
    only: Option<u32>,
) -> Html {
    let searched = partitions.iter().map(PartitionSearch::searched).sum();
    let remaining: u64 = partitions.iter().map(PartitionSearch::unsearched).sum();
    let is_complete = remaining == 0 && silent.is_empty();
    let unfinished = partitions.iter().filter(|it| !it.remaining.is_empty()).map(|it| (it.partition, it.remaining.end));
    let next = query.with(&[("before", &format_offsets(unfinished.chain(silent)))]);
    let which = if query.get("before").is_empty() { "newest" } else { "next" };
    let within = only.map(|partition| format!(" of partition {partition}")).unwrap_or_default();
    html! {
        @if is_requested(query) {
            p.note role="status" {
                (show::count(matches)) @if matches == 1 { " match" } @else { " matches" }
                " in the " (which) " " (show::counted(searched, "event")) (within) ". "
                @if remaining > 0 { "Not searched yet: " (show::counted(remaining, "event")) ". " }
                @if is_complete { "The search is complete." } @else { a rel="next" href=(next) { "Search older events" } }
            }
        } @else if matches == 0 && is_complete {
            p { "No events." }
        } @else {
            nav.pager aria-label="Pages" {
                span { "The " (which) " " (show::count(matches)) " of " (show::counted(matches + remaining, "event")) (within) }
                @if !is_complete { a rel="next" href=(next) { "Older →" } }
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
