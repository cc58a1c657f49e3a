//! A restore or a promotion that starts with handlers, schedules and queued calls paused.

use std::sync::Arc;

use tokio::time::sleep;
use weft_backup::mirror::{self, PromoteOptions};
use weft_backup::{BackupLocation, BackupOptions, PausedWork, RestoreOptions};
use weft_proto::v1::Schedule;
use weft_proto::v1::schedule::When;
use weft_sdk::calls::CallState;
use weft_sdk::handlers::Binding;
use weft_sdk::{GroupSettings, StartAt};
use weft_sim::workload::durable::for_an_hour;
use weft_sim::workload::durable::service::{self, Transfer};
use weft_sim::workload::queries::eventually;

use super::super::{NAME, Sites};
use super::{restore, run};
use crate::backups::back_up;
use crate::scenarios::ms;

const TOPIC: &str = "ticks";
const QUEUE: &str = "_weft.queue.grpc.sim.Bank";

fn paused(paused: bool) -> GroupSettings {
    GroupSettings { paused: Some(paused), ..GroupSettings::default() }
}

/// Gives the source running and paused work. Returns the ID of a queued call, which waits for an instance.
async fn prepare(sites: &Sites) -> turmoil::Result<String> {
    let client = &sites.source.client;
    client.topics().create(TOPIC, 1).await?;
    client.groups().create(TOPIC, "pulling", StartAt::Earliest, GroupSettings::default()).await?;
    for (name, is_paused) in [("running", false), ("stopped", true)] {
        client.handlers().bind(TOPIC, name, "http:shop/events", Binding::default()).await?;
        client.groups().configure(TOPIC, name, paused(is_paused)).await?;
        let schedule = Schedule {
            name: name.into(),
            topic: TOPIC.into(),
            when: Some(When::EveryMs(1_000)),
            event: Some(weft_sdk::event("", name)),
            paused: is_paused,
            ..Schedule::default()
        };
        client.schedules().create(schedule).await?;
    }
    service::start(&sites.source.shared, for_an_hour()).await?;
    Ok(client.calls().submit_request(Transfer::new(1).queued(1)).await?.id)
}

/// Checks that nothing runs in the new cluster until the reported work is resumed.
async fn check(sites: &Sites, call: &str, work: &[PausedWork]) -> turmoil::Result {
    let new = &sites.standby;
    let group = |topic: &str, group: &str| PausedWork::Group {
        namespace: "default".into(),
        topic: topic.into(),
        group: group.into(),
    };
    let schedule = PausedWork::Schedule { namespace: "default".into(), name: "running".into() };
    let expected = [group(QUEUE, "weft"), group(TOPIC, "running"), schedule];
    assert!(work.len() == expected.len() && expected.iter().all(|it| work.contains(it)), "{work:?}");
    assert_eq!(new.client.handlers().list(None).await?.len(), 2);
    for group in new.client.groups().list(None).await? {
        assert_eq!(group.settings.unwrap_or_default().paused(), group.name != "pulling", "group {}", group.name);
    }

    let ticks = new.values(TOPIC).await.len();
    service::register(&new.shared).await;
    sleep(ms(10_000)).await;
    assert_eq!((new.values(TOPIC).await.len(), service::runs(&sites.source.shared, 1)), (ticks, 0));

    for work in work {
        match work {
            PausedWork::Group { topic, group, .. } => {
                drop(new.client.groups().configure(topic, group, paused(false)).await?)
            }
            PausedWork::Schedule { name, .. } => drop(new.client.schedules().pause(name, false).await?),
        }
    }
    assert_eq!(new.client.calls().wait(call, ms(30_000)).await?.state(), CallState::Completed);
    eventually("the schedule ticks", async || (new.values(TOPIC).await.len() > ticks).then_some(())).await;
    Ok(())
}

#[test]
fn a_paused_restore_runs_nothing_until_it_is_resumed() {
    for has_service in [false, true] {
        run(2098, 1, move |sites| async move {
            let call = prepare(&sites).await?;
            let location = BackupLocation::in_memory();
            back_up(&sites.source.client, &location).await?;
            if has_service {
                // Its queue then runs before the restore begins.
                sites.standby.client.services().update(service::settings(for_an_hour())).await?;
                service::register(&sites.standby.shared).await;
            }

            let options = RestoreOptions { paused: true, ..RestoreOptions::default() };
            let report = restore(&sites.standby.client, &location, &options).await?;
            assert_eq!(report.refused, [""; 0]);
            check(&sites, &call, &report.paused).await
        });
    }
}

#[test]
fn a_paused_promotion_runs_nothing_until_it_is_resumed() {
    run(2099, 1, |sites| async move {
        let call = prepare(&sites).await?;
        sites.copy().await;
        let options = PromoteOptions { paused: true, ..PromoteOptions::default() };
        let report = mirror::promote(&sites.standby.client, NAME, options).await?;
        check(&sites, &call, &report.paused).await
    });
}

#[test]
fn either_command_can_omit_the_calls_that_hold_credentials() {
    for (in_backup, in_restore) in [(true, false), (false, true)] {
        run(2102, 1, move |sites| async move {
            prepare(&sites).await?;
            let location = BackupLocation::in_memory();
            let options = BackupOptions { no_credentials: in_backup, ..BackupOptions::default() };
            let source = &sites.source.client;
            Box::pin(weft_backup::create(source, &location, &options, Arc::new(|_| ()), Arc::new(|_| ()))).await?;

            let options = RestoreOptions { no_credentials: in_restore, ..RestoreOptions::default() };
            let report = restore(&sites.standby.client, &location, &options).await?;
            assert_eq!((report.topics, report.refused), (1, Vec::new()));
            service::register(&sites.standby.shared).await;
            sleep(ms(5_000)).await;
            assert_eq!(service::runs(&sites.source.shared, 1), 0);
            Ok(())
        });
    }
}
