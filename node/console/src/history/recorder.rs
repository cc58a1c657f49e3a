//! Takes the samples of the history, even while no console page is open.

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::{History, SAMPLE_INTERVAL, Sample};
use crate::Backend;

/// A [`History`] with its metrics.
#[derive(Default)]
pub(crate) struct Recorder {
    history: Mutex<History>,
    series: Gauge,
    omitted: Counter,
}

impl Recorder {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_console_history_series",
            "Number of time series in the console's one-hour history",
            self.series.clone(),
        );
        registry.register(
            "weft_console_history_omitted",
            "Number of data points not recorded because the console's history was at its limit of 1,000 series",
            self.omitted.clone(),
        );
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// Records a sample that was requested at `at`.
    pub(crate) fn add(&self, at: Instant, sample: Sample) {
        let mut history = self.history();
        self.omitted.inc_by(history.add(at, sample) as u64);
        self.series.set(history.series_count() as i64);
    }

    /// Samples `backend` until the future is dropped.
    pub(crate) async fn run(&self, backend: &dyn Backend) {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            let now = Instant::now();
            if let Some(sample) = backend.sample().await {
                self.add(now, sample);
            }
        }
    }
}
