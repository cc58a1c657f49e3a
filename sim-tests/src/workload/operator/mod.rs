//! An operator who does routine work while the clients run. Each action has its own task, so actions overlap.

mod restarts;
mod settings;
mod tokens;

use std::cell::RefCell;
use std::collections::BTreeSet;

use anyhow::Result;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;
use weft_backup::{BackupLocation, BackupReport};
use weft_sdk::{Client, Error, ErrorCode, StartAt};

use self::restarts::DeployedInstance;
pub(super) use self::tokens::TokenFile;
use super::pipeline::Pipeline;
use super::pipeline::stages::AUDIT;
use super::{Phase, RETRY_DELAY, SDK_TIMEOUT, TOPIC, WorkloadContext, backups, locks, ms, now_us};
use crate::history::HistoryEvent;
use crate::mix::Activity;
use crate::plan::Fault;

/// The operator's name in the history.
const WHO: &str = "operator";

/// The state that the operator shares with the clients and the harness.
#[derive(Default)]
pub(crate) struct Operations {
    /// The activities that have not finished.
    pub(crate) unfinished: BTreeSet<Activity>,
    /// The stops that the harness is to carry out.
    pub(crate) requested: Vec<Fault>,
    instances: Vec<DeployedInstance>,
}

pub(super) struct Operator {
    pub(super) shared: WorkloadContext,
    pub(super) client: Client,
    pub(super) pipeline: Option<Pipeline>,
    pub(super) location: BackupLocation,
    /// The completed backups, each with the time at which it began.
    pub(super) backups: RefCell<Vec<(u64, BackupReport)>>,
    token: Option<TokenFile>,
    /// Held while a node is restarted or drained, because P10 allows one at a time.
    maintenance: tokio::sync::Mutex<()>,
}

impl Operator {
    pub(super) async fn new(
        shared: WorkloadContext,
        pipeline: Option<Pipeline>,
        token: Option<TokenFile>,
    ) -> Result<Self> {
        let client = shared.connect(2, false, SDK_TIMEOUT).await?;
        let location = BackupLocation::in_memory();
        Ok(Self {
            shared,
            client,
            pipeline,
            location,
            backups: RefCell::default(),
            token,
            maintenance: Default::default(),
        })
    }

    /// Carries out an action in several rounds, with random pauses. No round begins after the storm.
    pub(super) async fn run(&self, action: Activity) {
        let mut rng = self.shared.rng(100 + action as u64);
        let (rounds, pause_ms_max) = match action {
            Activity::RestartNodes => (self.shared.servers.len(), 1_000),
            Activity::RestartInstances => (self.shared.instances.len(), 2_000),
            Activity::Drain => (1, 8_000),
            Activity::Backups | Activity::AddPartitions => (3, 7_000),
            Activity::ChangeSettings => (40, 1_500),
            _ => (10, 4_000),
        };
        for round in 0..rounds {
            tokio::select! {
                biased;
                () = self.shared.reached(Phase::Drain) => return,
                () = sleep(ms(rng.random_range(10..pause_ms_max))) => {}
            }
            let done = match action {
                Activity::ChangeSettings => Some(self.change_setting(&mut rng).await),
                Activity::ChangeQuotas => Some(self.impose_quota(&mut rng).await),
                Activity::Truncate => self.truncate(&mut rng).await,
                Activity::AddPartitions => self.add_partitions(&mut rng).await,
                Activity::RestartNodes => self.restart_node(round).await,
                Activity::RestartInstances => Some(self.restart_instance(round).await),
                Activity::Drain => Some(self.drain().await),
                Activity::Backups => self.back_up().await,
                Activity::RotateTokens => self.rotate_token().await,
                workload => unreachable!("{workload:?} is not an action"),
            };
            if let Some(subject) = done {
                self.shared.history.add(WHO, HistoryEvent::Operated { action, subject });
            }
        }
    }

    /// Repeats a request until it succeeds, and records its errors.
    async fn request<T>(&self, attempt: impl AsyncFn(&Client) -> Result<T, Error>) -> T {
        loop {
            match attempt(&self.client).await {
                Ok(response) => return response,
                Err(error) => self.shared.client_error(WHO, error),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Truncates the topic of the lock to its end, or a destination of outputs as far as it has been read.
    async fn truncate(&self, rng: &mut StdRng) -> Option<String> {
        if self.shared.plan.has(Activity::Locks) && (self.pipeline.is_none() || rng.random_bool(0.5)) {
            self.request(async |client| client.topics().truncate(locks::TOPIC, None, StartAt::Now).await).await;
            return Some(locks::TOPIC.to_owned());
        }
        for (partition, end) in self.pipeline.as_ref()?.archive(&self.client).await {
            self.request(async |client| client.topics().truncate(AUDIT, Some(partition), StartAt::Offset(end)).await)
                .await;
        }
        Some(AUDIT.to_owned())
    }

    async fn add_partitions(&self, rng: &mut StdRng) -> Option<String> {
        let mut topics = Vec::new();
        // A deduplicating topic cannot grow, and a partition that loses all of its keys would appear unavailable.
        if !self.shared.plan.work && !self.shared.plan.measures_write_gaps() {
            topics.push(TOPIC);
        }
        if let Some(pipeline) = &self.pipeline {
            topics.extend(pipeline.topics[1..].iter().map(String::as_str).chain([AUDIT]));
        }
        let topic = *topics.choose(rng)?;

        let before = self.request(async |client| client.topics().describe(topic).await).await.partitions.len();
        let wanted = before as u32 + rng.random_range(1..3);
        self.shared.history.add(WHO, HistoryEvent::AddingPartitions { topic: topic.to_owned() });
        let count = self
            .request(async |client| {
                // A node that is cut off describes the topic as it last saw it, so `wanted` can be too low.
                let count = wanted.max(client.topics().describe(topic).await?.partitions.len() as u32);
                client.topics().partitions(topic, count).await.map(|_| count)
            })
            .await;
        Some(format!("{topic} to {count}"))
    }

    async fn back_up(&self) -> Option<String> {
        let began_us = now_us();
        match backups::back_up(&self.client, &self.location).await {
            Ok(report) => {
                let subject = format!("{} with the warnings {:?}", report.head.id, report.warnings);
                self.backups.borrow_mut().push((began_us, report));
                Some(subject)
            }
            Err(error) => {
                self.shared.client_error(WHO, format!("a backup failed: {error}"));
                None
            }
        }
    }
}

/// Accepts that an earlier attempt has already removed something.
fn ignore_missing(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.code() == ErrorCode::NotFound => Ok(()),
        other => other,
    }
}
