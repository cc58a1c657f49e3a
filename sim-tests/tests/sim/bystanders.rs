//! Services with random policies, each with one misbehaving party. The calls of well-behaved bystanders must succeed, without delay.

mod direct;
mod keys;
mod retries;
mod service;

use anyhow::{Context, Result, ensure};
use futures::future::{join_all, try_join_all};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};
use weft_proto::v1::{
    Balance, CircuitBreaker, ConcurrencyLimit, HeaderRoute, KeyOwnership, OutlierDetection, Policy, RateLimit,
    RetryPolicy, SplitTarget, Subset, ZonePreference,
};
use weft_sim::plan::Plan;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds};
use service::{Call, PROTOCOLS, Protocol, Reply, TestService};

const LOAD_MS: u64 = 3_000;
const WORK_MS: u64 = 100;
/// How much longer than its work a bystander's call may take. It covers retries, and the commit of a new epoch.
const DELAY_MS_MAX: u64 = 700;
/// All misbehaving clients use this node, so that its breaker and its limits get their whole load.
const BUSY_NODE: usize = 0;
/// The `id` of the bystanders' calls.
const BYSTANDER: u64 = 1;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Misbehaviour {
    /// Its deadline is too short. Nothing else distinguishes it from the bystanders.
    ImpatientCaller,
    FailingCaller,
    FailingKey,
    /// More calls wait for one serial key than the concurrency limit allows.
    BusyKey,
    /// The calls of one serial key end without a response.
    BreakingKey,
    /// The instances with a share of a split fail all calls.
    BrokenCanary,
    /// The instance behind a header route fails all calls.
    BrokenRoute,
    ThrottlingInstance,
}

use Misbehaviour::{
    BreakingKey, BrokenCanary, BrokenRoute, BusyKey, FailingCaller, FailingKey, ImpatientCaller, ThrottlingInstance,
};

const MISBEHAVIOURS: [Misbehaviour; 8] =
    [ImpatientCaller, FailingCaller, FailingKey, BusyKey, BreakingKey, BrokenCanary, BrokenRoute, ThrottlingInstance];

#[derive(Debug)]
struct Case {
    misbehaviour: Misbehaviour,
    protocol: Protocol,
    balance: Balance,
    policy: Policy,
    /// The number of instances of version 2. Version 1 has two.
    canaries: u16,
    is_idempotent: bool,
}

fn version(name: &str) -> Option<Subset> {
    Some(Subset { metadata: [("version".to_owned(), name.to_owned())].into() })
}

impl Case {
    /// Draws the settings. Those that the misbehaviour could turn against the bystanders are always on.
    fn draw(misbehaviour: Misbehaviour, protocol: Protocol, rng: &mut StdRng) -> Case {
        let balances: &[Balance] = match misbehaviour {
            BusyKey | BreakingKey => &[Balance::Owned],
            FailingKey => &[Balance::Keyed, Balance::Owned],
            ThrottlingInstance => &[Balance::LeastRequest],
            BrokenCanary | BrokenRoute => &[Balance::LeastRequest, Balance::RoundRobin, Balance::Random],
            ImpatientCaller | FailingCaller => {
                &[Balance::LeastRequest, Balance::RoundRobin, Balance::Keyed, Balance::Owned]
            }
        };
        let balance = *balances.choose(rng).expect("the list is not empty");
        let is_owned = balance == Balance::Owned;
        let mut policy = Policy {
            circuit_breaker: Some(CircuitBreaker { calls_min: rng.random_range(5..20), ..CircuitBreaker::default() }),
            ..Policy::default()
        };
        if misbehaviour == BusyKey || rng.random() {
            policy.concurrency = Some(ConcurrencyLimit { concurrent_max: 10, pending_max: rng.random_range(0..2) });
        }
        if rng.random() {
            policy.rate_limits = vec![RateLimit { calls_per_second: 600, caller: String::new() }];
        }
        if rng.random() {
            let hedge_after_ms = if is_owned || rng.random() { 0 } else { 500 };
            policy.retry = Some(RetryPolicy { attempt_timeout_ms: 2_500, hedge_after_ms, ..RetryPolicy::default() });
        }
        if is_owned {
            let serial = matches!(misbehaviour, BusyKey | BreakingKey) || rng.random();
            let slots = if misbehaviour == BreakingKey { 1 } else { rng.random_range(1..5) };
            policy.ownership = Some(KeyOwnership { serial, slots, ..KeyOwnership::default() });
        } else {
            let detection =
                OutlierDetection { consecutive_failures: rng.random_range(2..8), ..OutlierDetection::default() };
            policy.outlier_detection = rng.random::<bool>().then_some(detection);
            policy.zone_preference = rng.random_bool(0.25).then(ZonePreference::default);
        }
        let is_idempotent = matches!(misbehaviour, BrokenCanary | ThrottlingInstance) || rng.random();
        let canaries = if misbehaviour == BrokenCanary { rng.random_range(1..3) } else { 1 };
        let mut case = Case { misbehaviour, protocol, balance, policy, canaries, is_idempotent };
        case.draw_routing(rng);
        case
    }

    fn draw_routing(&mut self, rng: &mut StdRng) {
        let split = |percent| {
            [("v1", 100 - percent), ("v2", percent)]
                .map(|(name, percent)| SplitTarget { subset: version(name), percent })
        };
        match self.misbehaviour {
            BrokenRoute => {
                self.policy.split = split(0).into();
                self.policy.header_routes =
                    vec![HeaderRoute { header: "x-track".into(), value: "beta".into(), subset: version("v2") }];
            }
            ThrottlingInstance => {
                let status = match self.protocol {
                    Protocol::Grpc => "RESOURCE_EXHAUSTED",
                    Protocol::Http => "429",
                    Protocol::Thrift => "INTERNAL_ERROR",
                };
                self.policy.retry.get_or_insert_default().statuses = vec![status.into()];
                self.policy.zone_preference = None;
            }
            _ if self.misbehaviour == BrokenCanary || (self.balance != Balance::Owned && rng.random()) => {
                self.policy.split = split(rng.random_range(10..70)).into();
            }
            _ => {}
        }
    }

    fn call(&self, key: &str) -> Call {
        let call = Call { work_ms: WORK_MS, ..Call::default() }.with("weft-idempotent", self.is_idempotent);
        if matches!(self.balance, Balance::Keyed | Balance::Owned) { call.with("weft-key", key) } else { call }
    }

    /// Returns the call that misbehaving clients repeat, and the number of those clients.
    fn bad_calls(&self) -> (Call, usize) {
        let call = self.call("bad");
        match self.misbehaviour {
            ImpatientCaller => (Call { timeout_ms: Some(WORK_MS / 2), ..call }, 4),
            FailingCaller => (Call { reply: Reply::Fail, ..call }.with("weft-caller", "bad"), 4),
            FailingKey => (Call { reply: Reply::Fail, ..call }, 4),
            BusyKey => (call, 14),
            BreakingKey => (Call { reply: Reply::Break, ..call }, 1),
            BrokenRoute => (call.with("x-track", "alpha").with("x-track", "beta"), 4),
            BrokenCanary | ThrottlingInstance => (call, 0),
        }
    }

    async fn run(&self, shared: &WorkloadContext, number: u16) -> Result<()> {
        let service = TestService::new(shared, self.protocol, number);
        let canary_reply = match self.misbehaviour {
            BrokenCanary | BrokenRoute => Reply::Fail,
            ThrottlingInstance => Reply::Throttle,
            _ => Reply::Succeed,
        };
        for instance in 0..2 + self.canaries {
            let (version, reply) = if instance < 2 { ("v1", Reply::Succeed) } else { ("v2", canary_reply) };
            service.add_instance(shared, instance, version, 100, reply).await?;
        }
        service.configure(shared, self.balance, self.policy.clone()).await?;

        let until = Instant::now() + ms(LOAD_MS);
        let (bad_call, bad_clients) = self.bad_calls();
        let misbehave = async |_| {
            let mut client = service.client(BUSY_NODE);
            let mut failures = 0;
            while Instant::now() < until {
                failures += usize::from(client.call(bad_call.clone()).await.is_err());
                sleep(ms(30)).await;
            }
            failures
        };
        let bystanders = try_join_all((0..4).map(|bystander| self.stand_by(&service, bystander, until)));
        let (calls, failures) = tokio::join!(bystanders, join_all((0..bad_clients).map(misbehave)));
        let calls: usize = calls?.into_iter().sum();

        let failures: usize = failures.into_iter().sum();
        let must_fail = bad_clients > 0 && self.misbehaviour != BusyKey;
        ensure!(if must_fail { failures >= 5 } else { failures == 0 }, "{failures} misbehaving calls failed");
        let wasted = service.runs().iter().filter(|run| run.call == BYSTANDER && run.instance >= 2).count();
        ensure!(
            canary_reply == Reply::Succeed || wasted * 5 <= calls * 2,
            "broken instances got {wasted} of {calls} calls"
        );
        Ok(())
    }

    /// Makes calls that must succeed, and returns their number. One bystander uses another node, and one makes long calls.
    async fn stand_by(&self, service: &TestService, bystander: usize, until: Instant) -> Result<usize> {
        let mut client = service.client(BUSY_NODE + usize::from(bystander == 0));
        let work_ms = if bystander == 1 && self.balance == Balance::Owned { 2_000 } else { WORK_MS };
        let mut calls = 0;
        while Instant::now() < until {
            let began = Instant::now();
            let call = Call { id: BYSTANDER, work_ms, ..self.call(&format!("key-{bystander}-{calls}")) };
            client.call(call).await.with_context(|| format!("call {calls} of bystander {bystander} failed"))?;
            ensure!(
                began.elapsed() < ms(work_ms + DELAY_MS_MAX),
                "call {calls} of bystander {bystander} took {:?}",
                began.elapsed()
            );
            calls += 1;
        }
        Ok(calls)
    }
}

/// Runs a client against a cluster without faults.
fn simulate<F: Future<Output = turmoil::Result> + 'static>(seed: u64, client: fn(WorkloadContext) -> F) {
    run_scenario(Plan { thrift: true, ..plan(seed, ms(60_000), Vec::new()) }, client);
}

/// Runs every misbehaviour at once, each against its own service. Three consecutive seeds cover it in all protocols.
async fn misbehave(shared: WorkloadContext) -> turmoil::Result {
    shared.phase.send_replace(Phase::Storm);
    let seed = shared.seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let draw = |(index, misbehaviour)| Case::draw(misbehaviour, PROTOCOLS[(seed as usize + index) % 3], &mut rng);
    let cases: Vec<Case> = MISBEHAVIOURS.into_iter().enumerate().map(draw).collect();
    let results = join_all(cases.iter().zip(0..).map(|(case, number)| case.run(&shared, number))).await;
    let harmed =
        cases.iter().zip(results).filter_map(|(case, result)| Some(format!("{:#}, in {case:?}", result.err()?)));
    let harmed: Vec<String> = harmed.collect();
    assert!(harmed.is_empty(), "seed {seed}:\n{}", harmed.join("\n"));
    Ok(())
}

#[test]
fn one_misbehaving_party_harms_no_bystander() {
    for seed in seeds([5_401, 5_402, 5_403, 5_404, 5_405, 5_406, 5_407, 5_408, 5_409, 5_410, 5_411, 5_412]) {
        simulate(seed, misbehave);
    }
}
