//! The form that moves a group to another position. It first shows how many events that replays and skips.

use std::collections::BTreeMap;

use http::StatusCode;
use maud::{Html, html};
use weft_proto::v1::{GroupCursor, TopicDescription};

use crate::cursor::{acked_in, unacked_in};
use crate::form::{Form, RejectedForm, format_offsets, parse_number, parse_offsets, parse_time};
use crate::pages::FormOutcome;
use crate::pages::confirm::{CONFIRMED, Question};
use crate::query::Query;
use crate::{Console, GroupSeek, PageError, show};

/// The value and label of each choice.
const POSITIONS: [(&str, &str); 4] =
    [("earliest", "the earliest event"), ("now", "the end"), ("offset", "an offset"), ("time", "a time")];
/// The field with the offsets that the question was about.
const OFFSETS: &str = "offsets";
/// The field with the ID of the topic that the question was about.
const TOPIC_ID: &str = "topic_id";

pub(super) fn form(query: &Query, topic: &str, group: &str) -> Html {
    let sent = query.rejected_form("seek");
    html! {
        h2 { "Seek" }
        (outcome(query))
        p.faint { "Seeking backwards redelivers events. Seeking forwards skips them without delivery." }
        (sent.error())
        form.search method="post" action=(query.link(&["groups", topic, group, "seek"])) {
            (query.token.field())
            (position_fields(&sent))
            button.second { "Seek" }
        }
    }
}

/// Reports the seek that has redirected to this page, if any.
pub(in crate::pages) fn outcome(query: &Query) -> Html {
    html! {
        @if let Some(count) = query.number("moved") {
            p.note role="status" tabindex="-1" autofocus { "Moved the group in " (show::counted(count, "partition")) "." }
        }
    }
}

/// The fields that [`SeekPlan::new`] reads.
pub(in crate::pages) fn position_fields(sent: &RejectedForm) -> Html {
    html! {
        label { "Move to" select name="to" required {
            option value="" { "choose a position" }
            @for (value, label) in POSITIONS { option value=(value) selected[sent.has("to", value)] { (label) } }
        } }
        label { "Partition" input.short name="partition" inputmode="numeric" value=(sent.get("partition")) placeholder="all"; }
        label { "Offset" input.short name="offset" inputmode="numeric" value=(sent.get("offset")); }
        label { "Time (UTC)" input type="datetime-local" name="time" step="1" value=(sent.get("time")); }
    }
}

/// Moves the group, or first asks for a confirmation.
pub(in crate::pages) async fn seek(
    console: &Console,
    query: &Query,
    topic: &str,
    group: &str,
    form: &Form,
) -> Result<FormOutcome, PageError> {
    let backend = console.backend();
    let namespace = query.namespace();
    if backend.dead_letter_source(namespace, topic, group).is_some() {
        return Err(PageError::new(
            StatusCode::CONFLICT,
            "This group tracks a list of dead letters, and cannot be moved",
        ));
    }
    let cursors = backend.group(namespace, topic, group).await?.cursors;
    let cursors: BTreeMap<_, _> = cursors.into_iter().map(|cursor| (cursor.partition, cursor)).collect();
    let plan = SeekPlan::new(console, query, topic, form, |partition| cursors.get(&partition).cloned()).await?;
    let page = ["groups", topic, group];
    if !plan.is_confirmed(form) {
        return Ok(plan.ask(query, form, group, query.link(&page)));
    }
    backend.seek_group(GroupSeek { namespace, topic, group, offsets: &plan.offsets }).await?;
    Ok(FormOutcome::Redirect(query.link_with(&page, &[("moved", &plan.offsets.len().to_string())])))
}

/// Where a seek would move a group, and its effect.
#[derive(Default)]
pub(in crate::pages) struct SeekPlan {
    /// The new position by partition.
    pub(in crate::pages) offsets: BTreeMap<u32, u64>,
    topic_id: String,
    replays: u64,
    skips: u64,
}

impl SeekPlan {
    /// Plans the seek of a form with the [`position_fields`]. `cursor_of` returns the group's position in a partition, if it is known.
    pub(in crate::pages) async fn new(
        console: &Console,
        query: &Query,
        topic: &str,
        form: &Form,
        cursor_of: impl Fn(u32) -> Option<GroupCursor>,
    ) -> Result<SeekPlan, PageError> {
        let described = console.backend().topic(query.namespace(), topic).await?;
        let topic_id = described.topic.as_ref().map_or(0, |topic| topic.id).to_string();
        if !["", &topic_id].contains(&form.get(TOPIC_ID)) {
            let message = "Nothing was changed, because the topic was deleted and created again since you were asked";
            return Err(PageError::new(StatusCode::CONFLICT, message));
        }
        // A confirmed seek goes to the offsets that were shown, even if the topic has grown since.
        let targets = match form.get(OFFSETS) {
            "" => targets(console, &described, form).await?,
            shown => parse_offsets(shown)?,
        };

        let mut plan = SeekPlan { topic_id, ..SeekPlan::default() };
        for (partition, target) in targets {
            let count = described.partitions.len();
            let missing = || PageError::invalid(format!("Partition {partition} does not exist: the topic has {count}"));
            let it = described.partitions.iter().find(|it| it.partition == partition).ok_or_else(missing)?;
            let (Some(start), Some(end), Some(cursor)) = (it.start_offset, it.end_offset, cursor_of(partition)) else {
                return Err(no_response(partition));
            };
            let offset = target.min(it.stable_offset.unwrap_or(end)).max(start);
            plan.offsets.insert(partition, offset);
            plan.replays += acked_in(&cursor, offset..end, &it.gaps);
            plan.skips += unacked_in(&cursor, start..offset, &it.gaps);
        }
        Ok(plan)
    }

    /// Whether the viewer has agreed to replay and to skip at least this many events.
    pub(in crate::pages) fn is_confirmed(&self, form: &Form) -> bool {
        let agreed = form.get(CONFIRMED).split_once('/');
        let agreed = agreed.and_then(|(replays, skips)| replays.parse::<u64>().ok().zip(skips.parse::<u64>().ok()));
        agreed.is_some_and(|(replays, skips)| self.replays <= replays && self.skips <= skips)
    }

    pub(in crate::pages) fn ask(&self, query: &Query, form: &Form, group: &str, back: String) -> FormOutcome {
        let details = html! {
            @if !form.get(CONFIRMED).is_empty() {
                p.note.caution role="alert" { "Nothing was changed, because the group has moved since you were asked. If it keeps moving, pause it first." }
            }
            p {
                "This replays " strong { (show::counted(self.replays, "event")) } " and skips " strong { (show::counted(self.skips, "event")) }
                ", in " (show::counted(self.offsets.len() as u64, "partition")) "."
            }
            p.faint { "These numbers include events that a filter or compaction omits." }
        };
        let offsets = format_offsets(self.offsets.clone());
        let effect = format!("{}/{}", self.replays, self.skips);
        let answer = &[(TOPIC_ID, &*self.topic_id), (OFFSETS, &*offsets), (CONFIRMED, &*effect)];
        Question { title: format!("Move group {group}?"), details, button: "Move the group", answer, back }
            .ask(query, form)
    }
}

/// Returns the offset that a form asks for in each selected partition, which may be outside the partition.
async fn targets(
    console: &Console,
    described: &TopicDescription,
    form: &Form,
) -> Result<BTreeMap<u32, u64>, PageError> {
    let to = form.get("to");
    if POSITIONS.iter().all(|(value, _)| *value != to) {
        return Err(PageError::invalid("Choose a position in \"Move to\""));
    }
    let only = parse_number("Partition", form.get("partition"))?;
    let offset = parse_number("Offset", form.get("offset"))?;
    let time_ms = parse_time("Time", form.get("time"))?;
    // A value that would be ignored is more likely a wrong choice of position, and a seek cannot be undone.
    for (field, needs, is_set) in [("Offset", "offset", offset.is_some()), ("Time", "time", time_ms.is_some())] {
        if to == needs && !is_set {
            return Err(PageError::invalid(format!("\"{field}\" is empty. Enter the position to move to")));
        }
        if to != needs && is_set {
            return Err(PageError::invalid(format!(
                "\"{field}\" does not apply to this position. Clear it, or change \"Move to\""
            )));
        }
    }

    let all = || described.partitions.iter().map(|it| it.partition).collect();
    let partitions: Vec<u32> = only.map_or_else(all, |partition| vec![partition]);
    let Some((time_ms, topic)) = time_ms.zip(described.topic.as_ref()) else {
        let target = offset.unwrap_or(if to == "now" { u64::MAX } else { 0 });
        return Ok(partitions.into_iter().map(|partition| (partition, target)).collect());
    };
    let found = console.backend().offsets_at(topic, time_ms).await;
    let target = |partition| match found.get(&partition) {
        None if partition < topic.partitions => Err(no_response(partition)),
        target => Ok((partition, target.copied().unwrap_or(0))),
    };
    partitions.into_iter().map(target).collect()
}

fn no_response(partition: u32) -> PageError {
    let message = format!("The owner of partition {partition} did not respond, so nothing was changed");
    PageError::new(StatusCode::SERVICE_UNAVAILABLE, message)
}
