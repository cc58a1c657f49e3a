//! A lock on a key of a compacted topic: a value with a time to live, which its holder renews.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use weft_proto::v1::{Event, StoredEvent};

use super::{Expected, KeyValue};
use crate::error::{Error, ErrorCode, Retry};
use crate::{event, tombstone};

/// The header that identifies one acquisition, so that a client recognizes its own write after an unknown outcome.
const LOCK_ID: &str = "weft-lock-id";
const TTL_DEFAULT: Duration = Duration::from_secs(10);
/// The shortest pause between two attempts, in milliseconds. A random time of up to twice as much is added.
const PAUSE_MS: u64 = 50;
/// How long a node holds the lookup of a locked key, in milliseconds.
const WAIT_MS: u32 = 1_000;
/// The fraction of the time to live for which the holder relies on the lock. The rest allows for clocks that run at different rates.
const TRUSTED: f64 = 0.9;
/// How often a release is tried while renewals that were in flight change the key.
const RELEASE_ATTEMPTS: usize = 3;

/// The options of a lock. Created by [`KeyValue::lock`].
#[derive(Clone)]
pub struct LockBuilder {
    store: KeyValue,
    key: Bytes,
    holder: Bytes,
}

/// A lock that is held, and renewed in the background. Dropping it releases it without waiting.
///
/// A holder that is paused or cut off loses the lock, and can notice that too late. Pass [`Lock::token`] to the resource that the
/// lock protects, and have that reject a lower token than the highest it has seen.
pub struct Lock {
    token: u64,
    /// Until when the lock is held, or `None` once it is lost.
    deadline: watch::Receiver<Option<Instant>>,
    /// Dropping it releases the lock.
    release: oneshot::Sender<()>,
    renewal: JoinHandle<Result<(), Error>>,
}

impl KeyValue {
    /// Prepares a lock on a key. Its time to live is that of [`KeyValue::with_ttl`], or 10 seconds.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// # async fn lead(_: u64) {}
    /// let lock = client.key_value("locks").lock("leader").holder("host-7").acquire().await?;
    /// tokio::select! {
    ///     () = lead(lock.token()) => {}
    ///     () = lock.lost() => eprintln!("no longer the leader"),
    /// }
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, key: impl Into<Bytes>) -> LockBuilder {
        let store = if self.ttl_s == 0 { self.with_ttl(TTL_DEFAULT) } else { self.clone() };
        LockBuilder { store, key: key.into(), holder: Bytes::new() }
    }
}

impl LockBuilder {
    /// Sets the key's value, which tells others who holds the lock. Defaults to no data.
    pub fn holder(self, holder: impl Into<Bytes>) -> Self {
        LockBuilder { holder: holder.into(), ..self }
    }

    /// Waits until the lock is acquired, also through outages. Waiters are not served in order.
    ///
    /// If the future is dropped, the lock may stay taken for its time to live.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition` if the topic is not compacted, or another error that a retry cannot fix.
    pub async fn acquire(self) -> Result<Lock, Error> {
        let claim = Claim::new(self);
        loop {
            match claim.attempt(WAIT_MS).await {
                Ok(Some(lease)) => return Ok(claim.hold(lease)),
                Err(error) if error.retry() == Retry::Never => return Err(error),
                Ok(None) | Err(_) => claim.pause().await,
            }
        }
    }

    /// Acquires the lock if it is free. Returns `None` if it is held.
    ///
    /// # Errors
    ///
    /// Those of [`KeyValue::get`] and [`KeyValue::create`]. After an unknown outcome, the lock may stay taken for its time to live.
    pub async fn try_acquire(self) -> Result<Option<Lock>, Error> {
        let claim = Claim::new(self);
        Ok(claim.attempt(0).await?.map(|lease| claim.hold(lease)))
    }
}

impl Lock {
    /// Returns the fencing token. Every later holder of the lock gets a higher one.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Whether the lock is still held. Once this is `false`, it stays so.
    pub fn is_held(&self) -> bool {
        self.deadline.borrow().is_some_and(|deadline| Instant::now() < deadline)
    }

    /// Returns when the lock will be lost unless it is renewed, or `None` if it is lost.
    pub fn held_until(&self) -> Option<std::time::Instant> {
        self.deadline.borrow().filter(|deadline| Instant::now() < *deadline).map(Instant::into_std)
    }

    /// Waits until the lock is lost: it could not be renewed in time, or another client has changed the key. Cancel safe.
    pub async fn lost(&self) {
        // The renewal task sets `None` at the deadline. An error means that it has ended.
        let _ = self.deadline.clone().wait_for(Option::is_none).await;
    }

    /// Releases the lock. Does nothing if it is lost.
    ///
    /// # Errors
    ///
    /// The key could not be deleted. It then expires with its time to live.
    pub async fn release(self) -> Result<(), Error> {
        drop(self.release);
        self.renewal.await.unwrap_or(Err(Error::Closed))
    }
}

/// One client's claim to a lock.
struct Claim {
    store: KeyValue,
    value: Event,
}

/// A successful write of a claim.
#[derive(Clone, Copy)]
struct Lease {
    offset: u64,
    /// When it was sent. The key's time to live began later.
    sent: Instant,
}

impl Claim {
    fn new(LockBuilder { store, key, holder }: LockBuilder) -> Claim {
        let id = format!("{:016x}{:016x}", store.client.roll(), store.client.roll());
        Claim { value: Event { headers: [(LOCK_ID.to_owned(), id)].into(), ..event(key, holder) }, store }
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(self.store.ttl_s.into())
    }

    fn deadline(&self, lease: Lease) -> Instant {
        lease.sent + self.ttl().mul_f64(TRUSTED)
    }

    async fn pause(&self) {
        sleep(Duration::from_millis(PAUSE_MS + self.store.client.roll() % (2 * PAUSE_MS))).await;
    }

    fn is_own(&self, stored: &StoredEvent) -> bool {
        stored.event.as_ref().is_some_and(|event| event.headers.get(LOCK_ID) == self.value.headers.get(LOCK_ID))
    }

    /// Returns the offset of the key's value if that is this claim.
    async fn own_offset(&self) -> Result<Option<u64>, Error> {
        let latest = self.store.lookup(self.value.key.clone()).await?.latest;
        Ok(latest.filter(|stored| self.is_own(stored)).map(|stored| stored.offset))
    }

    async fn write(&self, expected: Expected) -> Result<Lease, Error> {
        let sent = Instant::now();
        Ok(Lease { offset: self.store.write(self.value.clone(), Some(expected)).await?, sent })
    }

    /// Takes the lock, unless another client holds it for `wait_ms`.
    async fn attempt(&self, wait_ms: u32) -> Result<Option<Lease>, Error> {
        loop {
            let found = self.store.lookup_after(self.value.key.clone(), wait_ms).await?;
            let expected = match found.latest {
                None => Expected::Absent(true),
                Some(stored) if self.is_own(&stored) => Expected::Offset(stored.offset),
                Some(_) => return Ok(None),
            };
            match self.write(expected).await {
                Ok(lease) if Instant::now() < self.deadline(lease) => return Ok(Some(lease)),
                // The response took so long that the key may have expired.
                Ok(_) => {}
                Err(error) if error.code() != ErrorCode::ConditionFailed => return Err(error),
                Err(_) if wait_ms == 0 => return Ok(None),
                Err(_) => {}
            }
        }
    }

    fn hold(self, mut lease: Lease) -> Lock {
        let token = lease.offset;
        let (held_until, deadline) = watch::channel(Some(self.deadline(lease)));
        let (release, released) = oneshot::channel::<()>();
        let renewal = tokio::spawn(async move {
            let is_released = tokio::select! {
                biased;
                _ = released => true,
                () = self.keep(&mut lease, &held_until) => false,
            };
            held_until.send_replace(None);
            if is_released { self.delete(lease.offset).await } else { Ok(()) }
        });
        Lock { token, deadline, release, renewal }
    }

    /// Renews the lease until the lock is lost.
    async fn keep(&self, lease: &mut Lease, held_until: &watch::Sender<Option<Instant>>) {
        loop {
            sleep_until(lease.sent + self.ttl() / 3).await;
            let deadline = self.deadline(*lease);
            let Ok(Some(renewed)) = timeout_at(deadline, self.renew(lease.offset)).await else { return };
            *lease = renewed;
            // Under the channel's lock, so that a holder who has seen the deadline pass never sees it extended.
            let is_in_time = held_until.send_if_modified(|until| {
                *until = (Instant::now() < deadline).then(|| self.deadline(renewed));
                until.is_some()
            });
            if !is_in_time {
                return;
            }
        }
    }

    /// Writes the claim again, retrying for as long as the key has it.
    async fn renew(&self, mut offset: u64) -> Option<Lease> {
        loop {
            match self.write(Expected::Offset(offset)).await {
                Ok(lease) => return Some(lease),
                Err(error) => tracing::debug!(%error, "cannot renew a lock"),
            }
            match self.own_offset().await {
                Ok(Some(current)) if current != offset => offset = current,
                Ok(None) => return None,
                Ok(Some(_)) | Err(_) => self.pause().await,
            }
        }
    }

    async fn delete(&self, mut offset: u64) -> Result<(), Error> {
        for _ in 0..RELEASE_ATTEMPTS {
            match self.store.write(tombstone(self.value.key.clone()), Some(Expected::Offset(offset))).await {
                Err(error) if error.code() == ErrorCode::ConditionFailed => {}
                outcome => return outcome.map(drop),
            }
            let Some(current) = self.own_offset().await? else { return Ok(()) };
            offset = current;
        }
        Err(Error::unknown("the lock's key keeps changing, so it was not deleted"))
    }
}
