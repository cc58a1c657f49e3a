//! Asks before an action that skips or replays events.

use maud::{Html, html};

use super::{FormOutcome, Page};
use crate::form::Form;
use crate::once;
use crate::query::Query;

/// The field that a confirmed form has.
pub(super) const CONFIRMED: &str = "confirmed";

/// A question about a posted form.
pub(super) struct Question<'a> {
    /// Says how many events the action affects.
    pub(super) title: String,
    pub(super) details: Html,
    pub(super) button: &'a str,
    /// The fields that the answer adds to the form, or replaces in it. They must include [`CONFIRMED`].
    pub(super) answer: &'a [(&'a str, &'a str)],
    /// The link to the form's page.
    pub(super) back: String,
}

impl Question<'_> {
    /// Returns a page that posts `form` again if the viewer agrees.
    pub(super) fn ask(self, query: &Query, form: &Form) -> FormOutcome {
        let is_replaced = |name: &str| name == once::FIELD || self.answer.iter().any(|(added, _)| *added == name);
        let fields = form.iter().filter(|(name, _)| !is_replaced(name)).chain(self.answer.iter().copied());
        let body = html! {
            (self.details)
            form.inline method="post" action=(query.with(&[])) {
                (query.token.field())
                @for (name, value) in fields { input type="hidden" name=(name) value=(value); }
                button { (self.button) }
                a href=(self.back) { "Cancel" }
            }
        };
        FormOutcome::Ask(Page::new(self.title, body).without_updates())
    }
}
