//! Random changes between switches, reversals, promotions, restores and an operator's mistakes.
//!
//! Every event that was acknowledged before a reported cut survives, and the new primary has the old one's definitions.

mod definitions;

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::{sleep, timeout};
use weft_backup::mirror::{self, MirrorOptions, WeftSource};
use weft_backup::{BackupLocation, RestoreOptions};
use weft_common::rng::SeededRng;
use weft_sdk::{Permission, Role};

use super::reversals::reverse;
use super::{Site, Sites, now_ms, options, plan, run_plan};
use crate::backups::back_up;
use crate::scenarios::{ms, seeds};
use definitions::{TOPICS, change_at_random, export};

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Ends with a reversal, which may not have copied anything yet.
    Switch,
    /// Uses one empty cluster as the next standby.
    Promotion,
    /// Uses two.
    Restore,
    KilledSwitch,
    ExchangedClusters,
    MistakenName,
}

const STEPS: [Step; 9] = [
    Step::Switch,
    Step::Switch,
    Step::Switch,
    Step::Switch,
    Step::Promotion,
    Step::Restore,
    Step::KilledSwitch,
    Step::ExchangedClusters,
    Step::MistakenName,
];
/// The first standby, and those that the steps use.
const STANDBYS: usize = 4;
const CHANGES_PER_ROUND: usize = 30;

struct AcknowledgedEvent {
    topic: &'static str,
    text: String,
    at_ms: i64,
}

struct Runbook {
    sites: Sites,
    rng: SeededRng,
    /// The events that the primary must have.
    events: Vec<AcknowledgedEvent>,
    published: usize,
}

impl Runbook {
    async fn change_primary(&mut self) {
        for _ in 0..CHANGES_PER_ROUND {
            change_at_random(&self.sites.source.client, &mut self.rng).await;
            let topic = TOPICS[self.rng.below(TOPICS.len() as u64) as usize];
            self.published += 1;
            let text = self.published.to_string();
            self.sites.source.publish(topic, &text).await.expect("the primary accepts writes");
            self.events.push(AcknowledgedEvent { topic, text, at_ms: now_ms() });
        }
    }

    /// Checks the events that were acknowledged before a cut, and forgets the others.
    async fn check_events(&mut self, cut_ms: i64) {
        self.events.retain(|event| event.at_ms < cut_ms);
        for topic in TOPICS {
            let stored = self.sites.source.values(topic).await;
            let distinct = BTreeSet::from_iter(stored.iter().map(|data| &data[..]));
            assert_eq!(distinct.len(), stored.len(), "topic {topic} has duplicates");
            for event in self.events.iter().filter(|event| event.topic == topic) {
                assert!(distinct.contains(event.text.as_bytes()), "event {} of topic {topic} is lost", event.text);
            }
        }
    }

    async fn check_definitions(&self, wanted: &BTreeSet<String>) -> turmoil::Result {
        let found = export(&self.sites.source.client).await?;
        let missing = Vec::from_iter(wanted.difference(&found));
        let unexpected = Vec::from_iter(found.difference(wanted));
        assert!(missing.is_empty() && unexpected.is_empty(), "missing: {missing:#?}, unexpected: {unexpected:#?}");
        Ok(())
    }

    fn exchange(&mut self) {
        std::mem::swap(&mut self.sites.source, &mut self.sites.standby);
    }

    fn empty_cluster(&mut self) -> Site {
        self.sites.others.pop().expect("the plan has enough clusters")
    }

    async fn switch(&mut self) -> turmoil::Result {
        let own = format!("{}{}", definitions::OWN_PREFIX, self.published);
        let role = Role { name: own.clone(), allows: vec![Permission::Subscribe.into()], ..Role::default() };
        self.sites.standby.client.access().set_role(role).await?;
        let wanted = export(&self.sites.source.client).await?;

        let report = self.sites.switch().await?;
        assert!(report.warnings.is_empty() && report.compared.is_some(), "{report:?}");
        self.exchange();
        self.check_events(i64::MAX).await;
        self.check_definitions(&wanted).await?;
        assert!(self.sites.source.client.access().roles().await?.iter().any(|role| role.name == own));

        self.change_primary().await;
        reverse(&self.sites).await;
        Ok(())
    }

    async fn promote(&mut self) -> turmoil::Result {
        let has_cut = self.sites.status().await.is_some_and(|status| status.checkpoint.is_some());
        let mut wanted = None;
        if !has_cut || self.rng.below(2) == 0 {
            self.sites.copy().await;
            wanted = Some(export(&self.sites.source.client).await?);
            self.change_primary().await;
        }

        let report = self.sites.promote(false).await?;
        self.exchange();
        self.sites.standby = self.empty_cluster();
        self.check_events(report.cut_ms.expect("it has a cut")).await;
        match wanted {
            Some(wanted) => self.check_definitions(&wanted).await,
            None => Ok(()),
        }
    }

    async fn restore(&mut self) -> turmoil::Result {
        let location = BackupLocation::in_memory();
        let wanted = export(&self.sites.source.client).await?;
        sleep(ms(1)).await;
        let began_ms = now_ms();
        back_up(&self.sites.source.client, &location).await?;
        self.change_primary().await;

        self.sites.source = self.empty_cluster();
        self.sites.standby = self.empty_cluster();
        let options = RestoreOptions::default();
        let report =
            Box::pin(weft_backup::restore(&self.sites.source.client, &location, &options, Arc::new(|_| ()))).await?;
        assert_eq!(report.refused, [""; 0]);
        self.check_events(began_ms).await;
        self.check_definitions(&wanted).await
    }

    async fn kill_switch(&mut self) -> turmoil::Result {
        self.sites.copy().await;
        let _ = timeout(ms(self.rng.below(1_500)), self.sites.switch()).await;
        sleep(ms(500)).await;
        // The cancellation fails if the promotion has begun.
        if self.sites.cancel().await.is_ok() {
            return Ok(());
        }
        self.sites.switch().await?;
        self.exchange();
        self.check_events(i64::MAX).await;
        reverse(&self.sites).await;
        Ok(())
    }

    /// Tries a switch that must promote nothing, and change nothing at the primary.
    async fn make_mistake(&self, target: &Site, source: &Site, name: &str) -> turmoil::Result {
        self.sites.copy().await;
        let wanted = export(&self.sites.source.client).await?;
        let options = MirrorOptions { name: name.into(), ..options() };
        let mut source = WeftSource::new(source.client.clone(), &[], options.on_notice.clone());
        let outcome = Box::pin(mirror::switch(&target.client, &mut source, &options)).await;
        // After a reversal, exchanged clusters repeat the switch that is already complete.
        assert!(outcome.as_ref().ok().is_none_or(|report| report.counts.is_none()), "{outcome:?}");
        self.check_definitions(&wanted).await
    }

    async fn perform(&mut self, step: Step) -> turmoil::Result {
        let Sites { source, standby, .. } = &self.sites;
        match step {
            Step::Switch => Box::pin(self.switch()).await,
            Step::Promotion => Box::pin(self.promote()).await,
            Step::Restore => Box::pin(self.restore()).await,
            Step::KilledSwitch => Box::pin(self.kill_switch()).await,
            Step::ExchangedClusters => Box::pin(self.make_mistake(source, standby, super::NAME)).await,
            Step::MistakenName => Box::pin(self.make_mistake(standby, source, "other")).await,
        }
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn events_and_definitions_survive_any_sequence_of_recoveries() {
    for seed in seeds([2171, 2172, 2173, 2174, 2175, 2176]) {
        run_plan(plan(seed, 1, STANDBYS), move |sites| async move {
            let mut runbook = Runbook { sites, rng: SeededRng::new(seed), events: Vec::new(), published: 0 };
            for topic in TOPICS {
                runbook.sites.source.client.topics().create(topic, 1).await?;
            }
            let mut steps = STEPS;
            steps.sort_by_cached_key(|_| runbook.rng.draw());
            for step in steps {
                println!("seed {seed}: {step:?}");
                runbook.change_primary().await;
                runbook.perform(step).await?;
            }
            Ok(())
        });
    }
}
