//! Keeps the packet rules in step with the mesh's addresses, so that all other connections never meet the agent.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::{CaptureRules, RulesState, RulesUpdate, UpdateError};

/// The interval between complete loads. The rules forget everything after a day.
const RELOAD_INTERVAL: Duration = Duration::from_secs(3_600);

/// The addresses that the rules have.
#[derive(Default)]
pub(super) struct Redirection {
    added: BTreeSet<SocketAddr>,
    /// `None` until this process has loaded the rules.
    loaded_at: Option<Instant>,
}

impl Redirection {
    /// Makes the rules redirect exactly `wanted`, or all connections if that fails.
    pub(super) fn update(&mut self, rules: &dyn CaptureRules, wanted: &BTreeSet<SocketAddr>) {
        let is_current = match rules.state() {
            RulesState::Fixed => return *self = Redirection::default(),
            RulesState::Unloaded => false,
            RulesState::Loaded => self.loaded_at.is_some_and(|at| at.elapsed() < RELOAD_INTERVAL),
        };
        for address in self.added.extract_if(.., |address| !wanted.contains(address)) {
            // An address that stays only costs its connections a detour.
            let _ = rules.update(RulesUpdate::Remove(address));
        }

        let result = if is_current { self.add_missing(rules, wanted) } else { self.load(rules, wanted) };
        if result.is_err() {
            tracing::warn!("cannot add an address to the rules, so they redirect all connections; retrying");
            self.loaded_at = None;
            // This fails only if the rules are gone.
            let _ = rules.update(RulesUpdate::Unload);
        }
    }

    fn load(&mut self, rules: &dyn CaptureRules, wanted: &BTreeSet<SocketAddr>) -> Result<(), UpdateError> {
        self.added.clear();
        rules.update(RulesUpdate::BeginLoad)?;
        self.add_missing(rules, wanted)?;
        rules.update(RulesUpdate::FinishLoad)?;
        self.loaded_at = Some(Instant::now());
        Ok(())
    }

    fn add_missing(&mut self, rules: &dyn CaptureRules, wanted: &BTreeSet<SocketAddr>) -> Result<(), UpdateError> {
        let missing: Vec<SocketAddr> = wanted.difference(&self.added).copied().collect();
        for address in missing {
            match rules.update(RulesUpdate::Add(address)) {
                Ok(()) => drop(self.added.insert(address)),
                Err(UpdateError::NoRoute) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use weft_common::rng::SeededRng;

    use super::*;

    #[derive(Default)]
    struct Model {
        addresses: BTreeSet<SocketAddr>,
        is_loading: bool,
        is_loaded: bool,
        /// The number of updates until the rules are replaced, and until one fails.
        replaced_in: u64,
        fails_in: u64,
    }

    impl CaptureRules for Mutex<Model> {
        fn state(&self) -> RulesState {
            if self.lock().is_loaded { RulesState::Loaded } else { RulesState::Unloaded }
        }

        fn update(&self, update: RulesUpdate) -> Result<(), UpdateError> {
            let model = &mut *self.lock();
            model.replaced_in = model.replaced_in.wrapping_sub(1);
            model.fails_in = model.fails_in.wrapping_sub(1);
            if model.replaced_in == 0 {
                *model = Model::default();
            }
            match update {
                RulesUpdate::Add(_) if model.fails_in == 0 && model.replaced_in != 0 => {
                    return Err(UpdateError::NotApplied);
                }
                RulesUpdate::Add(address) => drop(model.addresses.insert(address)),
                RulesUpdate::Remove(address) => drop(model.addresses.remove(&address)),
                RulesUpdate::BeginLoad => model.is_loading = true,
                RulesUpdate::FinishLoad => model.is_loaded = model.is_loading,
                RulesUpdate::Unload => model.is_loaded = false,
                RulesUpdate::Set(..) => {}
            }
            Ok(())
        }
    }

    #[test]
    fn loaded_rules_never_lack_an_address_although_they_fail_or_are_replaced() {
        let mut rng = SeededRng::new(1);
        let rules = Mutex::<Model>::default();
        let mut redirection = Redirection::default();
        let mut loaded = 0;
        for _ in 0..2_000 {
            let wanted = (0..6).map(|_| SocketAddr::from(([10, 0, 0, 1], rng.below(9) as u16))).collect();
            rules.lock().replaced_in = rng.below(30);
            rules.lock().fails_in = rng.below(30);
            redirection.update(&rules, &wanted);

            let model = rules.lock();
            assert!(!model.is_loaded || model.addresses.is_superset(&wanted));
            loaded += u32::from(model.is_loaded);
        }
        assert!(loaded > 1_000, "{loaded}");
    }
}
