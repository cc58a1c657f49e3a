//! Random commands for two standbys, which overlap, are repeated and are killed at any point.
//!
//! At most one cluster is ever writable. The runbook then leads to exactly one, which has every acknowledged event.

use std::cell::RefCell;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use weft_backup::Error;
use weft_backup::mirror::{self, MirrorOptions, PromoteOptions, WeftSource};
use weft_proto::v1::{MirrorPhase, WriteMode};

use super::{NAME, Site, Sites, options, plan, run_plan};
use crate::scenarios::{ms, seeds};

const TOPIC: &str = "orders";
const COMMANDS_PER_OPERATOR: usize = 8;

#[derive(Clone, Copy, Debug)]
enum Command {
    Run,
    Switch,
    Cancel,
    /// A switch with the two clusters exchanged.
    SwitchBack,
}

async fn perform(command: Command, source: &Site, standby: &Site, options: &MirrorOptions) -> Result<(), Error> {
    let reader = |site: &Site| WeftSource::new(site.client.clone(), &[], options.on_notice.clone());
    match command {
        Command::Run => Box::pin(mirror::run(&standby.client, &mut reader(source), options)).await,
        Command::Switch => Box::pin(mirror::switch(&standby.client, &mut reader(source), options)).await.map(drop),
        Command::Cancel => Box::pin(mirror::cancel(&standby.client, &mut reader(source), options)).await,
        Command::SwitchBack => Box::pin(mirror::switch(&source.client, &mut reader(standby), options)).await.map(drop),
    }
}

/// Runs random commands. Each ends by itself, gets Ctrl-C, or is killed.
async fn operate(source: &Site, standbys: [&Site; 2]) {
    let random = |range| source.kafka.random(range);
    for _ in 0..COMMANDS_PER_OPERATOR {
        let standby = random(0..2) as usize;
        let command = match random(0..8) {
            0 => Command::Run,
            1 => Command::SwitchBack,
            2 | 3 => Command::Cancel,
            _ => Command::Switch,
        };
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
            outcome = perform(command, source, standbys[standby], &options) => println!("{command:?} {standby}: {outcome:?}"),
            () = end => println!("{command:?} {standby} is killed after {lifetime:?}"),
        }
    }
}

async fn phase(standby: &Site) -> MirrorPhase {
    standby.client.cluster().status().await.expect("it responds").mirrors.pop().unwrap_or_default().phase()
}

async fn is_writable(source: &Site) -> bool {
    source.client.cluster().status().await.expect("it responds").write_mode() != WriteMode::Sealed
}

/// Publishes to the source, and checks the invariant between publishes. A promotion cannot be undone, so it is read first.
async fn publish_and_check(source: &Site, standbys: [&Site; 2], acknowledged: &RefCell<Vec<Bytes>>) {
    for number in 0.. {
        let mut promoted = 0;
        for standby in standbys {
            promoted += usize::from(phase(standby).await >= MirrorPhase::Promoting);
        }
        assert!(promoted + usize::from(is_writable(source).await) <= 1, "{promoted} standbys are promoted");

        let text = number.to_string();
        if let Ok(Ok(_)) = timeout(ms(100), source.publish(TOPIC, &text)).await {
            assert_eq!(promoted, 0, "the source has accepted a write after a promotion");
            acknowledged.borrow_mut().push(text.into());
        }
        sleep(ms(20)).await;
    }
}

/// Follows the table of phases in `docs/operations/disaster-recovery.md`. Returns the writable cluster.
async fn follow_runbook<'a>(source: &'a Site, standbys: [&'a Site; 2]) -> turmoil::Result<&'a Site> {
    for standby in standbys {
        if phase(standby).await >= MirrorPhase::Promoting {
            mirror::promote(&standby.client, NAME, PromoteOptions::default()).await?;
            return Ok(standby);
        }
    }
    // Only the standby that has stopped the source can cancel.
    for standby in standbys {
        let _ = perform(Command::Cancel, source, standby, &options()).await;
    }
    assert_eq!(source.client.cluster().status().await?.write_mode(), WriteMode::Unspecified);
    perform(Command::Switch, source, standbys[0], &options()).await?;
    Ok(standbys[0])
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
    let writable = tokio::select! {
        biased;
        () = Box::pin(publish_and_check(source, standbys, &acknowledged)) => unreachable!("it does not end"),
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
