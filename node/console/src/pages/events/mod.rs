//! Stored events: a list from any offset or time, a search, and one event in full.

mod forward;
mod search;

use http::StatusCode;
use maud::{Html, html};

use super::{Page, facts, namespaces, plain, problem_note, why};
use crate::backend::{BrowseRequest, BrowseStart, StoredEvent};
use crate::form::{parse_number, parse_time};
use crate::query::Query;
use crate::table::Table;
use crate::{Console, PageError, show};

pub(super) use search::{Criteria, criteria_fields, is_requested as is_search, newest};

/// The parameters of the list's form.
pub(super) const FIELDS: [&str; 7] = ["key", "filter", "partition", "offset", "since", "format", "before"];
/// Maximum number of characters of an event's data in a list.
const PREVIEW: usize = 120;
/// Maximum number of bytes of an event's data on its own page.
const SHOWN_MAX: usize = 64 << 10;

/// The display formats of event data: the value of the `format` parameter, its label, and the media type to convert to.
const FORMATS: [(&str, &str, Option<&str>); 7] = [
    ("", "automatic", None),
    ("published", "as published", Some("*/*")),
    ("json", "JSON", Some("application/json")),
    ("xml", "XML", Some("application/xml")),
    ("msgpack", "MessagePack", Some("application/msgpack")),
    ("cbor", "CBOR", Some("application/cbor")),
    ("protobuf", "protobuf", Some("application/protobuf")),
];

/// Returns the URL of an event's page.
pub(super) fn event_url(query: &Query, topic: &str, partition: u32, offset: u64) -> String {
    link(query, &["topics", topic, "events", &partition.to_string(), &offset.to_string()], &[])
}

/// Returns a URL that preserves the selected format.
fn link(query: &Query, segments: &[&str], params: &[(&str, &str)]) -> String {
    let format = Some(("format", query.get("format"))).filter(|(_, format)| !format.is_empty());
    query.link_with(segments, &params.iter().copied().chain(format).collect::<Vec<_>>())
}

/// Converts an event to the selected format.
fn formatted(console: &Console, query: &Query, topic: &str, stored: StoredEvent) -> Result<StoredEvent, PageError> {
    let format = query.get("format");
    match FORMATS.iter().find(|(value, ..)| *value == format) {
        Some((.., Some(accept))) => {
            let event = console.backend().convert(query.namespace(), topic, stored.event, accept);
            Ok(StoredEvent { event, json: None, ..stored })
        }
        Some(_) => Ok(stored),
        None => Err(PageError::new(
            StatusCode::BAD_REQUEST,
            format!("{format:?} is not a supported format; choose one from the list"),
        )),
    }
}

/// Like [`formatted`], but keeps only as much text as a row shows, because a conversion can multiply an event's size.
fn previewed(console: &Console, query: &Query, topic: &str, stored: StoredEvent) -> Result<StoredEvent, PageError> {
    let mut stored = formatted(console, query, topic, stored)?;
    if let Ok(text) = std::str::from_utf8(&stored.event.data) {
        stored.event.data = text.chars().take(PREVIEW + 1).collect::<String>().into();
    }
    Ok(stored)
}

/// Renders the last fields of a filter form: the namespace, the format selector and the submit button.
fn choice(query: &Query) -> Html {
    html! {
        (namespaces::field(query))
        label { "Format" select name="format" {
            @for (value, name, _) in FORMATS { option value=(value) selected[value == query.get("format")] { (name) } }
        } }
        button.second { "Show" }
    }
}

/// The form that chooses the format of a single event.
pub(super) fn format_form(query: &Query) -> Html {
    html! { form.search method="get" { (choice(query)) } }
}

/// The list's page: its form, followed by `content`.
pub(super) fn framed(query: &Query, topic: &str, content: Html) -> Page {
    let body = html! {
        form.search method="get" role="search" {
            (criteria_fields(query))
            label { "Partition" input.short name="partition" inputmode="numeric" value=(query.get("partition")) placeholder="all"; }
            label { "From offset" input.short name="offset" inputmode="numeric" value=(query.get("offset")); }
            label { "Or stored since (UTC)" input type="datetime-local" name="since" step="1" value=(query.get("since")); }
            (choice(query))
        }
        (content)
    };
    let page = Page::new(format!("Events in {topic}"), body);
    page.with_breadcrumb("Topics", query.link(&["topics"])).with_breadcrumb(topic, query.link(&["topics", topic]))
}

/// The part of a topic that the form selects.
#[derive(Clone, Copy)]
struct Position {
    partition: Option<u32>,
    /// The first offset in `partition`.
    offset: Option<u64>,
    since_ms: Option<i64>,
}

pub(super) async fn page(console: &Console, query: &Query, topic: &str) -> Result<Page, PageError> {
    let from = Position {
        partition: parse_number("Partition", query.get("partition"))?,
        offset: parse_number("Offset", query.get("offset"))?,
        since_ms: parse_time("Stored since", query.get("since"))?,
    };
    if from.offset.is_some() && from.partition.is_none() {
        return Err(PageError::invalid("An offset requires a partition. Enter both"));
    }
    let namespace = query.namespace();
    let described = console.backend().topic(namespace, topic).await?;
    // An empty topic is not read below, but the viewer still needs the permission.
    console
        .backend()
        .browse(BrowseRequest { namespace, topic, from: BrowseStart::Offsets([].into()), each: 0 })
        .await?;
    let mut partitions = described.partitions;
    let count = partitions.len();
    partitions.retain(|it| from.partition.is_none_or(|only| it.partition == only));
    if let (Some(partition), []) = (from.partition, &partitions[..]) {
        return Err(PageError::invalid(format!("Partition {partition} does not exist: the topic has {count}")));
    }

    let content = if is_search(query) || (from.offset.is_none() && from.since_ms.is_none()) {
        search::results(console, query, topic, partitions, from).await?
    } else {
        forward::list(console, query, &described.topic.unwrap_or_default(), partitions, from).await?
    };
    // Live updates would repeat a search every few seconds.
    Ok(Page { live: !is_search(query), ..framed(query, topic, content) })
}

/// Warns that a list lacks the events of `count` partitions.
fn silent_note(count: usize) -> Html {
    let text = format!("The events of {} are missing: no owner responded.", show::counted(count as u64, "partition"));
    html! { @if count > 0 { (problem_note(show::State::Warning, &text)) } }
}

/// A list of events.
pub(super) fn events(query: &Query, topic: &str, events: Vec<StoredEvent>, now: i64) -> Html {
    let link = |it: &StoredEvent| {
        html! { a href=(event_url(query, topic, it.partition, it.offset)) { (it.partition) "/" (it.offset) } }
    };
    let data = |it: &StoredEvent| html! { span.mono { (show::line(it.readable(), PREVIEW)) } };
    Table::new("Events")
        .plain("event", link)
        .text("stored", |it: &StoredEvent| format!("{:020}", it.stored_ms), move |it| show::ago(it.stored_ms, now))
        .text("key", |it| show::line(&it.event.key, PREVIEW), |it| plain(show::line(&it.event.key, 40)))
        .text("type", |it| it.event.r#type.clone(), |it| plain(&it.event.r#type))
        .plain("data", data)
        .render(query, events)
}

/// Returns the page of one event.
pub(super) async fn one(
    console: &Console,
    query: &Query,
    topic: &str,
    partition: &str,
    offset: &str,
) -> Result<Page, PageError> {
    let missing = || PageError::new(StatusCode::NOT_FOUND, format!("Topic {topic} has no event {partition}/{offset}"));
    let (Ok(partition_number), Ok(offset_number)) = (partition.parse::<u32>(), offset.parse::<u64>()) else {
        return Err(missing());
    };
    let from = BrowseStart::Offsets([(partition_number, offset_number)].into());
    let browse = BrowseRequest { namespace: query.namespace(), topic, from, each: 1 };
    let found = console.backend().browse(browse).await?.into_iter().next();
    let stored = found.filter(|stored| stored.offset == offset_number).ok_or_else(missing)?;
    let stored = formatted(console, query, topic, stored)?;
    let body = html! {
        (format_form(query))
        (event_details(&stored))
        p { (why::link(query, &format!("{topic}/{partition}/{offset}"), "Delivery status by group")) }
    };
    let page = Page::new(format!("Event {partition}/{offset}"), body).without_updates();
    let list = link(query, &["topics", topic, "events"], &[("partition", partition)]);
    Ok(page
        .with_breadcrumb("Topics", query.link(&["topics"]))
        .with_breadcrumb(topic, query.link(&["topics", topic]))
        .with_breadcrumb("Events", list))
}

fn event_details(stored: &StoredEvent) -> Html {
    let event = &stored.event;
    let readable = stored.readable();
    let shown = show::prefix(readable, SHOWN_MAX);
    let (kind, data) = show::data(shown);
    let attributes = [
        ("id", event.id.clone()),
        ("source", event.source.clone()),
        ("type", event.r#type.clone()),
        ("subject", event.subject.clone()),
        ("datacontenttype", event.datacontenttype.clone()),
    ];
    let headers = event.headers.iter().map(|(name, value)| (name.as_str(), value.clone()));
    let raw_headers = event.raw_headers.iter().map(|raw| {
        (
            &raw.name[..raw.name.floor_char_boundary(PREVIEW)],
            raw.value.as_ref().map_or_else(|| "null".to_owned(), |value| show::line(value, PREVIEW)),
        )
    });
    let headers = headers.chain(raw_headers);
    let rows: Vec<_> = attributes.into_iter().filter(|(_, value)| !value.is_empty()).chain(headers).collect();
    let key = if event.key.is_empty() { "none".into() } else { show::line(&event.key, PREVIEW) };
    html! {
        (facts(&[
            ("Stored (UTC)", show::time(stored.stored_ms)),
            ("Event time (UTC)", show::time(if event.time_ms == 0 { stored.stored_ms } else { event.time_ms })),
            ("Key", plain(key)),
            ("Size", plain(show::bytes(event.data.len() as u64))),
        ]))
        h2 { "Data (" (kind) ")" }
        pre tabindex="0" { (data) }
        @if stored.json.is_some() { p.faint { "Decoded from the binary format it was published in." } }
        @if shown.len() < readable.len() {
            p.faint { "Only the first " (show::bytes(SHOWN_MAX as u64)) " are shown." }
        }
        @if !rows.is_empty() {
            h2 { "Attributes and headers" }
            div.scroll role="region" aria-label="Attributes and headers" tabindex="0" {
                table { tbody { @for (name, value) in rows { tr { th scope="row" { (name) } td.value { (value) } } } } }
            }
        }
    }
}
