//! On-disk formats match their golden bytes, and corrupt input causes errors rather than panics.

use weft_cluster_base::ids::{Generation, NodeId, Start};
use weft_cluster_membership::lineage::Lineage;
use weft_fuzz::golden;

use super::*;
use crate::frame::{Encoder, Kind, Record, VOTED_FOR};
use crate::meta::{FenceCause, FileRecord, GroupRecord, Manifest, Meta, MetaRef};

#[test]
fn journal_frames_do_not_change() {
    let payload = Bytes::from_static(b"an entry's payload");
    let records = [
        Record::with(Kind::Entry, 5, 41, 7, payload),
        Record::bare(Kind::Vote, VOTED_FOR, 5, 3, 8),
        Record::bare(Kind::Purge, 0, 6, 12, 2),
    ];
    let mut encoder = Encoder::default();
    let (frame, crc) = encoder.encode(99, 0x0102_0304, records.len(), || records.iter());
    assert_eq!(frame.len() as u64, frame::frame_bytes(3, 18));
    golden("journal-frame", frame);
    let frame::DecodeOutcome::Complete(read) = frame::decode(frame, 0) else { panic!("it is whole") };
    assert_eq!((read.lsn, read.prev_crc, read.crc, read.records.len()), (99, 0x0102_0304, crc, 3));
}

/// Fields are stored without names, so reordering them changes the format.
#[test]
fn the_files_of_a_checkpoint_do_not_change() {
    let checkpoint = MetaRef { number: 3, term: 7, index: 41, crc: 0xdead_beef, parts: Arc::default() };
    let manifest = Manifest {
        number: 12,
        floor_lsn: 80,
        floor_prev_crc: 5,
        durable_lsn: 99,
        meta_next: 4,
        groups: vec![GroupRecord {
            group: 5,
            replica: 2,
            vote: Some((8, Some(3), true)),
            committed: Some((7, 42)),
            purged: Some((6, 11)),
            checkpoint: Some(checkpoint),
            fenced: Some("why".into()),
            fence_cause: FenceCause::ReplicaFile,
        }],
    };
    golden("manifest", &envelope::seal(b"WEFTMANI", 1, &manifest).unwrap());

    let disk = MemoryDisk::default();
    let (read, _) = may_block(|| {
        disk.create_dir_all(Path::new(DIR)).unwrap();
        meta::write_manifest(&disk, Path::new(DIR), &manifest, false).unwrap();
        meta::read_manifests(&disk, Path::new(DIR)).unwrap()
    });
    assert_eq!(read[0].groups[0].fence_cause, FenceCause::ReplicaFile);
    let bytes = disk.bytes(&Path::new(DIR).join("MANIFEST-12")).unwrap();
    golden("manifest-fence-causes", &bytes);
    let earlier: Manifest = envelope::unseal(Path::new("MANIFEST-12"), b"WEFTMANI", 1, &bytes).unwrap();
    assert_eq!(earlier.groups[0].fenced.as_deref(), Some("why"), "earlier releases ignore the causes");

    let file =
        FileRecord { topic: 1, index: 2, base: 1_000, version: 3, bytes: 4_096, crc: 6, end: 1_050, bodies: None };
    let meta = Meta { group: 5, replica: 2, term: 7, index: 41, files: vec![file], state: b"state".to_vec() };
    golden("group-state", &envelope::seal(b"WEFTMETA", 1, &meta).unwrap());
}

#[test]
fn identity_files_do_not_change() {
    let identity = Identity {
        node: NodeId(0xabc),
        cluster: Some(77),
        generation: Generation(4),
        secret: [9; 32],
        start: 1,
        lineage: Lineage::default(),
        level: 0,
    };
    let disk = MemoryDisk::default();
    may_block(|| {
        disk.create_dir_all(Path::new(DIR)).unwrap();
        identity::write(&disk, Path::new(DIR), &identity).unwrap();
        let starts = BTreeMap::from([(NodeId(7), Start { generation: Generation(3), id: 1 })]);
        crate::starts::write(&disk, Path::new(DIR), &starts).unwrap();
    });
    golden("folder-format", &disk.bytes(&Path::new(DIR).join("FORMAT")).unwrap());
    golden("folder-starts", &disk.bytes(&Path::new(DIR).join("STARTS")).unwrap());
}

#[test]
fn a_lineage_keeps_its_bytes_and_is_ignored_by_earlier_releases() {
    let mut lineage = Lineage::default();
    lineage.begin(Start { generation: Generation(3), id: 30 });
    lineage.announce();
    lineage.begin(Start { generation: Generation(4), id: 40 });
    lineage.reject("why".into());
    let identity = Identity {
        node: NodeId(0xabc),
        cluster: Some(77),
        generation: Generation(4),
        secret: [9; 32],
        start: 0,
        lineage,
        level: 0,
    };
    let disk = MemoryDisk::default();
    let read = may_block(|| {
        disk.create_dir_all(Path::new(DIR)).unwrap();
        identity::write(&disk, Path::new(DIR), &identity).unwrap();
        identity::read(&disk, Path::new(DIR)).unwrap()
    });
    assert_eq!(read.as_ref(), Some(&identity));
    let bytes = disk.bytes(&Path::new(DIR).join("FORMAT")).unwrap();
    golden("folder-format-lineage", &bytes);
    let earlier: Identity = envelope::unseal(Path::new("FORMAT"), b"WEFTNODE", 1, &bytes).unwrap();
    assert_eq!(earlier, Identity { lineage: Lineage::default(), ..identity });
}

#[test]
fn identity_with_a_level_keeps_its_bytes() {
    let identity = Identity {
        node: NodeId(0xabc),
        cluster: Some(77),
        generation: Generation(4),
        secret: [9; 32],
        start: 0,
        lineage: Lineage::default(),
        level: 4,
    };
    let disk = MemoryDisk::default();
    let read = may_block(|| {
        disk.create_dir_all(Path::new(DIR)).unwrap();
        identity::write(&disk, Path::new(DIR), &identity).unwrap();
        identity::read(&disk, Path::new(DIR)).unwrap()
    });
    assert_eq!(read, Some(identity));
    golden("folder-format-level", &disk.bytes(&Path::new(DIR).join("FORMAT")).unwrap());
}

/// Returns for FORMAT and its copy whether releases 1 to 3, which accept only version 1, can read it.
fn opens_in_release_3(disk: &MemoryDisk) -> [bool; 2] {
    ["FORMAT", "FORMAT.copy"].map(|name| {
        let path = Path::new(DIR).join(name);
        envelope::unseal::<Identity>(&path, b"WEFTNODE", 1, &disk.bytes(&path).unwrap()).is_ok()
    })
}

#[test]
fn level_4_is_durable_before_the_next_journal_write() {
    for (level, opens) in [(3, true), (4, false)] {
        let disk = MemoryDisk::default();
        run_process(&disk, &small(), async |storage, _, _| {
            let log = storage.create_group(GROUP, 1).await.unwrap();
            storage.require_level(level);
            append(&log, vec![entry(1, 0, b"a")]).await.unwrap();
        });
        disk.crash(Crash::LoseAll);
        assert_eq!(opens_in_release_3(&disk), [opens; 2], "level {level}");
        run_process(&disk, &small(), async |storage, _, _| storage.require_level(1));
        assert_eq!(opens_in_release_3(&disk), [opens; 2], "level {level} after a restart");
    }
}

#[test]
fn directory_of_a_later_level_is_rejected_unchanged() {
    let disk = MemoryDisk::default();
    let identity = run_process(&disk, &small(), async |storage, _, _| storage.identity());
    let later = Identity { level: weft_cluster_base::FEATURE_LEVEL + 1, ..identity };
    may_block(|| identity::write(&disk, Path::new(DIR), &later)).unwrap();
    let before = disk.bytes(&Path::new(DIR).join("FORMAT"));
    let error = open_error(&disk).to_string();
    assert!(error.contains(&format!("feature level {}", later.level)), "{error}");
    assert_eq!(disk.bytes(&Path::new(DIR).join("FORMAT")), before);
}

/// Journal files and manifests are decoded at startup, before anything has been verified.
#[test]
fn fuzz_journal_frames_and_manifests() {
    let disk = MemoryDisk::default();
    run_process(&disk, &small(), async |storage, _, _| {
        for group in 1..4 {
            storage.create_group(RaftGroup(group), group).await.unwrap();
        }
        storage.checkpoint().await.unwrap();
    });
    let named = |part: &str| {
        let files = disk.files().into_iter().filter(|path| path.to_string_lossy().contains(part));
        files.filter_map(|path| disk.bytes(&path)).map(|bytes| bytes[..bytes.len().min(16 << 10)].to_vec()).collect()
    };
    let journals: Vec<Vec<u8>> = named(".wal");
    weft_fuzz::run(&journals, |input| {
        for start in (0..input.len() as u64).step_by(4096) {
            let _ = frame::decode(input, start);
        }
    });
    let manifests: Vec<Vec<u8>> = named("MANIFEST");
    weft_fuzz::run(&manifests, |input| {
        let _ = envelope::unseal::<meta::Manifest>(Path::new("m"), b"WEFTMANI", 1, input);
        // Also fuzz the content decoder, which the CRC otherwise shields.
        let _ = postcard::from_bytes::<meta::Manifest>(input.get(24..).unwrap_or_default());
    });
}

/// Reads, index scans and the scrub terminate wherever a segment is corrupt.
#[test]
fn fuzz_segments() {
    const EVENTS: u64 = 6;
    let config = small();
    let files = files::Files::new(Arc::new(MemoryDisk::default()), &config, Arc::new(space::Space::new(&config)));
    let shard = segments::ShardFiles::new(Arc::new(files), DIR.into());
    let good = |bytes| (0..EVENTS).flat_map(|base| joined(batch(partition(1), base, bytes)).to_vec()).collect();
    let seeds: [Vec<u8>; 2] = [good(20), good(900)];
    let read = |input: &[u8]| {
        let extent = segment::Extent { bytes: input.len() as u64, crc: 0, end: Offset(EVENTS) };
        let segment = segment::Segment::new(Path::new(DIR), partition(1), Offset(0), 0, extent);
        shard.files.create(&segment.path)?.write_at(input, 0)?;
        let mut verified = segment::Extent::default();
        while let Ok(next) = segment.verify(&shard, verified, extent, 500) {
            assert!(next.bytes > verified.bytes, "verification must advance");
            verified = next;
        }
        let mut reader = intact::TolerantReader::open(&segment, &|path| shard.files.open(path))?;
        let map = reader.map();
        for from in 0..EVENTS {
            match reader.read(&map, from, 1_000)? {
                StoredRange::Batches(batches) => assert!(!batches.is_empty()),
                StoredRange::MissingBelow(end) => assert!(end > from),
            }
            let mut budget = 1_000;
            let mut out = Vec::new();
            if let Ok(more) = segment.read(&shard, Offset(from), &mut budget, &mut out) {
                assert!(more || !out.is_empty(), "a read that exhausts its budget must return a batch");
            }
        }
        io::Result::Ok(())
    };
    may_block(|| {
        weft_fuzz::run(&seeds, |input| {
            read(input).expect("the disk does not fail");
            // Also fuzz with a valid header CRC.
            if let Some(header) = input.get(..HEADER_BYTES) {
                let crc = crc32c::crc32c(&header[8..]).to_le_bytes();
                read(&[&input[..4], &crc, &input[8..]].concat()).expect("the disk does not fail");
            }
        });
    });
}

#[test]
fn scrub_progress_does_not_change() {
    use crate::scrub_progress::{ScrubProgress, SegmentKey};

    let key = SegmentKey { group: 1, topic: 2, index: 3, base: 4, version: 5 };
    let damaged = BTreeMap::from([(key, "why".to_owned())]);
    let progress = ScrubProgress { verified_since_ms: 6, pass_began_ms: 7, verified_through: Some(key), damaged };
    golden("scrub-progress", &envelope::seal(b"WEFTSCRB", 1, &progress).unwrap());
}
