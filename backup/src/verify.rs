//! Reads everything that backups consist of, and says what is not as it was written.

use std::collections::BTreeMap;

use futures::StreamExt;
use object_store::path::Path;
use tokio_util::task::AbortOnDropHandle;

use crate::error::Error;
use crate::manifest::Topic;
use crate::object::Object;
use crate::{AT_ONCE, Place, Progress, place};

/// An object that is damaged or missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Where it is, or should be.
    pub path: String,
    /// What is wrong with it.
    pub why: String,
    /// What is lost with it, for a person; empty: a whole backup.
    pub events: String,
    /// The backups that need it.
    pub backups: Vec<String>,
}

/// What was found.
#[derive(Clone, Debug, Default)]
pub struct Verified {
    /// Backups that were looked at.
    pub backups: usize,
    /// Objects that were read.
    pub objects: usize,
    /// Those with a fault, by their paths.
    pub damaged: Vec<Damage>,
}

/// What is to be read, and who needs it.
struct Needed {
    object: Object,
    events: String,
    backups: Vec<String>,
}

/// Reads all objects of a backup, or of all backups of a place (`None`).
///
/// # Errors
/// The place cannot be read, or holds no such backup. Damage is no error.
pub async fn verify(place: &Place, backup: Option<&str>, progress: Progress) -> Result<Verified, Error> {
    let ids = match backup {
        Some(id) => vec![id.to_owned()],
        None => place.backups().await?,
    };
    let mut verified = Verified { backups: ids.len(), ..Verified::default() };
    let mut objects = Objects::default();
    for id in ids {
        let (head, manifest) = match place.manifest(&id).await {
            Ok(read) => read,
            Err(Error::Damaged(why)) => {
                let path = format!("backups/{id}.json");
                let events = String::new();
                verified.damaged.push(Damage { path, why, events, backups: vec![id] });
                continue;
            }
            Err(error) => return Err(error),
        };
        for topic in &manifest.topics {
            objects.add(topic, &place::topic(&head.cluster, topic.id), &id);
        }
    }
    verified.objects = objects.0.len();
    verified.damaged.extend(objects.damaged(place, &progress).await?);
    Ok(verified)
}

/// Objects that are to be read, each once.
#[derive(Default)]
pub(crate) struct Objects(BTreeMap<Path, Needed>);

impl Objects {
    /// Adds those of a topic of a backup. `folder`: where its events are in the place.
    pub(crate) fn add(&mut self, topic: &Topic, folder: &str, backup: &str) {
        for (partition, object) in topic.objects() {
            let entry = self.0.entry(place::object(folder, partition, object)).or_insert_with(|| Needed {
                object: object.clone(),
                events: format!(
                    "{}, partition {partition}, offsets {} to {}",
                    topic.full_name(),
                    object.first,
                    object.end - 1
                ),
                backups: Vec::new(),
            });
            entry.backups.push(backup.to_owned());
        }
        for (partition, object) in topic.delayed_objects() {
            let path = place::object(&place::delayed(folder), partition, object);
            let entry = self.0.entry(path).or_insert_with(|| Needed {
                object: object.clone(),
                events: format!("{}, partition {partition}, delayed events", topic.full_name()),
                backups: Vec::new(),
            });
            entry.backups.push(backup.to_owned());
        }
    }

    /// Reads them all, and returns those with a fault, by their paths.
    pub(crate) async fn damaged(self, place: &Place, progress: &Progress) -> Result<Vec<Damage>, Error> {
        let check = |(path, needed): (Path, Needed)| {
            let place = place.clone();
            let progress = progress.clone();
            let checking =
                AbortOnDropHandle::new(tokio::spawn(async move { look(&place, path, needed, &progress).await }));
            async move { checking.await.expect("checks do not panic, and nobody else aborts them") }
        };
        let mut checks = futures::stream::iter(self.0).map(check).buffered(AT_ONCE);
        let mut damaged = Vec::new();
        while let Some(checked) = checks.next().await {
            damaged.extend(checked?);
        }
        Ok(damaged)
    }
}

async fn look(place: &Place, path: Path, needed: Needed, progress: &Progress) -> Result<Option<Damage>, Error> {
    let why = match place.get(&path).await? {
        None => "it is missing".to_owned(),
        Some(bytes) => {
            progress(bytes.len() as u64);
            match needed.object.check(&bytes) {
                Ok(()) => return Ok(None),
                Err(why) => why,
            }
        }
    };
    Ok(Some(Damage { path: path.to_string(), why, events: needed.events, backups: needed.backups }))
}
