//! Forward: brings packed batches to the owner of their partition, wherever it is, and deliveries back from it;
//! follows the owner through failover.

mod ask;
mod attempt;
mod config;
mod deliver;
mod fan;
mod frames;
mod handled;
mod metrics;
mod observers;
mod publish;
mod ring;
mod waiting;

use std::sync::Arc;

use tokio::sync::{Semaphore, watch};
use weft_cluster::view::ClusterView;

pub(crate) use config::ForwardConfig;
pub(crate) use deliver::{Deliveries, DeliverySpec, end_of, room_of};
pub(crate) use metrics::Metrics;
pub(crate) use publish::Publisher;

use crate::shard::Shards;
use crate::telemetry::Tracer;
use fan::Fans;
use frames::Frames;
use weft_host::{Host, Tasks};
use weft_link::Links;

/// Routes to owners. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Forward {
    inner: Arc<Inner>,
}

struct Inner {
    shards: Shards,
    links: Links,
    view: watch::Receiver<Arc<ClusterView>>,
    config: ForwardConfig,
    metrics: Metrics,
    host: Arc<dyn Host>,
    tasks: Tasks,
    /// Questions for what became of events that are under way to other nodes.
    questions: Semaphore,
    fans: Fans,
    frames: Frames,
}

impl Forward {
    /// `view` says who owns what.
    pub(crate) fn new(
        shards: Shards,
        links: Links,
        view: watch::Receiver<Arc<ClusterView>>,
        config: ForwardConfig,
        host: Arc<dyn Host>,
        tasks: Tasks,
    ) -> Forward {
        let (metrics, fans, questions) = (Metrics::default(), Fans::default(), Semaphore::new(handled::QUESTIONS_MAX));
        let frames = Frames::start(links.clone(), view.clone(), metrics.frames.clone(), &tasks);
        let inner = Inner { shards, links, view, config, metrics, host, tasks, questions, fans, frames };
        Forward { inner: Arc::new(inner) }
    }

    /// What it counts.
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.inner.metrics
    }

    /// Where spans of what is done for events go.
    pub(crate) fn tracer(&self) -> &Tracer {
        self.inner.shards.tracer()
    }

    /// What this node knows of the cluster now.
    pub(crate) fn view(&self) -> Arc<ClusterView> {
        self.inner.view.borrow().clone()
    }

    /// A random number from 0 to 1, for spreading retries.
    fn roll(&self) -> f64 {
        let mut byte = [0; 1];
        self.inner.host.entropy(&mut byte);
        f64::from(byte[0]) / 255.0
    }
}

#[cfg(test)]
pub(crate) mod tests;
