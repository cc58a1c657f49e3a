//! On a single node, damage costs only the events in the damaged bytes, whichever file it is in.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::Ordering;

use weft_batch::Header;
use weft_host::{BLOCK_BYTES, Host};
use weft_sim::cluster::DATA;
use weft_sim::host::SimHost;

use super::*;

/// The events after the last checkpoint, which only the journal and the body files hold.
const RECENT: Range<u64> = EVENTS + 10..EVENTS + 30;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Damage {
    FlippedBit,
    ZeroedBlock,
    Deleted,
}

const DAMAGES: [Damage; 3] = [Damage::FlippedBit, Damage::ZeroedBlock, Damage::Deleted];

/// The files of a data directory.
type Image = BTreeMap<PathBuf, Vec<u8>>;

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    extensions.iter().any(|extension| path.extension().is_some_and(|found| found == *extension))
}

/// Returns the newest file of each kind. Files of a kind differ only in the numbers in their names.
fn newest_files(image: &Image) -> Vec<&PathBuf> {
    let mut paths: Vec<&PathBuf> = image.keys().filter(|path| image[*path].iter().any(|byte| *byte != 0)).collect();
    paths.sort_by_key(|path| path.as_os_str().len());
    let kind = |path: &Path| {
        let name = path.file_name().expect("it is a file").to_string_lossy();
        path.with_file_name(name.replace(char::is_numeric, ""))
    };
    paths.into_iter().map(|path| (kind(path), path)).collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Returns how many events, at most, have a part in some bytes of a file.
fn events_in(path: &Path, data: &[u8], bytes: Range<usize>) -> usize {
    // The first of them may begin earlier, and what precedes a header or a payload belongs to its event.
    let starts = bytes.start..data.len().min(bytes.end + 64);
    match path.extension().and_then(|extension| extension.to_str()) {
        // Each event has a frame, and so a block, of its own.
        Some("wal") => bytes.len().div_ceil(BLOCK_BYTES).min(RECENT.count()),
        Some("seg" | "bodies") if bytes.len() == 1 => 1,
        Some("seg") => 1 + starts.filter(|at| Header::read(&data[*at..]).is_ok()).count(),
        Some("bodies") => 1 + starts.filter(|at| data[*at..].starts_with(b"<0")).count(),
        _ => 0,
    }
}

impl Bench {
    /// Returns the data directory of a node that has crashed after two checkpoints.
    async fn crash_image(&self) -> Image {
        for events in [EVENTS..RECENT.start, RECENT] {
            self.inject(Fault::Stop { node: 0 });
            sleep(ms(4_000)).await;
            self.publish(events).await;
        }
        // The journal is sealed meanwhile.
        sleep(ms(1_500)).await;
        self.kill(&[0]).await;
        let disk = &self.nodes[0].disk;
        let paths = disk.files().into_iter().map(|(path, _)| path).filter(|path| path.starts_with(DATA));
        paths.map(|path| (path.clone(), disk.contents(&path).expect("it exists"))).collect()
    }

    /// Gives the stopped node the image with one damaged file. Returns the damaged bytes.
    fn install_damaged(&mut self, image: &Image, path: &Path, damage: Damage) -> io::Result<Range<usize>> {
        let mut data = image[path].clone();
        let used: Vec<usize> = (0..data.len()).filter(|at| data[*at] != 0).collect();
        let at = used[self.rng.random_range(0..used.len())];
        let block = at - at % BLOCK_BYTES;
        let bytes = match damage {
            Damage::FlippedBit => at..at + 1,
            Damage::ZeroedBlock => block..data.len().min(block + BLOCK_BYTES),
            Damage::Deleted => 0..data.len(),
        };

        let disk = &self.nodes[0].disk;
        disk.clear(DATA.as_ref());
        image.iter().try_for_each(|(path, data)| disk.place(path, data))?;
        match damage {
            Damage::FlippedBit => disk.flip(path, at as u64, self.rng.random())?,
            Damage::ZeroedBlock => {
                data[bytes.clone()].fill(0);
                disk.place(path, &data)?;
            }
            Damage::Deleted => disk.clear(path),
        }
        Ok(bytes)
    }

    /// Lets the node start. If it has a fenced replica, an operator stops it, which takes a checkpoint, and runs `weft recover`.
    async fn start_or_recover(&mut self) -> io::Result<()> {
        let host: Arc<dyn Host> = SimHost::new(self.nodes[0].clone());
        let disk = host.disk();
        let report = host.run_blocking(move || weft_storage::dump(&*disk, DATA.as_ref())).await?;
        sleep(ms(2_500)).await;
        if report.groups.iter().any(|group| group.fenced.is_some()) {
            self.nodes[0].recovers.store(true, Ordering::Relaxed);
            self.inject(Fault::Stop { node: 0 });
            eventually("the recovery begins", async || (!self.nodes[0].recovers.load(Ordering::Relaxed)).then_some(()))
                .await;
        }
        self.client = self.shared.connect_with_retry(0).await;
        Ok(())
    }

    /// Returns the numbers of the events that can be read, after accepting each loss that a read reports.
    async fn surviving_events(&self) -> Vec<u64> {
        let read = async || -> Result<Vec<u64>, weft_sdk::Error> {
            let mut observer = self.client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
            let mut numbers = Vec::new();
            while let Some(observed) = observer.next().await? {
                let data = observed.event()?.data;
                let number = String::from_utf8_lossy(&data[1..5]).parse().expect("it is intact");
                assert_eq!(data, payload(number));
                numbers.push(number);
            }
            Ok(numbers)
        };
        eventually("the topic is read", async || {
            let error = match read().await {
                Ok(numbers) => return Some(numbers),
                Err(error) => error.to_string(),
            };
            let (first, rest) = error.split_once("offsets ")?.1.split_once(" to ")?;
            let lost = first.parse().ok()?..=rest.split_once(' ')?.0.parse().ok()?;
            let _ = self.client.topics().accept_loss(TOPIC, 0, lost).await;
            None
        })
        .await
    }
}

async fn damage_each_kind_of_file(mut bench: Bench) -> turmoil::Result {
    let image = bench.crash_image().await;
    let files = newest_files(&image);
    assert!(files.len() >= 12, "{files:?}");
    for path in files {
        let damages = match has_extension(path, &["wal", "seg", "bodies"]) {
            true => DAMAGES.to_vec(),
            false => vec![DAMAGES[bench.rng.random_range(0..DAMAGES.len())]],
        };
        for damage in damages {
            let bytes = bench.install_damaged(&image, path, damage)?;
            println!("{}: {damage:?} at {bytes:?}", path.display());
            bench.start_or_recover().await?;

            let survivors = bench.surviving_events().await;
            assert!(survivors.is_sorted_by(|one, next| one < next), "{survivors:?}");
            let lost: BTreeSet<u64> = (0..RECENT.end).filter(|number| !survivors.contains(number)).collect();
            assert!(lost.len() <= events_in(path, &image[path], bytes), "lost {lost:?}");
            assert!(!has_extension(path, &["wal"]) || lost.iter().all(|it| RECENT.contains(it)), "lost {lost:?}");

            bench.publish(0..1).await;
            eventually("the node is healthy", async || {
                bench.client.cluster().status().await.ok().filter(|it| it.healthy)
            })
            .await;
            bench.kill(&[0]).await;
        }
    }
    Ok(())
}

#[test]
fn damage_to_any_file_costs_only_the_events_in_the_damaged_bytes() {
    for seed in seeds([7501, 7502, 7503, 7504, 7505, 7506]) {
        let settings = settings(&[("storage.checkpoint_interval", "10m"), ("storage.checkpoint_bytes", "64 MiB")]);
        run(Plan { nodes: 1, settings, ..scrubbed(seed) }, damage_each_kind_of_file);
    }
}
