//! The form that moves a consumer group to another position.

use maud::{Html, html};
use weft_proto::v1::{SeekGroupRequest, StartAt};

use crate::form::{Form, RejectedForm, parse_number, parse_time};
use crate::query::Query;
use crate::{Console, PageError, show};

/// The value, label and meaning of each choice.
const POSITIONS: [(&str, &str, StartAt); 4] = [
    ("earliest", "the earliest event", StartAt::Earliest),
    ("now", "the end", StartAt::Now),
    ("offset", "an offset", StartAt::Offset),
    ("time", "a time", StartAt::Time),
];

pub(super) fn form(query: &Query, topic: &str, group: &str) -> Html {
    let sent = query.rejected_form("seek");
    html! {
        (confirmation(query))
        p.faint { "Seeking backwards redelivers events. Seeking forwards skips them without delivery." }
        (sent.error())
        form.search method="post" action=(query.link(&["groups", topic, group, "seek"])) {
            (position_fields(&sent))
            button.second { "Seek" }
        }
    }
}

/// Confirms the seek that has redirected to this page, if any.
pub(in crate::pages) fn confirmation(query: &Query) -> Html {
    html! {
        @if let Some(count) = query.number("moved") {
            p.note role="status" tabindex="-1" autofocus { "Moved the group in " (show::counted(count, "partition")) "." }
        }
    }
}

/// The fields that [`parse_position`] reads.
pub(in crate::pages) fn position_fields(sent: &RejectedForm) -> Html {
    html! {
        label { "Move to" select name="to" required {
            option value="" { "choose a position" }
            @for (value, label, _) in POSITIONS { option value=(value) selected[sent.has("to", value)] { (label) } }
        } }
        label { "Partition" input.short name="partition" inputmode="numeric" value=(sent.get("partition")) placeholder="all"; }
        label { "Offset" input.short name="offset" inputmode="numeric" value=(sent.get("offset")); }
        label { "Time (UTC)" input type="datetime-local" name="time" step="1" value=(sent.get("time")); }
    }
}

/// Moves the group, and returns the link to its page.
pub(in crate::pages) async fn seek(
    console: &Console,
    query: &Query,
    topic: &str,
    group: &str,
    form: &Form,
) -> Result<String, PageError> {
    let request = parse_position(query, topic, group, form)?;
    let moved = console.backend().seek_group(request).await?.len();
    Ok(query.link_with(&["groups", topic, group], &[("moved", &moved.to_string())]))
}

/// Returns the request that a form with the [`position_fields`] describes.
pub(in crate::pages) fn parse_position(
    query: &Query,
    topic: &str,
    group: &str,
    form: &Form,
) -> Result<SeekGroupRequest, PageError> {
    let position = POSITIONS.iter().find(|(value, ..)| *value == form.get("to"));
    let (.., to) = *position.ok_or_else(|| PageError::invalid("Choose a position in \"Move to\""))?;
    let partition = parse_number("Partition", form.get("partition"))?;
    let offset = parse_number("Offset", form.get("offset"))?;
    let time_ms = parse_time("Time", form.get("time"))?;
    // A value that would be ignored is more likely a wrong choice of position, and a seek cannot be undone.
    for (field, needs, is_set) in
        [("Offset", StartAt::Offset, offset.is_some()), ("Time", StartAt::Time, time_ms.is_some())]
    {
        if to == needs && !is_set {
            return Err(PageError::invalid(format!("\"{field}\" is empty. Enter the position to move to")));
        }
        if to != needs && is_set {
            return Err(PageError::invalid(format!(
                "\"{field}\" does not apply to this position. Clear it, or change \"Move to\""
            )));
        }
    }
    Ok(SeekGroupRequest {
        topic: topic.to_owned(),
        namespace: query.namespace().to_owned(),
        group: group.to_owned(),
        partition,
        to: to.into(),
        offset: offset.unwrap_or_default(),
        time_ms: time_ms.unwrap_or_default(),
    })
}
