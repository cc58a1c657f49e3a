//! Pauses and resumes consumers from any task.

use tokio::sync::watch;

/// Pauses and resumes the consumers that were opened with [`ConsumerBuilder::paused_by`](crate::ConsumerBuilder::paused_by).
/// Cheap to clone; clones share the state.
///
/// A paused consumer hands out no delivery, and releases the waiting ones to the group's other consumers without counting a
/// failure. Running handlers continue. The consumer stays paused across failovers.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) {
/// let switch = weft_sdk::PauseSwitch::new();
/// let consumer = client.consumer(["orders"], "billing").paused_by(&switch);
/// tokio::spawn(consumer.run(|_delivery| async { Ok(()) }));
///
/// switch.pause();
/// // Wait for the database to return.
/// switch.resume();
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct PauseSwitch(watch::Sender<bool>);

impl PauseSwitch {
    /// Creates a switch that is not paused.
    pub fn new() -> PauseSwitch {
        PauseSwitch::default()
    }

    /// Pauses the consumers, if they are not paused already.
    pub fn pause(&self) {
        self.0.send_replace(true);
    }

    /// Resumes the consumers, if they are paused.
    pub fn resume(&self) {
        self.0.send_replace(false);
    }

    /// Returns whether the consumers are paused.
    pub fn is_paused(&self) -> bool {
        *self.0.borrow()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<bool> {
        self.0.subscribe()
    }
}
