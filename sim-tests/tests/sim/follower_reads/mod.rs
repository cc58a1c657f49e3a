//! Observers and Kafka consumers read in their own zone. No fault of a replica makes them skip, repeat or stall.

mod site;

use tokio::time::{Instant, sleep};
use weft_kafka_wire::ErrorCode;
use weft_sdk::{Ack, StartAt};
use weft_sim::plan::Fault;

use crate::dead_letters::eventually;
use crate::scenarios::{ms, seeds, transfer_leadership};
use site::{EVENT_BYTES, Site, TOPIC, name, run, site_plan, zone};

const FOLLOWER_FEEDS: &str = "weft_forward_follower_feeds";

async fn until_at_follower(site: &Site) {
    let is_near = async || {
        let is_redirected = site.fetch(site.leader, &zone(site.follower), 0).await.preferred_read_replica >= 0;
        (is_redirected && site.gauge(site.neighbour, FOLLOWER_FEEDS).await > 0).then_some(())
    };
    eventually("the readers use the follower", is_near).await;
}

#[test]
fn a_zone_reads_from_its_own_replica_without_delay() {
    run(site_plan(7901), |mut site| async move {
        site.publish(60, ms(0)).await;
        sleep(ms(200)).await;
        let sent = async |site: &Site| {
            site.gauge(site.leader, "weft_link_sent_bytes_total").await
                + site.gauge(site.leader, "weft_kafka_sent_bytes_total").await
        };
        let before = sent(&site).await;
        let readers = site.readers().await;
        let local = [site.observer(site.follower).await];
        site.expect_all(&readers, ms(3_000)).await;
        site.expect_all(&local, ms(3_000)).await;
        sleep(ms(1_000)).await;
        let crossed = sent(&site).await - before;
        assert!(crossed < 15 * EVENT_BYTES as i64, "the leader sent {crossed} bytes");

        // Without readers, a follower learns of a commit after 50 ms.
        for _ in 0..5 {
            site.publish(1, ms(200)).await;
            site.expect_all(&local, ms(25)).await;
        }

        let began = Instant::now();
        let redirect = site.fetch(site.leader, &zone(site.follower), site.log.len()).await;
        assert!(
            redirect.preferred_read_replica >= 0 && began.elapsed() < ms(250),
            "a redirect does not wait for records"
        );
        assert_eq!(redirect.high_watermark, 65);
        for software in ["", "unknown-library"] {
            let served = site.fetch_as(software, site.leader, &zone(site.follower), 0).await;
            assert_eq!(served.preferred_read_replica, -1, "{software:?} may stall when its replica stops");
            assert!(served.records.is_some_and(|records| !records.is_empty()));
        }
        for (node, rack) in
            [(site.leader, zone(site.leader)), (site.leader, "other".into()), (site.neighbour, zone(site.follower))]
        {
            assert_eq!(site.fetch(node, &rack, 0).await.preferred_read_replica, -1);
        }
        for node in [site.leader, site.follower] {
            let beyond = site.fetch(node, &zone(site.follower), 66).await;
            assert_eq!((beyond.error_code, beyond.preferred_read_replica), (ErrorCode::OFFSET_OUT_OF_RANGE, -1));
        }
        Ok(())
    });
}

#[test]
fn observers_of_a_follower_are_listed() {
    run(site_plan(7902), |mut site| async move {
        site.publish(1, ms(0)).await;
        let live = [site.observer(site.neighbour).await];
        // An observer that stops at the end does not share a feed, and this one has too little credit to get there.
        site.publish(20, ms(0)).await;
        let client = site.shared.connect_pinned(site.follower).await;
        let replaying = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().credit(1).observe().await?;
        site.expect_all(&live, ms(1_000)).await;
        sleep(ms(300)).await;
        assert_eq!(site.gauge(site.follower, FOLLOWER_FEEDS).await, 1);
        assert_eq!(site.client.topics().describe(TOPIC).await?.observers.len(), 2);

        drop(replaying);
        sleep(ms(1_000)).await;
        assert_eq!(site.client.topics().describe(TOPIC).await?.observers.len(), 1);
        Ok(())
    });
}

/// Strikes the follower for 10 s, with a publish every 200 ms.
async fn outlast(mut site: Site, fault: fn(&Site) -> Fault) -> turmoil::Result {
    let readers = site.readers().await;
    let local = [site.observer(site.follower).await];
    site.publish(5, ms(20)).await;
    until_at_follower(&site).await;

    site.inject(fault(&site)).await;
    site.publish(35, ms(200)).await;
    site.expect_all(&readers, ms(1_500)).await;
    assert_eq!(site.fetch(site.leader, &zone(site.follower), 0).await.preferred_read_replica, -1);

    site.publish(25, ms(200)).await;
    site.expect_all(&local, ms(15_000)).await;
    until_at_follower(&site).await;
    site.publish(5, ms(20)).await;
    site.expect_all(&readers, ms(1_000)).await;
    Ok(())
}

#[test]
fn readers_leave_a_lagging_follower_and_return() {
    for seed in seeds([7910, 7911, 7912]) {
        run(site_plan(seed), |site| {
            outlast(site, |it| Fault::SlowDisk { node: it.follower, by: ms(3_000), lasts: ms(10_000) })
        });
    }
}

#[test]
fn readers_leave_a_follower_that_is_cut_off_from_its_leader() {
    for seed in seeds([7920, 7921, 7922]) {
        run(crate::scenarios::without_relays(site_plan(seed)), |site| {
            outlast(site, |it| Fault::Cut { nodes: [it.follower, it.leader], lasts: ms(10_000) })
        });
    }
}

#[test]
fn readers_outlast_a_follower_that_loses_power() {
    for seed in seeds([7930, 7931, 7932]) {
        run(site_plan(seed), |site| {
            outlast(site, |it| Fault::PowerLoss { nodes: vec![it.follower], away: ms(10_000) })
        });
    }
}

#[test]
fn a_follower_whose_lag_is_not_yet_known_causes_no_reset_and_reveals_no_deleted_event() {
    run(site_plan(7940), |mut site| async move {
        let client = site.shared.connect_pinned(site.neighbour).await;
        site.publish(3, ms(0)).await;
        sleep(ms(200)).await;
        site.inject(Fault::Cut { nodes: [site.follower, site.leader], lasts: ms(5_000) }).await;
        site.publish(6, ms(0)).await;
        site.client.topics().truncate(TOPIC, Some(0), StartAt::Offset(2)).await?;

        let ahead = site.fetch(site.neighbour, &zone(site.follower), 8).await;
        assert_eq!((ahead.error_code, ahead.high_watermark), (ErrorCode::NONE, 9));
        assert_eq!(site.gauge(site.neighbour, "weft_forward_follower_fallbacks_total").await, 1);
        assert_eq!(site.fetch(site.neighbour, "", 2).await.high_watermark, 9, "without a rack, the leader responds");

        let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).observe().await?;
        assert_eq!(observer.next().await?.map(|observed| observed.offset), Some(2));
        assert_eq!(site.gauge(site.neighbour, "weft_forward_follower_fallbacks_total").await, 2);
        Ok(())
    });
}

#[test]
fn a_damaged_follower_hides_no_event() {
    run(site_plan(7950), |mut site| async move {
        site.publish(40, ms(0)).await;
        sleep(ms(7_000)).await;
        let disk = &site.nodes[site.follower].disk;
        let mut files = disk.files();
        files.retain(|(path, bytes)| *bytes > 0 && path.extension().is_some_and(|it| it == "seg" || it == "bodies"));
        assert!(!files.is_empty());
        for (path, bytes) in files {
            disk.flip(&path, bytes / 2, 0)?;
        }

        let readers = site.readers().await;
        site.publish(10, ms(100)).await;
        site.expect_all(&readers, ms(5_000)).await;
        assert!(site.gauge(site.follower, "weft_storage_fetched_bytes_total").await > 0, "the readers met the damage");
        until_at_follower(&site).await;
        Ok(())
    });
}

#[test]
fn readers_follow_a_replica_that_moves_and_a_leader_that_changes() {
    run(site_plan(7960), |mut site| async move {
        let readers = site.readers().await;
        let local = [site.observer(site.follower).await];
        site.publish(20, ms(20)).await;
        site.client.cluster().move_replica(0, &name(site.follower), &name(site.neighbour)).await?;
        for _ in 0..40 {
            site.publish(1, ms(200)).await;
            site.expect_all(&readers, ms(3_000)).await;
            site.expect_all(&local, ms(3_000)).await;
        }
        assert!(!site.client.cluster().shards().await?[0].replicas.contains(&name(site.follower)));
        until_at_follower(&site).await;

        for successor in [site.neighbour, site.leader] {
            transfer_leadership(&site.client, TOPIC, &name(successor)).await;
            site.publish(5, ms(100)).await;
            site.expect_all(&readers, ms(400)).await;
        }
        until_at_follower(&site).await;
        Ok(())
    });
}

#[test]
fn a_deposed_leader_serves_nothing_uncommitted_and_resets_no_consumer() {
    for seed in seeds([7970, 7971, 7972]) {
        run(site_plan(seed), |mut site| async move {
            let readers = site.readers().await;
            let rack = zone(site.leader);
            let stranded = [site.consumer(site.leader, site.leader), site.observer(site.leader).await];
            let client = site.shared.connect_pinned(site.leader).await;
            site.publish(5, ms(20)).await;

            site.inject(Fault::Partition { side: vec![site.leader], clients: false, lasts: ms(12_000) }).await;
            client.publish(TOPIC, vec![weft_sdk::event("key", "never committed")], Ack::Accepted).await?.remove(0)?;
            site.publish(5, ms(20)).await;
            assert_eq!(site.fetch(site.leader, &rack, 9).await.error_code, ErrorCode::NOT_LEADER_OR_FOLLOWER);
            site.expect_all(&readers, ms(2_000)).await;
            site.expect_all(&stranded[..1], ms(5_000)).await;

            site.publish(10, ms(500)).await;
            site.expect_all(&stranded, ms(20_000)).await;
            Ok(())
        });
    }
}
