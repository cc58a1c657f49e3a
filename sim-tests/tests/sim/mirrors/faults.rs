//! Promotions and switches while both clusters and the mirror's process fail, judged by the checkers of backups.

use std::cell::RefCell;
use std::rc::Rc;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weft_sdk::Retention;
use weft_sim::plan::Fault;
use weft_sim::workload::kafka::transactions::{
    LATEST, LEDGER, LEDGER_PARTITIONS, Storm, WRITERS, restored_history, writer,
};
use weft_sim::workload::queries::{connect, create_topic, eventually};

use super::{Site, Sites, run};
use crate::outputs::backups::{GROUP, TOPICS, Violations, check, start_pipeline};
use crate::scenarios::{ms, seeds};

/// Injects a random fault into the cluster whose nodes begin at `first`.
pub(super) fn strike(sites: &Sites, first: usize) {
    let node = first + sites.source.kafka.random(0..3) as usize;
    sites.inject(match sites.source.kafka.random(0..4) {
        0 => Fault::PowerLoss { nodes: (first..first + 3).collect(), away: ms(300) },
        1 => Fault::Partition { side: vec![node], clients: true, lasts: ms(1_200) },
        2 => Fault::Pause { node, lasts: ms(1_200) },
        _ => Fault::Kill { node, away: ms(600) },
    });
}

/// Mirrors for a few seconds, with faults in both clusters and crashes of the process.
async fn follow_through_faults(sites: &Sites) {
    sites.copy().await;
    for first in [0, 3, 0, 3] {
        let process = sites.follow();
        sites.source.kafka.pause(300..900).await;
        strike(sites, first);
        sites.source.kafka.pause(700..1_500).await;
        assert!(!process.is_finished(), "{:?}", process.await);
        process.abort();
    }
}

/// Loses the source in the middle of a round. The first promotion is interrupted, and the second meets a fault.
async fn lose_source(sites: &Sites, keep_later_events: bool) {
    sites.copy_without_checkpoint().await;
    sites.inject(Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(3_600_000) });
    let _ = timeout(ms(sites.source.kafka.random(50..500)), sites.promote(keep_later_events)).await;
    strike(sites, 3);
    eventually("the standby is promoted", async || sites.promote(keep_later_events).await.ok()).await;
}

pub(super) async fn pipeline_violations(site: &Site) -> turmoil::Result<Violations> {
    // The last fault ends within this time.
    sleep(ms(1_500)).await;
    let client = connect(&site.shared).await;
    let mut violations = Violations::default();
    let acks = check(&client, 0, &mut violations).await? + check(&client, 1, &mut violations).await?;
    assert!(acks > 30, "the standby has only {acks} acks");
    Ok(violations)
}

async fn promote_pipeline(sites: Sites, keep_later_events: bool) -> turmoil::Result<Violations> {
    let workers = start_pipeline(&sites.source.shared, &sites.source.client).await?;
    follow_through_faults(&sites).await;
    drop(workers);
    let published = sites.source.events(TOPICS[0]).await;
    let seen = sites.standby.events(TOPICS[0]).await;
    lose_source(&sites, keep_later_events).await;

    let kept = sites.standby.events(TOPICS[0]).await;
    assert!(seen.iter().all(|event| kept.contains(event)), "a promotion keeps what readers have seen");
    for partition in 0..2 {
        let pairs = kept.iter().filter(|it| it.0 == partition).zip(published.iter().filter(|it| it.0 == partition));
        pairs.for_each(|(kept, published)| assert_eq!(kept, published, "the standby has a prefix"));
    }
    pipeline_violations(&sites.standby).await
}

#[test]
fn promoted_acks_have_exactly_their_results() {
    for seed in seeds([2001, 2002, 2003, 2004, 2005, 2006]) {
        run(seed, 3, move |sites| async move {
            assert_eq!(promote_pipeline(sites, false).await?, Violations::default(), "P19, seed {seed}");
            Ok(())
        });
    }
}

/// Also shows that the scenario has events to discard.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn keeping_later_events_repeats_results_but_loses_none() {
    run(2001, 3, |sites| async move {
        let violations = promote_pipeline(sites, true).await?;
        assert_eq!(violations.lost, [""; 0]);
        assert!(!violations.repeated.is_empty());
        Ok(())
    });
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_switch_keeps_every_event_and_ack() {
    for seed in seeds([2011, 2012, 2013, 2014]) {
        run(seed, 3, move |sites| async move {
            let Sites { source, standby, .. } = &sites;
            let _workers = start_pipeline(&source.shared, &source.client).await?;
            sites.copy().await;
            let process = sites.follow();
            for first in [0, 3] {
                let _ = timeout(ms(source.kafka.random(500..1_800)), sites.switch()).await;
                strike(&sites, first);
            }
            eventually("the switch completes", async || sites.switch().await.ok()).await;
            process.await??;

            // The source's clients are still running.
            assert_eq!(pipeline_violations(standby).await?, Violations::default(), "P19, seed {seed}");
            assert_eq!(standby.events(TOPICS[0]).await, source.events(TOPICS[0]).await);
            for topic in &TOPICS[..2] {
                let mut acks = Vec::new();
                for site in [source, standby] {
                    let describe = async || {
                        site.client.groups().describe(topic, GROUP).await.ok().filter(|it| it.cursors.len() == 2)
                    };
                    let cursors = eventually("the leaders respond", describe).await.cursors;
                    acks.push(Vec::from_iter(cursors.into_iter().map(|it| (it.acked_below, it.acked))));
                }
                assert_eq!(acks[0], acks[1], "seed {seed}");
            }
            Ok(())
        });
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn promoted_transactions_are_whole_or_absent() {
    for seed in seeds([2021, 2022, 2023, 2024]) {
        run(seed, 3, move |sites| async move {
            let Site { shared, client, kafka } = &sites.source;
            let storm = Rc::new(Storm { kafka: kafka.clone(), native: shared.clone(), history: RefCell::default() });
            create_topic(client, LEDGER, LEDGER_PARTITIONS.unsigned_abs(), Retention::default()).await;
            create_topic(client, LATEST, 1, Retention { compacted: Some(true), ..Retention::default() }).await;
            let mut writers = JoinSet::new();
            for number in 0..WRITERS {
                writers.spawn_local(writer::run(storm.clone(), number));
            }

            follow_through_faults(&sites).await;
            let is_planned = seed % 2 == 0;
            if is_planned {
                eventually("the switch completes", async || sites.switch().await.ok()).await;
            } else {
                lose_source(&sites, false).await;
            }
            sleep(ms(1_500)).await;
            drop(writers);

            let mut history = restored_history(&connect(&sites.standby.shared).await, &storm).await;
            if is_planned {
                history.attempts = storm.history.borrow().attempts.clone();
            }
            assert!(history.offsets.iter().sum::<i64>() > 5, "seed {seed} has too few commits");
            assert_eq!(
                Vec::from_iter(history.violations().iter().map(ToString::to_string)),
                [""; 0],
                "P19, seed {seed}"
            );
            Ok(())
        });
    }
}
