//! Matches a pattern and charges the work to an event's steps.
//!
//! Regex engines take time proportional to the text multiplied by the pattern's active states, and cannot be interrupted. This
//! simulation of the automaton counts those states, so its result depends only on the pattern and the text.

use jsonschema_regex::RepeatedClass;
use regex_automata::nfa::thompson::{NFA, State};
use regex_automata::util::primitives::StateID;

use crate::json::steps::Steps;

#[derive(Debug)]
pub(in crate::json) enum Pattern {
    /// `^X{m,n}$`, which needs no automaton.
    RepeatedClass(RepeatedClass),
    Automaton(NFA),
}

/// Buffers that all matches of one event reuse.
#[derive(Default)]
pub(in crate::json) struct MatchScratch {
    /// The last round in which each state was visited. Each position of each text is one round.
    visited: Vec<u32>,
    round: u32,
    current: Vec<StateID>,
    next: Vec<StateID>,
}

impl Pattern {
    /// Returns the memory of the automaton.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Pattern::RepeatedClass(_) => 0,
            Pattern::Automaton(automaton) => automaton.memory_usage(),
        }
    }

    /// Returns whether the pattern matches any part of `text`. The result is meaningless once `steps` are used up.
    pub(in crate::json) fn is_match(&self, text: &str, steps: &Steps<'_>) -> bool {
        match self {
            Pattern::RepeatedClass(class) => steps.take(1 + text.len() as u64 / 8) && class.is_match(text),
            Pattern::Automaton(automaton) => simulate(automaton, text, steps),
        }
    }
}

fn simulate(automaton: &NFA, text: &str, steps: &Steps<'_>) -> bool {
    let MatchScratch { visited, round, current, next } = &mut *steps.scratch.borrow_mut();
    if visited.len() < automaton.states().len() {
        steps.take((automaton.states().len() - visited.len()) as u64 / 64);
        visited.resize(automaton.states().len(), 0);
    }
    current.clear();
    next.clear();

    for position in 0..=text.len() {
        if position == 0 || !automaton.is_always_start_anchored() && text.is_char_boundary(position) {
            current.push(automaton.start_anchored());
        }
        *round += 1;
        let byte = text.as_bytes().get(position).copied();
        let mut visits = 0;
        let mut is_match = false;
        while let Some(id) = current.pop() {
            visits += 1;
            if std::mem::replace(&mut visited[id.as_usize()], *round) == *round {
                continue;
            }
            match automaton.state(id) {
                State::ByteRange { trans } => {
                    next.extend(byte.filter(|it| trans.matches_byte(*it)).map(|_| trans.next))
                }
                State::Sparse(ranges) => next.extend(byte.and_then(|it| ranges.matches_byte(it))),
                State::Dense(table) => next.extend(byte.and_then(|it| table.matches_byte(it))),
                State::Look { look, next: after } => {
                    if automaton.look_matcher().matches(*look, text.as_bytes(), position) {
                        current.push(*after);
                    }
                }
                State::Union { alternates } => current.extend_from_slice(alternates),
                State::BinaryUnion { alt1, alt2 } => current.extend([*alt1, *alt2]),
                State::Capture { next: after, .. } => current.push(*after),
                State::Match { .. } => is_match = true,
                State::Fail => {}
            }
        }
        let has_steps = steps.take(1 + visits / 2);
        if is_match || !has_steps || next.is_empty() && automaton.is_always_start_anchored() {
            return is_match;
        }
        std::mem::swap(current, next);
    }
    false
}
