//! The forms that reset a Kafka group's offsets and delete the group.

use std::collections::BTreeSet;

use maud::{Html, html};
use weft_proto::v1::{GroupCursor, KafkaGroup};

use crate::form::Form;
use crate::pages::FormOutcome;
use crate::pages::group::seek::{SeekPlan, outcome, position_fields};
use crate::query::Query;
use crate::{Action, Console, GroupSeek, PageError};

pub(super) fn forms(console: &Console, query: &Query, group: &KafkaGroup) -> Html {
    let action = |name: &str| query.link_with(&["groups", "kafka", name], &[("group", &group.name)]);
    let topics: BTreeSet<&str> = group.offsets.iter().map(|offset| offset.topic.as_str()).collect();
    if !topics.iter().all(|topic| console.backend().may(query.namespace(), Action::ManageKafkaGroup { topic })) {
        return Html::default();
    }
    let sent = query.rejected_form("seek");
    let has_members = !group.members.is_empty();
    html! {
        h2 { "Reset offsets" }
        (outcome(query))
        p.faint {
            @if has_members { "Stop the group's consumers first. " }
            "Moving backwards redelivers events. Moving forwards skips them."
        }
        (sent.error())
        @if !topics.is_empty() {
            form.search method="post" action=(action("seek")) {
                (query.token.field())
                label { "Topic" select name="topic" {
                    @for topic in topics { option value=(topic) selected[sent.has("topic", topic)] { (topic) } }
                } }
                (position_fields(&sent))
                button.second { "Reset offsets" }
            }
        }
        h2 { "Delete" }
        p.faint {
            @if has_members { "Stop the group's consumers first. " }
            "A consumer that joins afterwards starts at its auto.offset.reset."
        }
        (query.rejected_form("delete").error())
        form.inline method="post" action=(action("delete")) {
            (query.token.field())
            label.check { input type="checkbox" name="confirmed" value="yes" required; " Delete all committed offsets" }
            button.second { "Delete group" }
        }
    }
}

/// Resets the offsets in one topic, or first asks for a confirmation.
pub(in crate::pages) async fn seek(console: &Console, query: &Query, form: &Form) -> Result<FormOutcome, PageError> {
    let namespace = query.namespace();
    let group = query.get("group");
    let topic = form.get("topic");
    let committed = console.backend().kafka_group(namespace, group).await?.offsets;
    let cursor_of = |partition| {
        let offset =
            committed.iter().find(|it| it.topic == topic && it.partition == partition).map_or(0, |it| it.offset);
        Some(GroupCursor { acked_below: u64::try_from(offset).unwrap_or(0), ..GroupCursor::default() })
    };
    let plan = SeekPlan::new(console, query, topic, form, cursor_of).await?;
    if !plan.is_confirmed(form) {
        return Ok(plan.ask(query, form, group, super::url(query, group)));
    }
    console.backend().seek_kafka_group(GroupSeek { namespace, topic, group, offsets: &plan.offsets }).await?;
    let moved = plan.offsets.len().to_string();
    Ok(FormOutcome::Redirect(query.link_with(&["groups", "kafka"], &[("group", group), ("moved", &moved)])))
}

/// Deletes the group, and returns the link to the list of groups.
pub(in crate::pages) async fn delete(console: &Console, query: &Query, form: &Form) -> Result<String, PageError> {
    if form.get("confirmed").is_empty() {
        return Err(PageError::invalid("Select \"Delete all committed offsets\" to confirm"));
    }
    console.backend().delete_kafka_group(query.namespace(), query.get("group")).await?;
    Ok(query.link(&["groups"]))
}
