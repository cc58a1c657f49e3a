//! Runs each form at most once. Every page gives its forms a new token, and a token that was already used is rejected.

use std::collections::BTreeSet;
use std::fmt;

use http::StatusCode;
use maud::{Html, html};
use parking_lot::Mutex;
use weft_batch::key_hash;

use crate::form::Form;
use crate::query::Query;
use crate::{Backend, PageError};

/// The name of the hidden field. `console.js` knows it too.
pub(crate) const FIELD: &str = "once";
/// Number of used tokens that are remembered. Forms that are older than all of them have expired.
const TOKENS_MAX: usize = 10_000;
/// How far ahead the clock of the node that rendered a form may be.
const CLOCK_AHEAD_MS_MAX: i64 = 60_000;

/// Identifies one rendering of a page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FormToken {
    issued_ms: i64,
    id: u64,
}

impl FormToken {
    /// Returns the token of a form that was posted to `query`. Only a request from another program has none.
    pub(crate) fn of(query: &Query, form: &Form) -> Result<Option<FormToken>, PageError> {
        let text = form.get(FIELD);
        if text.is_empty() {
            return Ok(None);
        }
        let parts = text.split_once('-').and_then(|(issued_ms, id)| issued_ms.parse().ok().zip(id.parse::<u64>().ok()));
        let (issued_ms, id) = parts.ok_or_else(expired)?;
        // The forms of one page share its token, and each of them may run once.
        Ok(Some(FormToken { issued_ms, id: id ^ key_hash(query.segments().join("/").as_bytes()) }))
    }

    /// Renders the hidden field that every posted form needs.
    pub(crate) fn field(self) -> Html {
        html! { input type="hidden" name=(FIELD) value=(self.to_string()) autocomplete="off"; }
    }
}

impl fmt::Display for FormToken {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", self.issued_ms, self.id)
    }
}

/// The tokens that this node has received.
#[derive(Default)]
pub(crate) struct UsedTokens(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    used: BTreeSet<FormToken>,
    /// A token that was issued before this time may have been used and forgotten.
    known_since_ms: i64,
}

impl UsedTokens {
    pub(crate) fn new(started_ms: i64) -> UsedTokens {
        UsedTokens(Mutex::new(Inner { used: BTreeSet::new(), known_since_ms: started_ms }))
    }

    pub(crate) fn issue(&self, backend: &dyn Backend) -> FormToken {
        FormToken { issued_ms: backend.now_ms().max(self.0.lock().known_since_ms), id: backend.random_id() }
    }

    /// Marks a token as used.
    ///
    /// # Errors
    /// It was used before, or is too old to tell.
    pub(crate) fn claim(&self, token: FormToken, now_ms: i64) -> Result<(), PageError> {
        let Inner { used, known_since_ms } = &mut *self.0.lock();
        if !(*known_since_ms..=now_ms.max(*known_since_ms) + CLOCK_AHEAD_MS_MAX).contains(&token.issued_ms) {
            return Err(expired());
        }
        if !used.insert(token) {
            let message = "This form was already submitted, so it did not run again. Check whether the first submission succeeded";
            return Err(PageError::new(StatusCode::CONFLICT, message));
        }
        if used.len() > TOKENS_MAX
            && let Some(oldest) = used.pop_first()
        {
            *known_since_ms = (*known_since_ms).max(oldest.issued_ms + 1);
        }
        Ok(())
    }

    /// Makes a token usable again, after a submission that only asked for a confirmation.
    pub(crate) fn release(&self, token: FormToken) {
        self.0.lock().used.remove(&token);
    }
}

fn expired() -> PageError {
    let message = "This form has expired, so nothing was changed. Check the page, and submit the form again";
    PageError::new(StatusCode::CONFLICT, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_never_accepted_twice() {
        let tokens = UsedTokens::new(100);
        let claim = |issued_ms| tokens.claim(FormToken { issued_ms, id: 7 }, 20_000).map_err(|error| error.message);
        assert!(claim(99).unwrap_err().contains("expired"), "it is from before a restart");
        assert!(claim(90_000).unwrap_err().contains("expired"), "it would make all others expire");
        for issued_ms in 100..=100 + TOKENS_MAX as i64 {
            assert_eq!(claim(issued_ms), Ok(()));
        }
        assert!(claim(101).unwrap_err().contains("already submitted"));
        assert!(claim(100).unwrap_err().contains("expired"), "it was forgotten");
    }
}
