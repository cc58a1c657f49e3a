//! Random commands for two standbys and in both directions, which overlap, are repeated and are killed at any point.
//!
//! At most one cluster is ever writable. The runbook then leads to exactly one, which has every acknowledged event.

use std::cell::RefCell;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use weft_backup::Error;
use weft_backup::mirror::{self, MirrorOptions, PromoteOptions, WeftSource};
use weft_proto::v1::MirrorPhase;

use super::{NAME, Site, Sites, options, plan, run_plan};
use crate::scenarios::{ms, seeds};

const TOPIC: &str = "orders";
const COMMANDS_PER_OPERATOR: usize = 8;

#[derive(Clone, Copy, Debug)]
enum Command {
    Run,
    Switch,
    Cancel,
}

async fn perform(command: Command, source: &Site, standby: &Site, options: &MirrorOptions) -> Result<(), Error> {
    let reader = |site: &Site| WeftSource::new(site.client.clone(), &[], options.on_notice.clone());
    match command {
        Command::Run => Box::pin(mirror::run(&standby.client, &mut reader(source), options)).await,
        Command::Switch => Box::pin(mirror::switch(&standby.client, &mut reader(source), options)).await.map(drop),
        Command::Cancel => Box::pin(mirror::cancel(&standby.client, &mut reader(source), options)).await,
    }
}

/// Runs random commands. Each ends by itself, gets Ctrl-C, or is killed.
async fn operate(source: &Site, standbys: [&Site; 2]) {
    let random = |range| source.kafka.random(range);
    for _ in 0..COMMANDS_PER_OPERATOR {
        let standby = random(0..2) as usize;
        let command = match random(0..8) {
            0 | 1 => Command::Run,
            2 | 3 => Command::Cancel,
            _ => Command::Switch,
        };
        let is_reversed = random(0..3) == 0;
        let (from, to) = if is_reversed { (standbys[standby], source) } else { (source, standbys[standby]) };
        let step = format!("{command:?} {} standby {standby}", if is_reversed { "from" } else { "to" });
        let options = options();
        let lifetime = ms(random(0..1_400));
        let is_killed = random(0..2) == 0;
        let end = async {
            sleep(lifetime).await;
            if !is_killed {
                options.stop.cancel();
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            outcome = perform(command, from, to, &options) => println!("{step}: {outcome:?}"),
            () = end => println!("{step} is killed after {lifetime:?}"),
        }
    }
}

/// Publishes to a cluster for ever. If two accept events at the same time, the final one lacks some.
async fn publish(site: &Site, prefix: usize, acknowledged: &RefCell<Vec<Bytes>>) {
    for number in 0..=u32::MAX {
        let text = format!("{prefix}-{number}");
        if let Ok(Ok(_)) = timeout(ms(100), site.publish(TOPIC, &text)).await {
            acknowledged.borrow_mut().push(text.into());
        }
        sleep(ms(20)).await;
    }
}

/// Follows the table of phases in `docs/operations/disaster-recovery.md`. Returns the writable cluster.
async fn follow_runbook<'a>(source: &'a Site, standbys: [&'a Site; 2]) -> turmoil::Result<&'a Site> {
    let sites = [source, standbys[0], standbys[1]];
    for site in sites {
        let mirrors = site.client.cluster().status().await?.mirrors;
        if mirrors.iter().any(|mirror| mirror.phase() == MirrorPhase::Promoting) {
            mirror::promote(&site.client, NAME, PromoteOptions::default()).await?;
        }
    }
    // Only the standby that has stopped a source can cancel.
    for standby in standbys {
        let _ = perform(Command::Cancel, source, standby, &options()).await;
        let _ = perform(Command::Cancel, standby, source, &options()).await;
    }

    let mut writable = Vec::new();
    for site in sites {
        if let Ok(Ok(_)) = timeout(ms(1_000), site.publish(TOPIC, "probe")).await {
            writable.push(site);
        }
    }
    assert_eq!(writable.len(), 1, "exactly one cluster is writable");
    let next = if std::ptr::eq(writable[0], source) { standbys[0] } else { source };
    // This repeats a switch that was killed before its redirect.
    let _ = perform(Command::Switch, next, writable[0], &options()).await;
    let options_of_run = options();
    let run = || timeout(ms(3_000), perform(Command::Run, writable[0], next, &options_of_run));
    // A run with exchanged clusters leaves a mirror of another source. Its deletion fails if it has copied any topic.
    if let Ok(Err(error)) = run().await {
        assert!(error.to_string().contains("or promote or delete the mirror"), "{error}");
        mirror::delete(&next.client, NAME, false).await?;
        let _ = run().await;
    }
    perform(Command::Switch, writable[0], next, &options()).await?;
    Ok(next)
}

async fn scenario(sites: Sites) -> turmoil::Result {
    let source = &sites.source;
    let standbys = [&sites.standby, &sites.others[0]];
    source.client.topics().create(TOPIC, 1).await?;
    source.publish(TOPIC, "first").await?;
    for standby in standbys {
        let _ = timeout(ms(1_500), perform(Command::Run, source, standby, &options())).await;
    }

    let acknowledged = RefCell::new(vec![Bytes::from("first")]);
    let commands = async {
        tokio::join!(operate(source, standbys), operate(source, standbys));
        // The requests of killed commands arrive within this time.
        sleep(ms(500)).await;
        let writable = follow_runbook(source, standbys).await;
        sleep(ms(500)).await;
        writable
    };
    let publishers = async {
        tokio::join!(
            publish(source, 0, &acknowledged),
            publish(standbys[0], 1, &acknowledged),
            publish(standbys[1], 2, &acknowledged)
        )
    };
    let writable = tokio::select! {
        biased;
        _ = Box::pin(publishers) => unreachable!("it does not end"),
        writable = Box::pin(commands) => writable?,
    };

    let kept = writable.values(TOPIC).await;
    assert_eq!(Vec::from_iter(acknowledged.take().into_iter().filter(|text| !kept.contains(text))), [""; 0]);
    writable.publish(TOPIC, "last").await?;
    Ok(())
}

#[test]
fn any_order_of_commands_leaves_at_most_one_writer_and_a_way_forward() {
    for seed in 2121..2127 {
        run_plan(plan(seed, 1, 2), scenario);
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn many_more_orders_do_too() {
    for first in seeds([2200, 2240, 2280]) {
        for seed in first..first + 40 {
            run_plan(plan(seed, 1, 2), scenario);
        }
    }
}
