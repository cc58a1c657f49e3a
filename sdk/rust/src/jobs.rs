//! The state, result and cancellation of one job: one event in one consumer group.

use std::time::Duration;

use tokio::time::Instant;
use weft_proto::v1::topics_client::TopicsClient;
use weft_proto::v1::{Job, JobRequest, JobState, Receipt};

use crate::client::Client;
use crate::error::Error;

/// Names a job. Created by [`Groups::job`](crate::Groups::job) and [`Groups::job_with_id`](crate::Groups::job_with_id).
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client, receipt: weft_sdk::Receipt) -> Result<(), weft_sdk::Error> {
/// let job = client.groups().job("orders", "billing", &receipt).wait(std::time::Duration::from_secs(30)).await?;
/// println!("{:?}: {:?}", job.state(), job.result);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct JobHandle {
    client: Client,
    request: JobRequest,
}

impl JobHandle {
    pub(crate) fn of_receipt(client: &Client, topic: &str, group: &str, receipt: &Receipt) -> JobHandle {
        let Receipt { partition, offset, ticket, .. } = *receipt;
        JobHandle::new(client, topic, group, JobRequest { partition, offset, ticket, ..JobRequest::default() })
    }

    pub(crate) fn new(client: &Client, topic: &str, group: &str, job: JobRequest) -> JobHandle {
        let namespace = client.configured_namespace().to_owned();
        let request = JobRequest { topic: topic.to_owned(), group: group.to_owned(), namespace, ..job };
        JobHandle { client: client.clone(), request }
    }

    /// Returns the job's state, and its result if the group keeps it.
    ///
    /// # Errors
    ///
    /// `UnknownTopic`, `UnknownGroup`, or `NotFound` if there is no such event.
    pub async fn describe(&self) -> Result<Job, Error> {
        self.wait(Duration::ZERO).await
    }

    /// Like [`JobHandle::describe`], once the job has ended or `timeout` has passed.
    ///
    /// # Errors
    ///
    /// As for [`JobHandle::describe`].
    pub async fn wait(&self, timeout: Duration) -> Result<Job, Error> {
        let began = Instant::now();
        loop {
            // Each request leaves half of the client's timeout for a failover.
            let wait = timeout.saturating_sub(began.elapsed()).min(self.client.timeout() / 2);
            let wait_ms = wait.as_millis().min(60_000) as u32;
            let request = JobRequest { wait_ms, ..self.request.clone() };
            let describe = |channel, request| async move { TopicsClient::new(channel).describe_job(request).await };
            let job = self.client.rpc("describe a job", request, describe).await?;
            if job.state() >= JobState::Done || wait_ms == 0 || began.elapsed() >= timeout {
                return Ok(job);
            }
        }
    }

    /// Cancels the job unless it has ended, and returns its state. A running handler is notified through
    /// [`Handle::voided`](crate::Handle::voided). A delayed event is cancelled for all groups.
    ///
    /// # Errors
    ///
    /// As for [`JobHandle::describe`].
    pub async fn cancel(&self) -> Result<Job, Error> {
        let cancel = |channel, request| async move { TopicsClient::new(channel).cancel_job(request).await };
        self.client.rpc("cancel a job", self.request.clone(), cancel).await
    }
}
