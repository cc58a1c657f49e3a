//! Schedules and delayed events.

use std::time::Duration;

use weft_proto::v1::schedules_client::SchedulesClient;
use weft_proto::v1::{
    CancelDelayedEventRequest, CreateScheduleRequest, Event, ListDelayedEventsRequest, ListDelayedEventsResponse,
    ListSchedulesRequest, ListSchedulesResponse, PauseScheduleRequest, Receipt, Schedule, ScheduleDescription,
    ScheduleRequest, Ticket, TicketRequest,
};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::Error;

/// Makes a delayed event replace the waiting ones with its key and ID, instead of being their duplicate.
///
/// The event needs an `id` and a `deliver_at_ms`, and its topic a deduplication window.
#[must_use]
pub fn replacing(mut event: Event) -> Event {
    event.headers.insert(weft_batch::REPLACE.to_owned(), "true".to_owned());
    event
}

/// Manages the schedules and delayed events in the client's namespace. Created by [`Client::schedules`].
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// use weft_sdk::{Cron, Schedule, event, schedule::When};
///
/// let cron = Cron { expression: "0 2 * * *".into(), time_zone: "Europe/Zurich".into() };
/// let nightly = Schedule {
///     name: "nightly".into(),
///     topic: "reports".into(),
///     when: Some(When::Cron(cron)),
///     event: Some(event("", "full")),
///     ..Schedule::default()
/// };
/// client.schedules().create(nightly).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Schedules {
    client: Client,
}

impl Schedules {
    pub(crate) fn new(client: Client) -> Schedules {
        Schedules { client }
    }

    /// Creates a schedule in the client's namespace, and returns it as stored.
    ///
    /// # Errors
    ///
    /// - `InvalidArgument` if a field is invalid.
    /// - `FailedPrecondition` if the schedule exists.
    /// - `UnknownTopic` if the topic does not exist.
    pub async fn create(&self, schedule: Schedule) -> Result<Schedule, Error> {
        let schedule = Schedule { namespace: self.client.configured_namespace().to_owned(), ..schedule };
        let request = CreateScheduleRequest { schedule: Some(schedule) };
        self.client
            .rpc_once("create a schedule", request, |channel, request| async move {
                SchedulesClient::new(channel).create_schedule(request).await
            })
            .await
    }

    /// Lists all schedules, sorted by name.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn list(&self) -> Result<Vec<Schedule>, Error> {
        Ok(self.listing().await?.schedules)
    }

    /// Returns the shortest interval between ticks that the node accepts, or zero if the node does not report it.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn interval_min(&self) -> Result<Duration, Error> {
        Ok(Duration::from_millis(self.listing().await?.interval_ms_min))
    }

    async fn listing(&self) -> Result<ListSchedulesResponse, Error> {
        let request =
            ListSchedulesRequest { namespace: self.client.configured_namespace().to_owned(), ..Default::default() };
        self.client
            .rpc("list schedules", request, |channel, request| async move {
                SchedulesClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_schedules(request).await
            })
            .await
    }

    /// Returns a schedule with its tick count and next firing time.
    ///
    /// # Errors
    ///
    /// `NotFound` if the schedule does not exist.
    pub async fn describe(&self, name: &str) -> Result<ScheduleDescription, Error> {
        self.client
            .rpc("describe a schedule", self.named(name), |channel, request| async move {
                SchedulesClient::new(channel).describe_schedule(request).await
            })
            .await
    }

    /// Pauses or resumes a schedule. Ticks that fall due while it is paused are skipped.
    ///
    /// # Errors
    ///
    /// `NotFound` if the schedule does not exist.
    pub async fn pause(&self, name: &str, paused: bool) -> Result<Schedule, Error> {
        let name = name.to_owned();
        let namespace = self.client.configured_namespace().to_owned();
        let request = PauseScheduleRequest { name, namespace, paused };
        self.client
            .rpc("pause a schedule", request, |channel, request| async move {
                SchedulesClient::new(channel).pause_schedule(request).await
            })
            .await
    }

    /// Deletes a schedule. Events that it has published are kept.
    ///
    /// # Errors
    ///
    /// `NotFound` if the schedule does not exist.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        self.client
            .rpc_once("delete a schedule", self.named(name), |channel, request| async move {
                SchedulesClient::new(channel).delete_schedule(request).await
            })
            .await
            .map(drop)
    }

    /// Publishes a schedule's event now, in addition to its regular ticks.
    ///
    /// # Errors
    ///
    /// `NotFound` if the schedule does not exist. See also [`Client::publish`].
    pub async fn fire(&self, name: &str) -> Result<Receipt, Error> {
        self.client
            .rpc_once("fire a schedule", self.named(name), |channel, request| async move {
                SchedulesClient::new(channel).fire_schedule(request).await
            })
            .await
    }

    /// Returns the state of a delayed event, identified by the `partition` and `ticket` of its receipt.
    ///
    /// # Errors
    ///
    /// `NotFound` if the ticket does not exist or is no longer retained.
    pub async fn ticket(&self, topic: &str, partition: u32, ticket: u64) -> Result<Ticket, Error> {
        self.client
            .rpc("describe a ticket", self.ticket_of(topic, partition, ticket), |channel, request| async move {
                SchedulesClient::new(channel).describe_ticket(request).await
            })
            .await
    }

    /// Cancels a delayed event that has not been delivered yet.
    ///
    /// The returned ticket reports whether the event was cancelled or delivered.
    ///
    /// # Errors
    ///
    /// See [`Schedules::ticket`].
    pub async fn cancel(&self, topic: &str, partition: u32, ticket: u64) -> Result<Ticket, Error> {
        self.client
            .rpc("cancel a ticket", self.ticket_of(topic, partition, ticket), |channel, request| async move {
                SchedulesClient::new(channel).cancel_ticket(request).await
            })
            .await
    }

    /// Cancels the waiting delayed events with this `source` and `id`, and returns whether there were any.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` if the topic does not exist.
    pub async fn cancel_id(&self, topic: &str, source: &str, id: &str) -> Result<bool, Error> {
        let request = CancelDelayedEventRequest {
            topic: topic.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            id: id.to_owned(),
            source: source.to_owned(),
        };
        self.client
            .rpc("cancel a delayed event", request, |channel, request| async move {
                SchedulesClient::new(channel).cancel_delayed_event(request).await
            })
            .await
            .map(|response| response.cancelled)
    }

    /// Returns up to 1,000 of a topic's waiting delayed events. `page_token` is empty, or the previous page's `next_page_token`.
    ///
    /// # Errors
    ///
    /// `UnknownTopic` if the topic does not exist.
    pub async fn delayed(&self, topic: &str, page_token: &str) -> Result<ListDelayedEventsResponse, Error> {
        let request = ListDelayedEventsRequest {
            topic: topic.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            page_size: 0,
            page_token: page_token.to_owned(),
        };
        self.client
            .rpc("list delayed events", request, |channel, request| async move {
                SchedulesClient::new(channel)
                    .max_decoding_message_size(LIST_BYTES_MAX)
                    .list_delayed_events(request)
                    .await
            })
            .await
    }

    fn named(&self, name: &str) -> ScheduleRequest {
        ScheduleRequest { name: name.to_owned(), namespace: self.client.configured_namespace().to_owned() }
    }

    fn ticket_of(&self, topic: &str, partition: u32, ticket: u64) -> TicketRequest {
        TicketRequest {
            topic: topic.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            partition,
            ticket,
        }
    }
}
