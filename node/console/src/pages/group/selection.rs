//! Actions on the events that a viewer has selected in one of a group's lists.

use http::StatusCode;
use maud::{Html, html};
use weft_proto::v1::{OffsetRange, SettleEventsRequest, Settlement};

use crate::form::Form;
use crate::pages::confirm::{CONFIRMED, Question};
use crate::pages::{FormOutcome, button};
use crate::query::Query;
use crate::{Console, PageError, show};

/// Maximum number of events in one action.
pub(super) const SELECTED_MAX: usize = 100;

/// One of the buttons below a list.
pub(super) struct ListAction {
    /// The button's value.
    pub(super) name: &'static str,
    pub(super) label: &'static str,
    pub(super) settlement: Settlement,
    /// The verb and the explanation of the question that precedes an action which skips or replays events.
    pub(super) question: Option<(&'static str, &'static str)>,
    /// The text that follows the number of affected events.
    pub(super) done: &'static str,
    /// Why a selected event can be unaffected.
    pub(super) unaffected: &'static str,
}

/// A list of a group's events with its actions.
#[derive(Clone, Copy)]
pub(super) struct EventList<'a> {
    /// The name of the list's form.
    pub(super) name: &'static str,
    pub(super) actions: &'static [ListAction],
    pub(super) topic: &'a str,
    pub(super) group: &'a str,
}

impl EventList<'_> {
    /// Renders the checkbox of the event at `PARTITION/OFFSET`. A browser would restore it by position, and so select another
    /// event; `console.js` restores it by value.
    pub(super) fn checkbox(self, query: &Query, position: &str, label: &str) -> Html {
        let is_checked = query.rejected_form(self.name).has("event", position);
        html! { input type="checkbox" name="event" value=(position) checked[is_checked] autocomplete="off" aria-label=(label); }
    }

    /// Renders the form around a table with checkboxes.
    pub(super) fn form(self, query: &Query, table: Html, hint: &str) -> Html {
        html! {
            form method="post" action=(query.link(&["groups", self.topic, self.group, self.name])) {
                (query.token.field())
                (table)
                div.actions {
                    @for (index, action) in self.actions.iter().enumerate() {
                        (button((index > 0).then_some("second"), "do", action.name, action.label))
                    }
                    span.faint { (hint) }
                }
            }
        }
    }

    /// Reports the action that led to this page, or its error.
    pub(super) fn outcome(self, query: &Query) -> Html {
        let action = self.actions.iter().find(|action| query.get("by") == format!("{}-{}", self.name, action.name));
        let unaffected = query.number("unaffected").unwrap_or(0);
        html! {
            @if let Some((count, action)) = query.number("affected").zip(action) {
                p.note role="status" tabindex="-1" autofocus {
                    (show::counted(count, "event")) " " (action.done)
                    @if unaffected > 0 { " Unchanged: " (show::counted(unaffected, "event")) " " (action.unaffected) "." }
                }
            }
            (query.rejected_form(self.name).error())
        }
    }

    /// Returns the action that a form asks for.
    pub(super) fn action(self, form: &Form) -> Result<&'static ListAction, PageError> {
        let action = self.actions.iter().find(|action| action.name == form.get("do"));
        action.ok_or_else(|| PageError::invalid("Choose an action with one of the buttons below the list"))
    }

    /// Applies a form's action to the selected events of the topic `target`, or first asks for a confirmation.
    pub(super) async fn settle(
        self,
        console: &Console,
        query: &Query,
        form: &Form,
        target: &str,
    ) -> Result<FormOutcome, PageError> {
        let ranges = match form.all("event").map(parse_event).collect::<Option<Vec<_>>>() {
            Some(ranges) if (1..=SELECTED_MAX).contains(&ranges.len()) => ranges,
            _ => return Err(PageError::invalid(format!("Select 1 to {SELECTED_MAX} events from the list first"))),
        };
        let selected = ranges.len() as u64;
        let action = self.action(form)?;
        let page = ["groups", self.topic, self.group];
        if let Some((verb, explanation)) = action.question
            && form.get(CONFIRMED).is_empty()
        {
            let title = format!("{verb} {} of group {}?", show::counted(selected, "event"), self.group);
            let details = html! { p { (explanation) } };
            let question =
                Question { title, details, button: verb, answer: &[(CONFIRMED, "yes")], back: query.link(&page) };
            return Ok(question.ask(query, form));
        }

        let request = SettleEventsRequest {
            topic: target.to_owned(),
            namespace: query.namespace().to_owned(),
            group: self.group.to_owned(),
            ranges,
            settlement: action.settlement.into(),
        };
        let affected = console.backend().settle(request).await?;
        if affected == 0 {
            let message =
                format!("Nothing was changed: you selected {} {}", show::counted(selected, "event"), action.unaffected);
            return Err(PageError::new(StatusCode::CONFLICT, message));
        }
        let unaffected = selected.saturating_sub(affected).to_string();
        let by = format!("{}-{}", self.name, action.name);
        let next =
            query.link_with(&page, &[("by", &by), ("affected", &affected.to_string()), ("unaffected", &unaffected)]);
        Ok(FormOutcome::Redirect(next))
    }
}

/// Parses `PARTITION/OFFSET`.
fn parse_event(name: &str) -> Option<OffsetRange> {
    let (partition, offset) = name.split_once('/')?;
    let offset = offset.parse().ok()?;
    Some(OffsetRange { partition: partition.parse().ok()?, first: offset, last: offset, ..OffsetRange::default() })
}

/// Renders the reason of a failure.
pub(super) fn failure_reason(reason: &str) -> Html {
    // A cut between characters leaves up to three bytes less.
    let may_be_cut = reason.len() + 3 >= weft_batch::parked::REASON_BYTES_MAX;
    html! {
        (show::expandable(reason))
        @if may_be_cut { small { "Weft keeps only the first " (show::bytes(weft_batch::parked::REASON_BYTES_MAX as u64)) "." } }
    }
}
