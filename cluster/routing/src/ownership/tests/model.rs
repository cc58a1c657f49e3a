//! Runs gates and planners against one registry with arbitrary delays, pauses, restarts and false suspicions.
//!
//! When a call starts, no other call of its key may be running, unless that one was stopped and has a lower epoch.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_cluster_base::testing;
use weft_common::rng::SeededRng;

use super::*;
use crate::ownership::{Admission, CallEnd, CallId, GateEffect, SlotGate};

const KEYS: u64 = 3;

/// One process of a node. It keeps running after the node has restarted, as one on a copied data directory would.
struct Process {
    node: u64,
    gate: SlotGate,
    /// A read of the registry in flight: when it began, and its result.
    read: Option<(Instant, Arc<State>)>,
    /// While partitioned, the process serves calls but receives no registry updates.
    partitioned_until: Instant,
}

impl Process {
    fn new(node: u64, start: u64, now: Instant) -> Process {
        Process { node, gate: SlotGate::new(NodeId(node), start), read: None, partitioned_until: now }
    }
}

struct Call {
    process: usize,
    route: SlotRoute,
    /// The epoch under which it started.
    epoch: u64,
    is_running: bool,
    is_stopped: bool,
}

struct Model {
    rng: SeededRng,
    now: Instant,
    registry: TestRegistry,
    history: Vec<Arc<State>>,
    processes: Vec<Process>,
    planner: SlotPlanner,
    proposed: Vec<Command>,
    calls: BTreeMap<CallId, Call>,
    /// By key, the lowest epoch that its next call may have.
    epoch_min: BTreeMap<u64, u64>,
    next_id: u64,
    /// The number of calls that started under a new epoch of their key.
    handoffs: usize,
}

impl Model {
    fn new(seed: u64) -> Model {
        let registry = TestRegistry::owned(2);
        let now = testing::origin();
        Model {
            rng: SeededRng::new(seed),
            now,
            history: vec![registry.state.clone()],
            registry,
            processes: NODES.map(|node| Process::new(node, 1, now)).into(),
            planner: SlotPlanner::default(),
            proposed: Vec::new(),
            calls: BTreeMap::new(),
            epoch_min: BTreeMap::new(),
            next_id: 1,
            handoffs: 0,
        }
    }

    fn pick(&mut self, count: usize) -> usize {
        self.rng.below(count as u64) as usize
    }

    /// Returns the current state or a somewhat older one.
    fn recent_state(&mut self) -> Arc<State> {
        let lag = [0, 0, 1, 6][self.pick(4)];
        self.history[(self.history.len() - 1).saturating_sub(lag)].clone()
    }

    fn commit(&mut self, command: Command) {
        self.registry.apply(command);
        self.history.push(self.registry.state.clone());
    }

    fn step(&mut self) {
        self.next_id += 1;
        let process = self.pick(self.processes.len());
        match self.pick(100) {
            0..8 => {
                let elapsed_ms = [10, 200, 900][self.pick(3)];
                self.now += Duration::from_millis(elapsed_ms);
                self.tick();
            }
            8..30 => self.talk_to_registry(process),
            30..42 => self.plan(),
            42..56 if !self.proposed.is_empty() => {
                let index = self.pick(self.proposed.len());
                let command = self.proposed.swap_remove(index);
                self.commit(command);
            }
            56..88 => self.enter(),
            88..98 => self.leave(),
            98.. => self.disturb(process),
            _ => {}
        }
    }

    /// Timers that are due fire before their process does anything else, even if it was paused.
    fn tick(&mut self) {
        let mut effects = Vec::new();
        self.processes.iter_mut().for_each(|process| process.gate.tick(self.now, &mut effects));
        effects.sort_by_key(|effect| matches!(effect, GateEffect::Start(_)));
        self.perform(effects);
    }

    fn talk_to_registry(&mut self, index: usize) {
        let observed = self.recent_state();
        let process = &mut self.processes[index];
        if self.now < process.partitioned_until {
            return;
        }
        let mut effects = Vec::new();
        process.gate.observe(self.now, &observed, &mut effects);
        if let Some((began, state)) = process.read.replace((self.now, self.registry.state.clone())) {
            process.gate.renew(self.now, began, &state, &mut effects);
        }
        self.proposed.extend(process.gate.releasable().into_iter().map(Command::ReleaseSlots));
        self.perform(effects);
        self.tick();
    }

    fn plan(&mut self) {
        let impaired = self.processes.iter().filter(|process| self.now < process.partitioned_until);
        let impaired: Vec<_> = impaired.map(|process| (process.node, MemberState::Down)).collect();
        let view = view(&self.registry.state, &impaired);
        let planned = self.planner.plan(self.now, &view);
        self.proposed.extend(planned.into_iter().map(|change| change.command));
    }

    fn disturb(&mut self, process: usize) {
        let port = self.pick(3) as u16 + 1;
        let node = NODES[self.pick(NODES.len())];
        match self.pick(9) {
            0..3 => self.commit(register(port, node, 100)),
            3 => self.commit(configure(port.into(), true)),
            4 => self.planner = SlotPlanner::default(),
            5 => {
                self.processes.push(Process::new(node, self.next_id, self.now));
                self.commit(restart(node, self.next_id));
            }
            _ => self.processes[process].partitioned_until = self.now + Duration::from_secs(8),
        }
    }

    /// Routes a call by a possibly outdated table, and offers it to every process.
    fn enter(&mut self) {
        let state = self.recent_state();
        let key = self.rng.below(KEYS);
        let Some(table) = state.slot_table("", SERVICE) else { return };
        let slot = slot_of(key, table.slots.len() as u32);
        let mut route = SlotRoute { slot, epoch: table.slots[slot as usize].epoch, key, arrival: None };
        // A partitioned node keeps routing by the last table that it saw.
        if self.pick(3) == 0
            && let Some(earlier) = self.calls.values().find(|call| call.route.key == key)
        {
            route = earlier.route;
        }
        for process in 0..self.processes.len() {
            self.next_id += 1;
            let id = CallId(self.next_id);
            let admission = self.processes[process].gate.enter(self.now, id, route);
            if matches!(admission, Admission::Running | Admission::Queued) {
                self.calls.insert(id, Call { process, route, epoch: 0, is_running: false, is_stopped: false });
            }
            if matches!(admission, Admission::Running) {
                self.start(id);
            }
        }
    }

    fn leave(&mut self) {
        let index = self.pick(self.calls.len().max(1));
        let Some(id) = self.calls.keys().nth(index).copied() else { return };
        let call = self.calls.remove(&id).expect("the ID is from the map");
        let is_unknown = call.is_running && (call.is_stopped || self.pick(10) == 0);
        if is_unknown {
            let epoch_min = self.epoch_min.entry(call.route.key).or_default();
            *epoch_min = (call.epoch + 1).max(*epoch_min);
        }
        let end = if is_unknown { CallEnd::Unknown } else { CallEnd::Finished };
        let mut effects = Vec::new();
        self.processes[call.process].gate.leave(self.now, id, call.route, end, &mut effects);
        self.perform(effects);
    }

    fn perform(&mut self, effects: Vec<GateEffect>) {
        for effect in effects {
            match effect {
                GateEffect::Start(id) => self.start(id),
                GateEffect::Stop(id) => self.calls.get_mut(&id).expect("the call has not left").is_stopped = true,
                GateEffect::Changed => {}
            }
        }
    }

    fn start(&mut self, id: CallId) {
        let Call { process, route, .. } = self.calls[&id];
        let epoch = self.processes[process].gate.grant(id, route).expect("the call is running").epoch;
        for other in self.calls.values().filter(|other| other.is_running && other.route.key == route.key) {
            assert!(other.is_stopped && other.epoch < epoch, "{route:?} overlaps {:?}", other.route);
        }
        let epoch_min = self.epoch_min.insert(route.key, epoch).unwrap_or(epoch);
        assert!(epoch >= epoch_min, "{route:?} starts after epoch {epoch_min}");
        self.handoffs += usize::from(epoch > epoch_min);
        let call = self.calls.get_mut(&id).expect("the call has not left");
        call.is_running = true;
        call.epoch = epoch;
    }
}

#[test]
fn calls_of_a_key_never_overlap_and_their_epochs_never_decrease() {
    let mut handoffs = 0;
    for seed in 0..100 {
        let mut model = Model::new(seed);
        (0..3_000).for_each(|_| model.step());
        handoffs += model.handoffs;
    }
    assert!(handoffs > 500, "only {handoffs} handoffs were exercised");
}
