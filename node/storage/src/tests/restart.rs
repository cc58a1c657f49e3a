//! The part of the journal that a restart reads.

use super::indexes::files_with;
use super::*;

const MIB: usize = 1 << 20;

fn config() -> StorageConfig {
    StorageConfig { journal_slot_bytes: ByteSize::mib(8), journal_slots: 1, ..small() }
}

#[test]
fn reads_neither_unused_space_nor_files_that_only_an_idle_group_needed() {
    let disk = MemoryDisk::default();
    run_process(&disk, &config(), async |storage, _, _| {
        let idle = storage.create_group(RaftGroup(1), 1).await.unwrap();
        append(&idle, vec![entry(1, 0, b"kept")]).await.unwrap();
        let log = storage.create_group(GROUP, 1).await.unwrap();
        let replica = Arc::new(Replica::default());
        storage.register(GROUP, replica.clone());
        for index in 0..8 {
            append(&log, vec![entry(1, index, &vec![9; MIB])]).await.unwrap();
        }
        replica.set(at(1, 7), b"state", &storage.segments(GROUP));
        storage.checkpoint().await.unwrap();
        wait(|done| log.purge(at(1, 7), done)).await;
        storage.checkpoint().await.unwrap();
    });
    disk.crash(Crash::LoseAll);

    let before = disk.read_bytes();
    run_process(&disk, &config(), async |storage, recovered, _| {
        let bytes = disk.read_bytes() - before;
        assert!(bytes < 8 * MIB as u64, "{bytes} bytes");
        assert!(recovered.iter().all(|group| group.fenced.is_none()), "{recovered:?}");
        assert_eq!(storage.log(RaftGroup(1)).unwrap().read(0..9, usize::MAX).await.unwrap(), [entry(1, 0, b"kept")]);
    });
}

#[test]
fn tells_lost_blocks_from_a_torn_end_in_a_large_file() {
    // The payload sizes, the bytes that are zeroed, and whether a frame follows them.
    let cases: [(&[usize], Range<usize>, bool); 4] = [
        (&[10, 10], 0..4096, true),
        (&[MIB, 10], 8192..MIB + 4096, true),
        (&[3 * MIB, 200_000], 8192..3 * MIB + 4096, true),
        (&[10, 3 * MIB], 64 << 10..8 * MIB, false),
    ];
    for (sizes, zeroed, is_lost) in cases {
        let disk = MemoryDisk::default();
        run_process(&disk, &config(), async |storage, _, _| {
            let log = storage.create_group(GROUP, 1).await.unwrap();
            for (index, bytes) in (0..).zip(sizes) {
                append(&log, vec![entry(1, index, &vec![9; *bytes])]).await.unwrap();
            }
        });
        files_with(&disk, "wal").iter().for_each(|path| disk.corrupt(path, |bytes| bytes[zeroed.clone()].fill(0)));
        run_process(&disk, &config(), async |storage, recovered, _| {
            assert_eq!((storage.has_lost_frames(), recovered[0].fenced.is_some()), (is_lost, is_lost), "{zeroed:?}");
        });
    }
}
