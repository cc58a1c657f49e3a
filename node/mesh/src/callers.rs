//! Counts calls per client name, to show the dependencies between services.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Maximum number of client names per service. Clients choose their names, so the number must be limited.
const NAMES_MAX: usize = 100;
/// Maximum length of a client name, the same as for a service name.
const NAME_BYTES_MAX: usize = 255;

/// The calls from one client to one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallerStats {
    /// The client's name.
    pub caller: String,
    /// The service's registered name.
    pub service: String,
    /// Number of calls since this node started, excluding retries.
    pub made: u64,
}

/// The number of calls to one service, by client name.
#[derive(Default)]
pub(super) struct Callers(Mutex<BTreeMap<Box<str>, u64>>);

impl Callers {
    /// Counts a call. Returns false if the name is too long, or is new and the table is full.
    pub(super) fn record(&self, caller: &str) -> bool {
        let mut callers = self.0.lock();
        if let Some(made) = callers.get_mut(caller) {
            *made += 1;
            return true;
        }
        let fits = callers.len() < NAMES_MAX && caller.len() <= NAME_BYTES_MAX;
        if fits {
            callers.insert(caller.into(), 1);
        }
        fits
    }

    /// Returns the counts, ordered by client name.
    pub(super) fn of(&self, service: &str) -> Vec<CallerStats> {
        let callers = self.0.lock();
        let called = callers.iter().map(|(caller, made)| CallerStats {
            caller: caller.to_string(),
            service: service.to_owned(),
            made: *made,
        });
        called.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_number_and_length_of_names() {
        let callers = Callers::default();
        assert!((0..NAMES_MAX).all(|number| callers.record(&format!("client-{number}"))));
        assert!(!callers.record("one more") && callers.record("client-7"), "known names are still counted");
        assert!(!Callers::default().record(&"x".repeat(NAME_BYTES_MAX + 1)));
        let kept = callers.of("shop.Cart");
        let seventh = kept.iter().find(|called| called.caller == "client-7").expect("it is kept");
        assert_eq!((kept.len(), seventh.made, &*seventh.service), (NAMES_MAX, 2, "shop.Cart"));
    }
}
