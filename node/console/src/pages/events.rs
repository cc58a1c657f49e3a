//! Events as they are stored: a list from any place or time on, and one of them whole.

use http::StatusCode;
use maud::{Markup, html};

use super::{Page, facts, plain, why};
use crate::backend::{Browse, From, Stored};
use crate::query::Query;
use crate::table::{ROWS_MAX, Table};
use crate::{Console, Refusal, show};

/// Letters of an event's data in a list.
const PREVIEW: usize = 120;
/// Bytes of an event's data on its own page.
const SHOWN_MAX: usize = 64 << 10;

/// What data can be shown as: the value of `format`, what it is called, and the media type that is asked for.
const FORMATS: [(&str, &str, Option<&str>); 7] = [
    ("", "automatic", None),
    ("published", "as published", Some("*/*")),
    ("json", "JSON", Some("application/json")),
    ("xml", "XML", Some("application/xml")),
    ("msgpack", "MessagePack", Some("application/msgpack")),
    ("cbor", "CBOR", Some("application/cbor")),
    ("protobuf", "protobuf", Some("application/protobuf")),
];

/// The link to an event.
pub(super) fn place(query: &Query, topic: &str, partition: u32, offset: u64) -> String {
    link(query, &["topics", topic, "events", &partition.to_string(), &offset.to_string()], &[])
}

/// A link that keeps the format which was chosen.
fn link(query: &Query, segments: &[&str], params: &[(&str, &str)]) -> String {
    let format = Some(("format", query.get("format"))).filter(|(_, format)| !format.is_empty());
    query.link_with(segments, &params.iter().copied().chain(format).collect::<Vec<_>>())
}

/// An event in the format that was chosen.
fn formatted(console: &Console, query: &Query, topic: &str, stored: Stored) -> Result<Stored, Refusal> {
    let format = query.get("format");
    match FORMATS.iter().find(|(value, ..)| *value == format) {
        Some((.., Some(accept))) => {
            let event = console.backend().convert(query.namespace(), topic, stored.event, accept);
            Ok(Stored { event, json: None, ..stored })
        }
        Some(_) => Ok(stored),
        None => Err(Refusal::new(
            StatusCode::BAD_REQUEST,
            format!("{format:?} is not a supported format; choose one from the list"),
        )),
    }
}

/// The end of a form that chooses what is shown.
fn choice(query: &Query) -> Markup {
    html! {
        @if !query.namespace().is_empty() { input type="hidden" name="namespace" value=(query.namespace()); }
        label { "Format" select name="format" {
            @for (value, name, _) in FORMATS { option value=(value) selected[value == query.get("format")] { (name) } }
        } }
        button.second { "Show" }
    }
}

pub(super) async fn page(console: &Console, query: &Query, topic: &str) -> Result<Page, Refusal> {
    let partition = query.number("partition").map(|it| u32::try_from(it).unwrap_or(u32::MAX));
    let from = from(query, partition)?;
    let is_newest = matches!(from, From::Last(_));
    let browse = Browse { namespace: query.namespace(), topic, from, each: ROWS_MAX };
    let mut found = console.backend().browse(browse).await?;
    found.retain(|stored| partition.is_none_or(|partition| stored.partition == partition));
    match partition {
        Some(_) => found.sort_by_key(|stored| stored.offset),
        None if is_newest => found.sort_by_key(|stored| std::cmp::Reverse((stored.stored_ms, stored.offset))),
        None => found.sort_by_key(|stored| (stored.stored_ms, stored.partition, stored.offset)),
    }
    found.truncate(ROWS_MAX);
    let found =
        found.into_iter().map(|stored| formatted(console, query, topic, stored)).collect::<Result<Vec<_>, _>>()?;
    let now = console.backend().now_ms();
    let ends = found.first().zip(found.last()).map(|(first, last)| (first.offset, last.offset));
    let body = html! {
        form.search method="get" {
            label { "Partition" input name="partition" inputmode="numeric" value=(query.get("partition")) placeholder="all"; }
            label { "From offset" input name="offset" inputmode="numeric" value=(query.get("offset")) placeholder="newest"; }
            label { "Or stored since (UTC)" input type="datetime-local" name="since" step="1" value=(query.get("since")); }
            (choice(query))
        }
        @if found.is_empty() { p { "No events at or after this position." } }
        @else { (events(query, topic, found, now)) }
        @if let (Some(partition), Some((first, last))) = (partition, ends) { (neighbours(query, topic, partition, first, last)) }
    };
    let title = format!("Events in {topic}");
    Ok(Page::new(title, body).below("Topics", query.link(&["topics"])).below(topic, query.link(&["topics", topic])))
}

/// Where the list begins.
fn from(query: &Query, partition: Option<u32>) -> Result<From, Refusal> {
    let invalid = |message: &str| Refusal::new(StatusCode::BAD_REQUEST, message);
    for name in ["partition", "offset"] {
        if !query.get(name).trim().is_empty() && query.number(name).is_none() {
            return Err(invalid(&format!("The {name} {:?} is not a number", query.get(name))));
        }
    }
    if let Some(offset) = query.number("offset") {
        let message = "An offset requires a partition. Enter both";
        return partition.map(|partition| From::Offsets([(partition, offset)].into())).ok_or_else(|| invalid(message));
    }
    match query.get("since") {
        "" => Ok(From::Last(ROWS_MAX as u64)),
        since => {
            // Browsers leave out seconds that are 0.
            let whole = if since.len() == "2026-01-31T08:00".len() { format!("{since}:00") } else { since.to_owned() };
            let time = humantime::parse_rfc3339_weak(&whole);
            let time =
                time.map_err(|_| invalid(&format!("{since:?} is not a valid time; use the form 2026-01-31T08:00:00")))?;
            let ms = time.duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_millis();
            Ok(From::Time(i64::try_from(ms).unwrap_or(i64::MAX)))
        }
    }
}

fn neighbours(query: &Query, topic: &str, partition: u32, first: u64, last: u64) -> Markup {
    let partition = partition.to_string();
    let at = |offset: u64| {
        let offset = offset.to_string();
        link(query, &["topics", topic, "events"], &[("partition", &partition), ("offset", &offset)])
    };
    html! {
        nav.pager aria-label="Pages" {
            @if first > 0 { a rel="prev" href=(at(first.saturating_sub(ROWS_MAX as u64))) { "← Older" } }
            a rel="next" href=(at(last + 1)) { "Newer →" }
        }
    }
}

/// A list of events.
pub(super) fn events(query: &Query, topic: &str, events: Vec<Stored>, now: i64) -> Markup {
    let link = |it: &Stored| {
        html! { a href=(place(query, topic, it.partition, it.offset)) { (it.partition) "/" (it.offset) } }
    };
    let data = |it: &Stored| html! { span.mono { (show::line(it.readable(), PREVIEW)) } };
    Table::new("Events")
        .plain("event", link)
        .text("stored", |it: &Stored| format!("{:020}", it.stored_ms), move |it| show::ago(it.stored_ms, now))
        .text("key", |it| show::line(&it.event.key, PREVIEW), |it| plain(show::line(&it.event.key, 40)))
        .text("type", |it| it.event.r#type.clone(), |it| plain(&it.event.r#type))
        .plain("data", data)
        .render(query, events)
}

/// One event.
pub(super) async fn one(
    console: &Console,
    query: &Query,
    topic: &str,
    partition: &str,
    offset: &str,
) -> Result<Page, Refusal> {
    let missing = || Refusal::new(StatusCode::NOT_FOUND, format!("Topic {topic} has no event {partition}/{offset}"));
    let (Ok(partition_number), Ok(offset_number)) = (partition.parse::<u32>(), offset.parse::<u64>()) else {
        return Err(missing());
    };
    let from = From::Offsets([(partition_number, offset_number)].into());
    let browse = Browse { namespace: query.namespace(), topic, from, each: 1 };
    let found = console.backend().browse(browse).await?.into_iter().next();
    let stored = found.filter(|stored| stored.offset == offset_number).ok_or_else(missing)?;
    let stored = formatted(console, query, topic, stored)?;
    let body = html! {
        form.search method="get" { (choice(query)) }
        (whole(&stored))
        p { (why::link(query, &format!("{topic}/{partition}/{offset}"), "Delivery status by group")) }
    };
    let page = Page::new(format!("Event {partition}/{offset}"), body).still();
    let list = link(query, &["topics", topic, "events"], &[("partition", partition)]);
    Ok(page.below("Topics", query.link(&["topics"])).below(topic, query.link(&["topics", topic])).below("Events", list))
}

fn whole(stored: &Stored) -> Markup {
    let event = &stored.event;
    let readable = stored.readable();
    let shown = &readable[..readable.len().min(SHOWN_MAX)];
    let (kind, data) = show::data(shown);
    let attributes = [
        ("id", event.id.clone()),
        ("source", event.source.clone()),
        ("type", event.r#type.clone()),
        ("subject", event.subject.clone()),
        ("datacontenttype", event.datacontenttype.clone()),
    ];
    let headers = event.headers.iter().map(|(name, value)| (name.as_str(), value.clone()));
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
