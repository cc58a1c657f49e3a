//! Listing and verifying backups in a local directory.

use std::path::{Path, PathBuf};

use age::secrecy::ExposeSecret;
use weft_batch::{Batch, Limits, Packer, Stamp};
use weft_proto::v1::Event;

use crate::backups::prune::{PruneOptions, prune};
use crate::backups::verify::verify;
use crate::callbacks::Progress;
use crate::error::Error;
use crate::format::manifest::{Manifest, Partition, Topic};
use crate::format::object::ObjectWriter;
use crate::store::encryption::BackupKey;
use crate::store::location::{BackupLocation, list_backups};
use crate::store::paths;

const CLUSTER: &str = "c0ffee";
const FIRST: &str = "20260101T000000Z-00ab";
const SECOND: &str = "20260102T000000Z-00ab";

fn batch(base_offset: u64) -> Batch {
    let mut packer = Packer::new(Limits::default());
    (0..5).for_each(|_| packer.push(&Event::default(), 1).expect("an empty event fits"));
    let packed = Batch::parse(packer.finish(None, None).expect("it has events")).expect("packed here");
    let stamp = Stamp { topic: 1, partition: 0, base_offset, term: 3, raft_index: base_offset, log_time_ms: 5 };
    Batch::parse([packed.stamp(stamp), packed.body()].concat().into()).expect("as a shard stores it")
}

/// Writes a backup of two objects; returns their paths.
async fn back_up(location: &BackupLocation, directory: &Path, id: &str) -> Vec<PathBuf> {
    let mut partition = Partition { end: 10, ..Partition::default() };
    let mut paths = Vec::new();
    for base_offset in [0, 5] {
        let mut writer = ObjectWriter::default();
        writer.push(&batch(base_offset));
        let (object, bytes) = writer.finish().expect("it has a batch");
        let path = paths::object(&paths::topic(CLUSTER, 7), 0, &object);
        location.put_data(&path, bytes).await.expect("written");
        paths.push(directory.join(path.to_string()));
        partition.objects.push(object);
    }
    let topic = Topic {
        id: 7,
        namespace: "default".into(),
        name: "orders".into(),
        settings: serde_json::json!({"name": "orders"}),
        partitions: vec![partition],
        ..Topic::default()
    };
    let (_, text) = Manifest { topics: vec![topic], cluster: None }.write(id, 5, 5, CLUSTER, None);
    location.finish(id, text).await.expect("written");
    paths
}

fn silent() -> Progress {
    std::sync::Arc::new(|_| ())
}

#[tokio::test]
async fn verify_reports_corrupt_objects_and_their_events() {
    let directory = tempfile::tempdir().expect("a directory");
    let location = BackupLocation::open(directory.path().to_str().expect("a plain name"), true).expect("it is made");
    let paths = back_up(&location, directory.path(), FIRST).await;
    back_up(&location, directory.path(), SECOND).await;
    let heads = list_backups(&location).await.expect("two");
    assert_eq!(
        heads.iter().map(|head| (head.id.as_str(), head.events)).collect::<Vec<_>>(),
        [(FIRST, 10), (SECOND, 10)]
    );
    let held = location.list_objects(&paths::topic(CLUSTER, 7)).await.expect("listed");
    assert_eq!(held[&0].len(), 2, "the same events are there once");
    let truncated = directory.path().join(paths::object(&paths::topic(CLUSTER, 8), 0, &held[&0][0]).as_ref());
    std::fs::create_dir_all(truncated.parent().expect("a partition")).expect("created");
    std::fs::write(truncated, "short").expect("written");
    let listed = location.list_objects(&paths::topic(CLUSTER, 8)).await.expect("listed");
    assert!(listed.is_empty(), "a truncated object must be written again");
    let verified = verify(&location, None, silent()).await.expect("read");
    assert_eq!((verified.backups, verified.objects, verified.damaged.len()), (2, 2, 0));

    let mut bytes = std::fs::read(&paths[0]).expect("an object");
    bytes[150] ^= 4;
    std::fs::write(&paths[0], bytes).expect("damaged");
    std::fs::remove_file(&paths[1]).expect("removed");
    std::fs::write(directory.path().join("backups/20260103T000000Z-00ab.json"), "").expect("an empty manifest");
    let damaged = verify(&location, None, silent()).await.expect("read").damaged;
    let whys: Vec<&str> = damaged.iter().map(|damage| damage.why.as_str()).collect();
    assert!(whys[0].contains("manifest of backup 20260103T"), "{whys:?}");
    assert!(whys[1].contains("SHA-256") && whys[2].contains("missing"), "{whys:?}");
    assert_eq!(damaged[2].events, "default/orders, partition 0, offsets 5 to 9");
    assert_eq!(damaged[2].backups, [FIRST, SECOND]);
    assert!(matches!(list_backups(&location).await, Err(Error::Damaged(_))));
}

async fn open(directory: &Path, key: Option<&str>) -> Result<BackupLocation, Error> {
    let location = BackupLocation::open(directory.to_str().expect("a plain name"), true)?;
    location.with_key(key.map(BackupKey::parse).transpose()?).await
}

fn new_key() -> String {
    age::pq::Identity::generate().to_string().expose_secret().to_owned()
}

#[tokio::test]
async fn encrypted_backups_are_listed_verified_and_pruned() -> Result<(), Box<dyn std::error::Error>> {
    // An X25519 key for this test only, because the library generates only post-quantum ones.
    let classic = "# created today\nAGE-SECRET-KEY-1EAKRFMF6XRFXXC6HT5K7P772D8300WR3AS8H605LU33H3L527VASPGA0AY\n";
    for key in [classic.to_owned(), new_key()] {
        let directory = tempfile::tempdir()?;
        let location = open(directory.path(), Some(&key)).await?;
        location.claim().await?;
        let paths = back_up(&location, directory.path(), FIRST).await;
        back_up(&location, directory.path(), SECOND).await;
        for path in [&paths[0], &directory.path().join(format!("backups/{FIRST}.json"))] {
            assert!(std::fs::read(path)?.starts_with(b"age-encryption.org/v1\n"), "{path:?}");
        }

        let location = open(directory.path(), Some(&key)).await?;
        assert_eq!(list_backups(&location).await?.len(), 2);
        assert_eq!(location.list_objects(&paths::topic(CLUSTER, 7)).await?[&0].len(), 2, "the next backup reuses them");
        let options = PruneOptions { keep_last: 1.try_into()?, keep_within: Default::default(), dry_run: false };
        let pruned = prune(&location, &options).await?;
        assert_eq!((pruned.deleted, pruned.objects), (vec![FIRST.to_owned()], 0));
        assert_eq!(verify(&location, None, silent()).await?.damaged, []);

        let mut bytes = std::fs::read(&paths[0])?;
        *bytes.last_mut().expect("it has a tag") ^= 1;
        std::fs::write(&paths[0], bytes)?;
        let damaged = verify(&location, None, silent()).await?.damaged;
        assert_eq!(Vec::from_iter(damaged.iter().map(|it| it.why.as_str())), ["it cannot be decrypted"]);
    }
    Ok(())
}

#[tokio::test]
async fn a_location_accepts_only_the_key_of_its_first_backup() -> Result<(), Box<dyn std::error::Error>> {
    let key = new_key();
    let refused = async |directory: &Path, key: Option<&str>| open(directory, key).await.expect_err("no").to_string();

    let encrypted = tempfile::tempdir()?;
    let concurrent = open(encrypted.path(), None).await?;
    open(encrypted.path(), Some(&key)).await?.claim().await?;
    assert!(concurrent.claim().await.is_err());
    assert!(refused(encrypted.path(), None).await.contains("is encrypted; pass its key"));
    assert!(refused(encrypted.path(), Some(&new_key())).await.contains("another key"));
    for invalid in ["", "age1public", &format!("{key}\n{}", new_key())] {
        assert!(refused(encrypted.path(), Some(invalid)).await.contains("age-keygen"));
    }

    let plain = tempfile::tempdir()?;
    back_up(&open(plain.path(), None).await?, plain.path(), FIRST).await;
    assert!(refused(plain.path(), Some(&key)).await.contains("has unencrypted data"));
    std::fs::remove_file(plain.path().join(format!("backups/{FIRST}.json")))?;
    assert!(refused(plain.path(), Some(&key)).await.contains("has unencrypted data"), "as after an interruption");
    Ok(())
}

#[tokio::test]
async fn reports_invalid_locations_and_missing_backups() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().to_str().expect("a plain name");
    let location = BackupLocation::open(&format!("file://{path}"), false).expect("a directory");
    assert!(matches!(list_backups(&location).await, Err(Error::Missing(why)) if why.contains("holds no backup")));
    assert!(matches!(location.manifest("x").await, Err(Error::Missing(why)) if why.contains("no backup \"x\"")));
    let refused = |url: &str| BackupLocation::open(url, false).map(drop).expect_err("it is none").to_string();
    assert!(refused(&format!("{path}/none")).contains("no such directory"));
    assert!(refused("gs://bucket").contains("s3://BUCKET/PREFIX"));
    assert!(refused("s3:///x").contains("bucket is missing"));
}

#[tokio::test]
async fn ignores_stray_files() {
    let directory = tempfile::tempdir().expect("a directory");
    let location = BackupLocation::open(directory.path().to_str().expect("a plain name"), true).expect("it is created");
    let paths = back_up(&location, directory.path(), FIRST).await;
    let topic = paths::topic(CLUSTER, 7);
    let held = location.list_objects(&topic).await.expect("listed");

    let backups = directory.path().join("backups");
    std::fs::create_dir(backups.join(".AppleDouble")).expect("created");
    for name in ["._ID.json", ".DS_Store", "ID.json~", "ID copy.json", "notes.json", "Icon\r", ".AppleDouble/ID.json"] {
        std::fs::write(backups.join(name.replace("ID", SECOND)), "stray").expect("written");
    }
    std::os::unix::fs::symlink("nowhere", backups.join(format!(".#{FIRST}.json"))).expect("linked");
    for suffix in ["~", ".bak", " copy"] {
        std::fs::copy(&paths[0], format!("{}{suffix}", paths[0].display())).expect("copied");
    }
    std::fs::write(paths[0].with_file_name("Icon\r"), "").expect("written");

    let heads = list_backups(&location).await.expect("listed");
    assert_eq!(heads.iter().map(|head| head.id.as_str()).collect::<Vec<_>>(), [FIRST]);
    assert_eq!(location.list_objects(&topic).await.expect("listed"), held);
    let verified = verify(&location, None, silent()).await.expect("read");
    assert_eq!((verified.backups, verified.damaged.len()), (1, 0));
}
