//! The log cache, and the metadata of entries that are not cached.

use super::*;

#[test]
fn released_entries_come_from_the_disk_and_the_others_from_memory() {
    run_process(&MemoryDisk::default(), &small(), async |storage, _, _| {
        let log = storage.create_group(GROUP, 1).await.unwrap();
        let comes_from_disk = async |index: u64, payload: &[u8]| {
            let before = storage.metrics().entries_read.get();
            assert_eq!(log.read(index..index + 1, 1).await.unwrap()[0].payload, payload);
            storage.metrics().entries_read.get() > before
        };
        append(&log, vec![entry(1, 0, b"a"), entry(1, 1, b"b"), entry(1, 2, b"c")]).await.unwrap();
        log.release(1);
        assert!(comes_from_disk(0, b"a").await && comes_from_disk(1, b"b").await && !comes_from_disk(2, b"c").await);

        // A new leader's entry replaces a released one. It must stay in memory until it is durable.
        wait(|done| log.truncate_after(Some(at(1, 0)), done)).await;
        let (callback, durable) = done();
        log.append(vec![entry(2, 1, b"d")], callback);
        log.release(1);
        assert!(!comes_from_disk(1, b"d").await);
        durable.await.unwrap();
        log.release(1);
        assert!(comes_from_disk(1, b"d").await);
    });
}

#[test]
fn counts_entries_backwards_within_byte_limit() {
    run_process(&MemoryDisk::default(), &small(), async |storage, _, _| {
        let log = storage.create_group(GROUP, 1).await.unwrap();
        append(&log, vec![entry(1, 0, b"a"), entry(1, 1, b"large"), entry(1, 2, b"cc"), entry(1, 3, b"d")])
            .await
            .unwrap();
        log.release(3);
        assert_eq!([1, 2, 6, 7, 8, u64::MAX].map(|bytes| log.count_within(2, bytes)), [0, 1, 1, 2, 3, 3]);
        assert_eq!(log.count_within(4, u64::MAX), 0, "there is no such entry");
    });
}
