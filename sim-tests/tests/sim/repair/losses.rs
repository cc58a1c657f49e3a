//! A loss is reported to its readers, and affects nothing else.

use std::time::{SystemTime, UNIX_EPOCH};

use weft_backup::BackupLocation;
use weft_sdk::Event;

use super::*;
use crate::backups::{back_up, restore};
use crate::http::request_events;

impl Bench {
    pub(super) fn lose(&self, offset: u64) {
        (0..3).for_each(|node| self.corrupt(node, offset));
    }

    /// Corrupts up to `count` log entries of the last small events.
    fn corrupt_journal(&self, node: usize, count: usize) {
        let mut flipped = 0;
        for (path, data) in self.files(node, &["wal"]) {
            for at in (0..data.len()).filter(|at| data[*at..].starts_with(b"<011")).take(count - flipped) {
                self.nodes[node].disk.flip(&path, at as u64, 0).expect("it exists");
                flipped += 1;
            }
        }
        assert!(flipped > 0);
    }

    pub(super) async fn accept(&self, first: u64, last: u64) {
        self.expect_problem(&format!("--partition 0 --first {first} --last {last}")).await;
        eventually("the loss is accepted", async || {
            self.client.topics().accept_loss(TOPIC, 0, first..=last).await.ok()
        })
        .await;
    }
}

#[test]
fn a_backup_has_the_events_before_an_accepted_loss_at_the_end() {
    run(scrubbed(7381), |bench| async move {
        bench.lose(EVENTS - 1);
        bench.accept(EVENTS - 1, EVENTS - 1).await;
        bench.expect_repaired(0..EVENTS - 1).await;

        // The second backup reuses the objects of the first.
        let location = BackupLocation::in_memory();
        for number in 0..2 {
            let id = back_up(&bench.client, &location).await?.head.id;
            let copy = restore(&bench.client, &location, &id, number).await;
            let offsets =
                weft_sim::workload::queries::read_all(&copy, TOPIC).await.into_iter().map(|(_, offset, _)| offset);
            assert_eq!(Vec::from_iter(offsets), Vec::from_iter(0..EVENTS - 1));
            copy.topics().delete(TOPIC).await?;
        }
        Ok(())
    });
}

#[test]
fn a_backup_keeps_the_lost_events_that_an_earlier_one_has() {
    run(scrubbed(7415), |bench| async move {
        let location = BackupLocation::in_memory();
        back_up(&bench.client, &location).await?;
        bench.publish(EVENTS..EVENTS + 3).await;
        sleep(ms(7_000)).await;
        (EVENTS - 2..=EVENTS).for_each(|offset| bench.lose(offset));
        bench.kill(&[0, 1, 2]).await;
        bench.expect_problem("have no intact copy").await;

        let report = back_up(&bench.client, &location).await?;
        let range = format!("offsets {EVENTS} to {EVENTS} ");
        assert!(matches!(&report.warnings[..], [warning] if warning.contains(&range)), "{:?}", report.warnings);
        let copy = restore(&bench.client, &location, &report.head.id, 0).await;
        let offsets = weft_sim::workload::queries::read_all(&copy, TOPIC).await.into_iter().map(|it| it.1);
        assert_eq!(Vec::from_iter(offsets), Vec::from_iter((0..EVENTS + 3).filter(|offset| *offset != EVENTS)));
        Ok(())
    });
}

#[test]
fn a_group_gets_an_error_at_lost_last_events_and_passes_them_once_they_are_accepted() {
    run(scrubbed(7371), |bench| async move {
        // All of the last segment, and the end of the one before.
        (100..EVENTS).for_each(|offset| bench.lose(offset));
        bench.client.groups().create(TOPIC, "all", StartAt::Earliest, GroupSettings::default()).await?;
        let mut consumer = bench.client.subscriber(TOPIC).group("all").await?;
        for _ in 0..100 {
            timeout(ms(20_000), consumer.next()).await??.handle.ack();
        }
        let error = timeout(ms(20_000), consumer.next()).await?.map(drop).expect_err("the next event is lost");
        assert!(error.code() == ErrorCode::Corrupt && error.to_string().contains("offsets 100 to"), "{error}");

        bench.client.topics().accept_loss(TOPIC, 0, 100..=EVENTS - 1).await?;
        bench.expect_repaired(0..100).await;
        let mut consumer = bench.client.subscriber(TOPIC).group("all").await?;
        let is_done =
            async || (bench.client.groups().describe(TOPIC, "all").await.ok()?.cursors.first()?.lag == 0).then_some(());
        eventually("the group has passed the lost events", is_done).await;

        sleep(ms(4_000)).await;
        bench.kill(&[0, 1, 2]).await;
        bench.expect_repaired(0..100).await;
        bench.publish(EVENTS..EVENTS + 1).await;
        assert_eq!(timeout(ms(20_000), consumer.next()).await??.offset, EVENTS);
        bench.expect_repaired((0..100).chain([EVENTS])).await;
        Ok(())
    });
}

#[test]
fn a_group_gets_the_events_of_its_other_partitions_before_the_error() {
    run(Plan { shards: 2, ..scrubbed(7375) }, |bench| async move {
        bench.client.topics().create("wide", 6).await?;
        let producer = bench.client.producer("wide").open().await?;
        let mut partitions = Vec::new();
        for number in 900..960 {
            partitions
                .push(producer.send(weft_sdk::event(number.to_string(), payload(number))).await?.await?.partition);
        }
        sleep(ms(7_000)).await;
        bench.lose(900);

        bench.client.groups().create("wide", "all", StartAt::Earliest, GroupSettings::default()).await?;
        let mut consumer = bench.client.subscriber("wide").group("all").await?;
        for _ in partitions.iter().filter(|partition| **partition != partitions[0]) {
            timeout(ms(20_000), consumer.next()).await??.handle.ack();
        }
        assert_eq!(timeout(ms(20_000), consumer.next()).await?.err().map(|it| it.code()), Some(ErrorCode::Corrupt));
        Ok(())
    });
}

#[test]
fn replicas_are_rebuilt_with_all_events_but_the_lost_ones() {
    run(scrubbed(7381), |bench| async move {
        bench.lose(40);
        bench.corrupt(0, 43);
        bench.corrupt(1, 44);
        bench.expect_problem("--first 40 --last 40").await;
        for node in [2, 0, 1] {
            bench.inject(Fault::Replace { node, away: ms(500) });
            sleep(ms(5_000)).await;
            timeout(ms(40_000), transfer_leadership(&bench.client, TOPIC, &bench.nodes[node].name)).await?;
            let (before, error) = bench.read(0).await;
            assert_eq!((before, error.map(|it| it.code())), (Vec::from_iter(0..40), Some(ErrorCode::Corrupt)));
            sleep(ms(3_000)).await;
        }
        bench.accept(40, 40).await;
        bench.expect_repaired((0..40).chain(41..EVENTS)).await;
        Ok(())
    });
}

#[test]
fn lost_delayed_events_do_not_hold_up_the_others() {
    run(scrubbed(7391), |bench| async move {
        let deliver_at_ms = (SystemTime::now().duration_since(UNIX_EPOCH)? + ms(9_000)).as_millis() as i64;
        let producer = bench.client.producer(TOPIC).open().await?;
        for number in [900, EVENTS, 903] {
            producer.send(Event { deliver_at_ms, ..weft_sdk::event("k", payload(number)) }).await?.await?;
        }
        sleep(ms(7_000)).await;
        bench.lose(900);
        bench.lose(903);
        sleep(ms(4_000)).await;
        assert_eq!(bench.read(EVENTS).await.0, [EVENTS]);

        bench.accept(0, 0).await;
        bench.accept(2, 2).await;
        bench.expect_repaired(0..=EVENTS).await;
        let deliver_at_ms = (SystemTime::now().duration_since(UNIX_EPOCH)? + ms(1_000)).as_millis() as i64;
        producer.send(Event { deliver_at_ms, ..weft_sdk::event("k", payload(EVENTS + 1)) }).await?.await?;
        sleep(ms(2_000)).await;
        bench.expect_repaired(0..=EVENTS + 1).await;
        Ok(())
    });
}

#[test]
fn a_backup_records_its_losses_and_has_all_other_events() {
    run(scrubbed(7411), |bench| async move {
        let deliver_at_ms = (SystemTime::now().duration_since(UNIX_EPOCH)? + ms(3_600_000)).as_millis() as i64;
        let producer = bench.client.producer(TOPIC).open().await?;
        for number in [900, 903, 906, 909, 912] {
            producer
                .send(Event { deliver_at_ms, ..weft_sdk::event(number.to_string(), payload(number)) })
                .await?
                .await?;
        }
        sleep(ms(7_000)).await;
        [40, 900, 906].into_iter().for_each(|number| bench.lose(number));
        // Only a follower has this one.
        transfer_leadership(&bench.client, TOPIC, "n1").await;
        (0..2).for_each(|node| bench.corrupt(node, 912));

        // A list has the other events, and names each loss once.
        let mut listed = Vec::new();
        let mut token = String::new();
        for _ in 0..4 {
            match bench.client.schedules().delayed(TOPIC, &token).await {
                Ok(page) => {
                    listed.extend(page.events.iter().map(|event| event.ticket.to_string()));
                    token = page.next_page_token;
                }
                Err(error) => {
                    assert_eq!(error.code(), ErrorCode::Corrupt);
                    token.clone_from(&error.lost_events().expect("the list continues").next_page_token);
                    listed.push(format!("lost before {token}"));
                }
            }
        }
        assert_eq!(listed, ["lost before 0/1", "1", "lost before 0/3", "3", "4"]);
        assert_eq!(token, "");

        let location = BackupLocation::in_memory();
        let report = back_up(&bench.client, &location).await?;
        let verified = weft_backup::verify(&location, None, Arc::new(|_| ())).await?;
        assert!(report.head.has_losses && verified.damaged.is_empty());
        for warnings in [&report.warnings, &verified.warnings] {
            assert_eq!(warnings.len(), 3, "{warnings:?}");
            for (warning, range) in warnings.iter().zip(["offsets 40 to 40", "tickets 0 to 0", "tickets 2 to 2"]) {
                assert!(warning.contains(range), "{warning}");
            }
        }

        let copy = restore(&bench.client, &location, &report.head.id, 0).await;
        assert_eq!(weft_sim::workload::queries::read_all(&copy, TOPIC).await.len() as u64, EVENTS - 1);
        let delayed = copy.schedules().delayed(TOPIC, "").await?.events;
        assert_eq!(Vec::from_iter(delayed.into_iter().map(|event| event.key)), ["903", "909", "912"]);
        Ok(())
    });
}

#[test]
fn a_loss_prevents_neither_a_stop_nor_a_search_by_time_nor_retention() {
    run(scrubbed(7412), |bench| async move {
        let since_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as i64 - 1_000;
        bench.publish(EVENTS..EVENTS + 3).await;
        // This includes the last batch of a segment.
        (30..100).for_each(|offset| bench.lose(offset));
        bench.kill(&[0, 1, 2]).await;
        bench.expect_problem("have no intact copy").await;
        for node in ["n1", "n2", "n3"] {
            let is_safe = async || bench.client.cluster().check_stop(node).await.ok().filter(|it| it.safe);
            eventually("the node is safe to stop", is_safe).await;
        }

        let mut observer = bench.client.subscriber(TOPIC).start(StartAt::Time(since_ms)).observe().await?;
        assert_eq!(timeout(ms(20_000), observer.next()).await??.map(|it| it.offset), Some(EVENTS));

        bench.client.topics().retention(TOPIC, Retention { age_ms: Some(1_000), ..Retention::default() }).await?;
        let is_trimmed = async || {
            let start = bench.client.topics().describe(TOPIC).await.ok()?.partitions.first()?.start_offset();
            (start >= 100).then_some(())
        };
        eventually("retention passes the loss", is_trimmed).await;
        Ok(())
    });
}

#[test]
fn a_dead_letter_whose_loss_is_accepted_leaves_the_outbox() {
    run(scrubbed(7413), |bench| async move {
        bench.client.groups().create(TOPIC, "all", StartAt::Earliest, GroupSettings::default()).await?;
        let mut consumer = bench.client.subscriber(TOPIC).group("all").await?;
        for _ in 1..EVENTS {
            timeout(ms(20_000), consumer.next()).await??.handle.ack();
        }
        let last = timeout(ms(20_000), consumer.next()).await??;
        let offset = last.offset;
        (offset..EVENTS).for_each(|offset| bench.lose(offset));
        last.handle.park("invalid");
        let unsent = async || {
            let export = bench.client.backups().export_partition(TOPIC, 0, u64::MAX).await.ok()?;
            Some(export.unsent_dead_letters.len())
        };
        sleep(ms(3_000)).await;
        assert_eq!(unsent().await, Some(1));

        bench.accept(offset, EVENTS - 1).await;
        eventually("the outbox is empty", async || unsent().await.filter(|count| *count == 0)).await;
        Ok(())
    });
}

#[test]
fn a_page_fails_while_the_only_intact_copy_is_down() {
    run(scrubbed(7395), |bench| async move {
        bench.inject(Fault::Kill { node: 2, away: ms(14_000) });
        sleep(ms(2_000)).await;
        bench.corrupt(0, 0);
        bench.corrupt(1, 0);
        let page = request_events(&bench.shared.servers[0], TOPIC, ::http::Request::builder(), "".into()).await?;
        assert_eq!(page.status(), 503);
        bench.expect_repaired(0..EVENTS).await;
        Ok(())
    });
}

#[test]
fn journals_that_rot_on_all_running_nodes_do_not_fence_them_at_the_next_start() {
    let settings = settings(&[("storage.log_cache_bytes", "4 KiB")]);
    run(Plan { settings, ..scrubbed(7397) }, |bench| async move {
        (0..3).for_each(|node| bench.corrupt_journal(node, usize::MAX));
        sleep(ms(15_000)).await;
        bench.kill(&[0, 1, 2]).await;
        bench.expect_repaired(0..EVENTS).await;
        Ok(())
    });
}

#[test]
fn recovery_continues_from_the_checkpoint_of_a_fenced_survivor() {
    run(scrubbed(7399), |mut bench| async move {
        bench.kill(&[0, 1, 2]).await;
        bench.corrupt_journal(0, 1);
        bench.nodes[0].recovers.store(true, std::sync::atomic::Ordering::Relaxed);
        bench.nodes[1..].iter().for_each(|node| node.disk.clear("/data".as_ref()));
        bench.client = connect(&bench.shared).await;
        bench.expect_repaired(0..EVENTS).await;
        let producer = bench.client.producer(TOPIC).open().await?;
        assert!(
            producer.send(weft_sdk::event("k", "later")).await?.await?.offset > Some(EVENTS),
            "a new history begins"
        );
        Ok(())
    });
}

#[test]
fn the_status_names_the_lost_ranges_of_all_segments() {
    run(scrubbed(7414), |bench| async move {
        [10, 100].into_iter().for_each(|offset| bench.lose(offset));
        bench.expect_problem("--first 10 --last 10").await;
        bench.expect_problem("--first 100 --last 100").await;
        bench.accept(100, 100).await;
        bench.accept(10, 10).await;
        bench.expect_repaired((0..EVENTS).filter(|offset| ![10, 100].contains(offset))).await;
        Ok(())
    });
}
