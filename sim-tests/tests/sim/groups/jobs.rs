//! The reported state of a job is true, also through failovers.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use weft_proto::v1::ConfigureTopicRequest;
use weft_sdk::{
    Ack, Client, Delivery, ErrorCode, Event, GroupSettings, JobHandle, JobState, Retention, StartAt, event,
};
use weft_sim::plan::Fault;
use weft_sim::workload::queries::{connect, create_topic, eventually};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::scenarios::{ms, plan, run_scenario, seeds, transfer_leadership};

const TOPIC: &str = "reports";
const GROUP: &str = "render";
const HOUR: Duration = Duration::from_secs(3_600);

async fn prepare(shared: &WorkloadContext, partitions: u32, settings: GroupSettings) -> turmoil::Result<Client> {
    let client = connect(shared).await;
    create_topic(&client, TOPIC, partitions, Retention::default()).await;
    let settings = GroupSettings { keep_results_ms: Some(3_600_000), ..settings };
    client.groups().create(TOPIC, GROUP, StartAt::Earliest, settings).await?;
    Ok(client)
}

async fn enqueue(client: &Client, event: Event) -> turmoil::Result<JobHandle> {
    let receipt = client.publish(TOPIC, vec![event], Ack::Committed).await?.remove(0)?;
    Ok(client.groups().job(TOPIC, GROUP, &receipt))
}

async fn state(job: &JobHandle) -> turmoil::Result<JobState> {
    Ok(job.describe().await?.state())
}

#[test]
fn a_job_reports_each_of_its_states() {
    run_scenario(plan(8901, ms(60_000), Vec::new()), |shared| async move {
        let settings =
            GroupSettings { max_deliveries: Some(2), filter: Some("type = pdf".into()), ..Default::default() };
        transfer_leadership(&prepare(&shared, 1, settings).await?, TOPIC, "n1").await;
        let client = shared.connect_pinned(2).await;
        shared.phase.send_replace(Phase::Storm);
        let pdf = |id: &str| Event { id: id.into(), r#type: "pdf".into(), ..event(id.to_owned(), "page") };

        let job = enqueue(&client, pdf("first")).await?;
        let filtered = enqueue(&client, Event { r#type: "csv".into(), ..pdf("other") }).await?;
        let unwanted = enqueue(&client, pdf("unwanted")).await?;
        let expiring = enqueue(&client, Event { ttl_s: 1, ..pdf("expiring") }).await?;
        assert_eq!(job.wait(ms(1_500)).await?.state(), JobState::Waiting);
        assert_eq!(unwanted.cancel().await?.state(), JobState::Cancelled);

        let mut consumer = client.subscriber(TOPIC).auto_extend(HOUR).group(GROUP).await?;
        let mut next = async || timeout(ms(15_000), consumer.next()).await.expect("a delivery").expect("the group");
        let delivery = next().await;
        assert_eq!(state(&job).await?, JobState::Running);
        delivery.handle.postpone(ms(2_000))?;
        sleep(ms(500)).await;
        assert_eq!(state(&job).await?, JobState::Delayed);
        let delivery = next().await;
        assert_eq!((delivery.event.id.as_str(), delivery.attempt), ("first", 1), "a postponement uses no attempt");
        delivery.handle.nack_because(ms(2_000), "no font");
        sleep(ms(500)).await;
        let retrying = job.describe().await?;
        assert_eq!((retrying.state(), retrying.attempts, &*retrying.last_error), (JobState::Retrying, 1, "no font"));
        next().await.handle.ack_with("3 pages")?;
        let done = client.groups().job_with_id(TOPIC, GROUP, "", "first").wait(ms(15_000)).await?;
        assert_eq!((done.state(), done.result), (JobState::Done, Some("3 pages".into())));
        assert_eq!(job.cancel().await?.state(), JobState::Done);
        assert_eq!([state(&filtered).await?, state(&expiring).await?], [JobState::Ended, JobState::Expired]);

        let running = enqueue(&client, pdf("running")).await?;
        let delivery = next().await;
        assert_eq!(running.cancel().await?.state(), JobState::Cancelled);
        timeout(ms(1_000), delivery.handle.voided()).await?;

        let redriven = enqueue(&client, pdf("redriven")).await?;
        let mut delivery = next().await;
        let end = delivery.offset + 1;
        for _ in 0..2 {
            delivery.handle.park("broken");
            let parked = redriven.wait(ms(15_000)).await?;
            assert_eq!((parked.state(), &*parked.last_error), (JobState::Parked, "broken"));
            sleep(ms(2_000)).await;
            client.topics().truncate(TOPIC, Some(0), StartAt::Offset(end)).await?;
            client.groups().parked(TOPIC, GROUP, "").await?.retry().await?;
            delivery = next().await;
            assert_eq!(state(&redriven).await?, JobState::Running, "the copy stands in for its deleted original");
        }
        delivery.handle.ack_with("1 page")?;
        let done = redriven.wait(ms(15_000)).await?;
        assert_eq!((done.state(), done.result), (JobState::Done, Some("1 page".into())));

        assert_eq!(state(&filtered).await?, JobState::Ended, "its event is deleted");

        let failing = enqueue(&client, pdf("failing")).await?;
        let delivery = next().await;
        delivery.handle.park("broken");
        assert_eq!(failing.wait(ms(15_000)).await?.state(), JobState::Parked);
        client.groups().redeliver(TOPIC, GROUP, &[(0, delivery.offset, delivery.offset)]).await?;
        next().await.handle.ack_confirmed().await?;
        assert_eq!([state(&failing).await?, state(&running).await?], [JobState::Done, JobState::Cancelled]);

        let now_ms = turmoil::since_epoch().unwrap_or_default().as_millis() as i64;
        let postponed = enqueue(&client, pdf("postponed")).await?;
        next().await.handle.postpone(72 * HOUR)?;
        sleep(ms(500)).await;
        assert!(postponed.describe().await?.next_attempt_ms > now_ms + 71 * 3_600_000);

        let delayed = enqueue(&client, Event { deliver_at_ms: now_ms + 3_600_000, ..pdf("delayed") }).await?;
        assert_eq!(state(&client.groups().job_with_id(TOPIC, GROUP, "", "delayed")).await?, JobState::Delayed);
        assert_eq!(delayed.cancel().await?.state(), JobState::Cancelled);
        let skipped = enqueue(&client, Event { r#type: "csv".into(), ..pdf("skipped") }).await?;
        assert_eq!(skipped.wait(ms(15_000)).await?.state(), JobState::Ended);
        let unfiltered = GroupSettings { filter: Some(String::new()), ..GroupSettings::default() };
        client.groups().configure(TOPIC, GROUP, unfiltered).await?;
        sleep(ms(1_000)).await;
        assert_eq!([state(&skipped).await?, state(&job).await?], [JobState::Ended, JobState::Done]);
        let unknown = client.groups().job_with_id(TOPIC, GROUP, "", "never").describe().await;
        assert_eq!(unknown.expect_err("no such event").code(), ErrorCode::NotFound);
        Ok(())
    });
}

#[test]
fn acked_retention_keeps_a_job_as_long_as_its_result() {
    run_scenario(plan(8906, ms(120_000), Vec::new()), |shared| async move {
        let client = connect(&shared).await;
        create_topic(&client, TOPIC, 1, Retention { acked: Some(true), ..Retention::default() }).await;
        let settings = GroupSettings { keep_results_ms: Some(40_000), ..GroupSettings::default() };
        client.groups().create(TOPIC, GROUP, StartAt::Earliest, settings).await?;
        let without_ids = ConfigureTopicRequest { name: TOPIC.into(), dedup_window_ms: Some(0), ..Default::default() };
        client.topics().change(without_ids).await?;
        shared.phase.send_replace(Phase::Storm);

        enqueue(&client, Event { id: "first".into(), ..event("", "page") }).await?;
        let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
        consumer.next().await?.handle.ack_with("3 pages")?;
        sleep(ms(35_000)).await;
        let job = client.groups().job_with_id(TOPIC, GROUP, "", "first");
        assert_eq!(job.describe().await?.result, Some("3 pages".into()));
        sleep(ms(25_000)).await;
        assert_eq!(job.describe().await.expect_err("its event is deleted").code(), ErrorCode::NotFound);
        Ok(())
    });
}

/// What the clients have done with each job, by its number.
#[derive(Default)]
struct Facts {
    /// The partition and offset of each job that a worker has started.
    started: BTreeMap<u64, (u32, u64)>,
    /// The ends that a client has asked for, which may have taken effect.
    requested: BTreeSet<(u64, JobState)>,
    /// The jobs whose ack or dead-lettering is confirmed.
    settled: BTreeSet<u64>,
    reported: BTreeMap<u64, JobState>,
}

async fn work(delivery: Delivery, facts: Rc<RefCell<Facts>>) {
    let number: u64 = delivery.event.id.parse().expect("an ID is a number");
    facts.borrow_mut().started.insert(number, (delivery.partition, delivery.offset));
    sleep(ms(number % 7 * 60)).await;
    match number % 5 {
        0 => {
            facts.borrow_mut().requested.insert((number, JobState::Parked));
            delivery.handle.park("broken");
        }
        1 if delivery.attempt == 1 => delivery.handle.nack(ms(300)),
        2 => {
            facts.borrow_mut().requested.insert((number, JobState::Done));
            if delivery.handle.ack_confirmed().await.is_ok() {
                facts.borrow_mut().settled.insert(number);
            }
        }
        _ => {
            facts.borrow_mut().requested.insert((number, JobState::Done));
            delivery.handle.ack_with(number.to_string()).expect("the first ack");
        }
    }
}

/// Asks for a job's state until its end has been reported twice, and compares each answer with the facts.
async fn follow(job: JobHandle, number: u64, facts: Rc<RefCell<Facts>>) {
    if number.is_multiple_of(4) {
        sleep(ms(number % 3 * 40)).await;
        facts.borrow_mut().requested.insert((number, JobState::Cancelled));
        eventually("the job is cancelled", async || job.cancel().await.ok()).await;
    }
    loop {
        let was_settled = facts.borrow().settled.contains(&number);
        let answer = eventually("the job is described", async || job.wait(ms(number % 2 * 700)).await.ok()).await;
        let state = answer.state();
        let earlier = facts.borrow().reported.get(&number).copied();
        if state < JobState::Done {
            assert!(!was_settled && earlier.is_none(), "job {number} is {state:?} after its end");
        } else {
            let is_requested = facts.borrow().requested.contains(&(number, state));
            assert!(is_requested, "nobody made job {number} {state:?}: {answer:?}, {:?}", facts.borrow().started);
            let result = (state == JobState::Done && number % 5 != 2).then(|| number.to_string().into());
            assert_eq!(answer.result, result, "the result of job {number}");
            if let Some(earlier) = earlier {
                return assert_eq!(earlier, state, "the end of job {number} has changed");
            }
            facts.borrow_mut().reported.insert(number, state);
        }
        sleep(ms(if state < JobState::Done { 300 } else { 3_000 })).await;
    }
}

#[test]
fn reported_states_are_true_through_failovers() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let client = prepare(&shared, 4, GroupSettings { ack_deadline_ms: Some(3_000), ..Default::default() }).await?;
        let facts = Rc::<RefCell<Facts>>::default();
        let mut consumer = shared.connect_with_retry(1).await.subscriber(TOPIC).group(GROUP).await?;
        let workers_facts = facts.clone();
        spawn_local(async move {
            while let Ok(delivery) = consumer.next().await {
                spawn_local(work(delivery, workers_facts.clone()));
            }
        });
        shared.phase.send_replace(Phase::Storm);

        let mut followers = Vec::new();
        for number in 0..60 {
            if let Ok(job) = enqueue(&client, Event { id: number.to_string(), ..event("", "page") }).await {
                followers.push(spawn_local(follow(job, number, facts.clone())));
            }
            sleep(ms(150)).await;
        }
        futures::future::try_join_all(followers).await?;
        let ends: BTreeSet<JobState> = facts.borrow().reported.values().copied().collect();
        assert_eq!(ends, [JobState::Done, JobState::Parked, JobState::Cancelled].into());
        assert!(facts.borrow().started.len() > 30);
        Ok(())
    }
    for seed in seeds([8902, 8903, 8904, 8905]) {
        let faults = vec![
            (ms(1_000), Fault::Kill { node: 0, away: ms(1_000) }),
            (ms(3_500), Fault::PowerLoss { nodes: vec![1], away: ms(3_000) }),
            (ms(9_000), Fault::Stop { node: 2 }),
        ];
        run_scenario(plan(seed, ms(120_000), faults), client);
    }
}
