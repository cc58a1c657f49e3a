//! Checks that the files which a restart needs are still in the data directory. Reads and writes do not reveal that, because an open
//! file keeps working after it is deleted.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::group::StoredReplica;
use super::segment::Segment;
use super::staging::ReceivedFiles;
use super::{Inner, identity, is_full, meta};

/// The time between two rounds.
const INTERVAL: Duration = Duration::from_secs(5);
/// The number of segments and state files checked per round. 2 TB of full segments take five minutes.
const FILES_PER_ROUND: usize = 512;

/// The files that remain to be checked before the audit starts over.
#[derive(Default)]
pub(super) struct AuditQueue {
    groups: Vec<Weak<StoredReplica>>,
    current: Weak<StoredReplica>,
    segments: Vec<Weak<Segment>>,
}

/// Runs for as long as the node does.
pub(super) async fn run(inner: Arc<Inner>) {
    let mut queue = AuditQueue::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        queue = round(&inner, queue).await;
    }
}

/// Writes lost files again if the process has their contents, and marks lost segments as damaged. Aborts the process if its
/// acknowledgements would not survive a restart.
pub(super) async fn round(inner: &Arc<Inner>, mut queue: AuditQueue) -> AuditQueue {
    let shared = Arc::clone(inner);
    let work = move || {
        queue.check_next(&shared);
        let number = shared.checkpoints.lock().number;
        if number > 0 && !meta::has_manifest(&*shared.disk, &shared.dir, number) {
            shared.force_checkpoint();
        }
        let restored = shared.journal.slots.restore_unlinked().and_then(|()| shared.journal.head.restore());
        (queue, identity::is_complete(&*shared.disk, &shared.dir), restored)
    };
    let (queue, has_identity, mut restored) = inner.host.run_blocking(work).await;
    if restored.is_ok() && !has_identity {
        tracing::error!("an identity file of the data directory is missing; writing it again");
        restored = inner.change_identity(|_| {}).await;
    }

    match restored {
        Ok(()) => {}
        Err(error) if is_full(&error) => tracing::warn!(%error, "cannot restore a lost file yet; retrying"),
        Err(error) => inner.host.abort(&format!("the data directory has lost a file that cannot be restored: {error}")),
    }
    queue
}

impl AuditQueue {
    fn check_next(&mut self, inner: &Inner) {
        if self.groups.is_empty() && self.segments.is_empty() {
            self.groups = inner.groups.lock().values().map(Arc::downgrade).collect();
        }
        for _ in 0..FILES_PER_ROUND {
            let segment = self.segments.pop();
            if segment.is_none() {
                let Some(next) = self.groups.pop() else { return };
                self.current = next;
            }
            let Some(group) = self.current.upgrade().filter(|group| group.is_usable()) else { continue };
            match segment.map(|segment| segment.upgrade()) {
                Some(Some(segment)) => check_segment(&group, &segment),
                Some(None) => {}
                None => {
                    ReceivedFiles::expire(&group);
                    self.segments = group.files.live().iter().map(Arc::downgrade).collect();
                    check_state(inner, &group, |checkpoint| {
                        checkpoint.files().try_for_each(|file| {
                            inner.files.check(&meta::meta_path(&group.files.dir, file.number), file.state_bytes.max(1))
                        })
                    });
                }
            }
        }
    }
}

/// Marks a segment as damaged if one of its files is missing, too short or cannot be opened.
fn check_segment(group: &StoredReplica, segment: &Arc<Segment>) {
    if let Err(error) = segment.check_files(&group.files.files) {
        group.files.read_failed(segment, error);
    }
}

/// Has a group's state file written again if it fails `check`.
pub(super) fn check_state(inner: &Inner, group: &StoredReplica, check: impl FnOnce(&meta::MetaRef) -> io::Result<()>) {
    let Some(checkpoint) = group.log.lock().checkpoint.clone() else { return };
    if let Err(error) = check(&checkpoint)
        && !is_full(&error)
    {
        tracing::error!(group = %group.id, %error, "a state file is damaged; writing it again");
        group.is_state_lost.store(true, Ordering::Relaxed);
        inner.force_checkpoint();
    }
}
