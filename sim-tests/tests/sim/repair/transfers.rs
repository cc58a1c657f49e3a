//! A replica fetches only what it lacks, whatever interrupts it.

use super::*;

const FETCHED: &str = "weft_storage_fetched_bytes_total";
const SEGMENT_BYTES: i64 = 64 << 10;
/// With this many events, a rebuild has 13 files.
const MANY: u64 = 360;

impl Bench {
    async fn fetched(&self, node: usize) -> i64 {
        self.shared.gauge(node, FETCHED).await.unwrap_or(0)
    }

    async fn stored_bytes(&self) -> i64 {
        self.client.topics().describe(TOPIC).await.expect("it exists").partitions[0].bytes() as i64
    }

    /// Lets node 2 fetch half of a rebuild. Returns the size of the whole, and the bytes fetched.
    async fn half_rebuilt(&self) -> (i64, i64) {
        self.publish(EVENTS..MANY).await;
        sleep(ms(4_000)).await;
        let whole = self.stored_bytes().await;
        self.inject(Fault::Replace { node: 2, away: ms(500) });
        self.inject(Fault::SlowSyncs { node: 2, by: ms(50), lasts: ms(30_000) });
        let half = async || Some(self.fetched(2).await).filter(|bytes| *bytes > whole / 2);
        let fetched = eventually("half of the replica has arrived", half).await;
        assert!(fetched < whole - 2 * SEGMENT_BYTES);
        (whole, fetched)
    }
}

async fn miss_a_few_events(bench: Bench) -> turmoil::Result {
    // A repair of its last segment gives the node other boundaries than its peers have.
    for (end, diverges) in [(EVENTS + 30, false), (EVENTS + 70, true)] {
        if diverges {
            bench.corrupt(2, end - 41);
            bench.kill(&[2]).await;
            bench.publish(end - 40..end - 30).await;
            bench.expect_repaired(0..end - 30).await;
        }
        sleep(ms(4_000)).await;
        let before = bench.stored_bytes().await;
        bench.inject(Fault::Kill { node: 2, away: ms(9_000) });
        sleep(ms(100)).await;
        bench.publish(end - 30..end).await;
        bench.expect_repaired(0..end).await;
        assert_eq!(bench.fetched(2).await, bench.stored_bytes().await - before);
    }
    transfer_leadership(&bench.client, TOPIC, "n3").await;
    bench.expect_repaired(0..EVENTS + 70).await;
    Ok(())
}

#[test]
fn a_returning_replica_fetches_exactly_what_it_missed() {
    run(Plan { settings: settings(&[("raft.entries_kept", "1")]), ..scrubbed(7411) }, miss_a_few_events);
}

#[test]
fn a_rebuild_continues_after_its_receiver_loses_power() {
    run(scrubbed(7421), |bench| async move {
        let (whole, before) = bench.half_rebuilt().await;
        bench.inject(Fault::PowerLoss { nodes: vec![2], away: ms(1_000) });
        sleep(ms(100)).await;
        // The scrub finds damage that a received file suffers meanwhile.
        bench.corrupt(2, 25);
        bench.expect_repaired(0..MANY).await;
        let total = before + bench.fetched(2).await;
        assert!(total <= whole + 2 * SEGMENT_BYTES, "{total} of {whole}");
        Ok(())
    });
}

#[test]
fn a_rebuild_continues_after_its_sources_restart() {
    run(scrubbed(7431), |bench| async move {
        let (whole, _) = bench.half_rebuilt().await;
        bench.kill(&[0, 1]).await;
        bench.expect_repaired(0..MANY).await;
        assert!(bench.fetched(2).await <= whole + SEGMENT_BYTES);
        Ok(())
    });
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_rebuild_that_fills_its_disk_gives_the_space_back() {
    run(scrubbed(7441), |bench| async move {
        bench.half_rebuilt().await;
        bench.inject(Fault::FullDisk { node: 2, free_bytes: 0, lasts: ms(15_000) });
        eventually("the files are deleted", async || bench.files(2, &["seg"]).is_empty().then_some(())).await;
        bench.expect_repaired(0..MANY).await;
        Ok(())
    });
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_slow_rebuild_under_load_fetches_nothing_twice() {
    run(scrubbed(7451), |bench| async move {
        bench.half_rebuilt().await;
        bench.inject(Fault::SlowDisk { node: 2, by: ms(200), lasts: ms(40_000) });
        for offset in MANY..MANY + 80 {
            bench.publish(offset..offset + 1).await;
            sleep(ms(500)).await;
        }
        bench.expect_repaired(0..MANY + 80).await;
        assert!(bench.fetched(2).await <= bench.stored_bytes().await);
        Ok(())
    });
}

#[test]
fn a_replica_that_moves_within_a_zone_is_copied_from_that_zone() {
    run(Plan { nodes: 4, late: 1, heals: false, ..scrubbed(7461) }, |bench| async move {
        transfer_leadership(&bench.client, TOPIC, "n2").await;
        // A source would notice this damage.
        bench.corrupt(1, 4);
        bench.corrupt(2, 4);
        bench.inject(Fault::Join { node: 3 });
        sleep(ms(3_000)).await;
        bench.inject(Fault::Drain { node: 0 });
        eventually("the replica has moved", async || (bench.copies(3).len() as u64 >= EVENTS).then_some(())).await;
        assert_eq!(bench.fetched(3).await, bench.stored_bytes().await);
        assert_eq!(bench.shared.gauge(1, "weft_storage_segments_damaged_total").await?, 0);
        Ok(())
    });
}

/// Compaction gives the leader other files than the returning replica has, so a snapshot replaces them.
#[test]
fn a_snapshot_does_not_replace_an_unreadable_file_that_has_the_only_copy() {
    run(Plan { settings: settings(&[("raft.entries_kept", "1")]), ..scrubbed(7451) }, |bench| async move {
        bench.inject(Fault::Kill { node: 2, away: ms(16_000) });
        sleep(ms(100)).await;
        let retention = Retention { compacted: Some(true), ..Retention::default() };
        bench.client.topics().retention(TOPIC, retention).await?;
        bench.publish(EVENTS..EVENTS + 30).await;
        sleep(ms(13_000)).await;
        assert!(bench.read(0).await.0.starts_with(&[0, 2, 4, 6]));

        (0..2).for_each(|node| bench.corrupt(node, 6));
        let (_, only_copy, _) = bench.copies(2).into_iter().find(|copy| copy.0 == 6).expect("it is stored");
        let disk = &bench.nodes[2].disk;
        disk.hide(&only_copy);
        sleep(ms(20_000)).await;
        assert!(disk.contents(&only_copy).is_ok(), "the only copy is deleted");

        disk.reveal();
        let is_healthy = async || bench.client.cluster().status().await.ok().filter(|status| status.healthy);
        eventually("the cluster is healthy", is_healthy).await;
        let (offsets, error) = bench.read(0).await;
        assert!(offsets.contains(&6) && error.is_none(), "{offsets:?} {error:?}");
        Ok(())
    });
}
