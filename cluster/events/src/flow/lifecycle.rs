//! The lifecycle of an event as an absorbing Markov chain: generated, transported, handled, and then consumed, parked
//! or expired.

use super::Counts;

/// The transient states.
const GENERATED: usize = 0;
const TRANSPORTED: usize = 1;
const HANDLED: usize = 2;
const STATES: usize = 3;
/// Consumed, parked, expired.
const ENDS: usize = 3;

/// The measured transition probabilities and mean times of a group's events.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Lifecycle {
    /// From an event's own timestamp until it is stored, in seconds.
    pub transport_s: f64,
    /// From being stored, or from a failure, until a consumer starts on it, in seconds.
    pub wait_s: f64,
    /// Processing time at the consumer, in seconds.
    pub work_s: f64,
    /// The probability of expiring during each wait.
    pub expires: f64,
    /// The probability that a delivery fails and is retried.
    pub returns: f64,
    /// The probability that a delivery ends with parking.
    pub parks: f64,
}

/// The expected outcome of an event's lifecycle.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LifecycleOutcome {
    /// The probabilities of the three final states add up to 1.
    pub consumed: f64,
    pub parked: f64,
    pub expired: f64,
    /// The mean number of deliveries.
    pub deliveries: f64,
    /// The mean time from an event's own timestamp to its final state, in seconds.
    pub time_s: f64,
}

impl Lifecycle {
    /// Estimates the chain from counts. Returns `None` until an event has reached a final state.
    pub fn of(counts: &Counts) -> Option<Lifecycle> {
        let worked_on = counts.consumed + counts.returned + counts.parked;
        let waited = worked_on + counts.expired;
        if counts.consumed + counts.parked + counts.expired == 0 {
            return None;
        }
        let share = |part: u64, all: u64| if all == 0 { 0.0 } else { part as f64 / all as f64 };
        let mean = |time: std::time::Duration, all: u64| if all == 0 { 0.0 } else { time.as_secs_f64() / all as f64 };
        Some(Lifecycle {
            transport_s: mean(counts.transport, counts.arrived),
            wait_s: mean(counts.waited(), counts.timed),
            work_s: mean(counts.worked, counts.timed),
            expires: share(counts.expired, waited),
            returns: share(counts.returned, worked_on),
            parks: share(counts.parked, worked_on),
        })
    }

    /// Solves the chain. Returns `None` if no event ever finishes, because every delivery is retried.
    pub fn outcome(&self) -> Option<LifecycleOutcome> {
        let mut steps = [[0.0; STATES]; STATES];
        steps[GENERATED][TRANSPORTED] = 1.0;
        steps[TRANSPORTED][HANDLED] = 1.0 - self.expires;
        steps[HANDLED][TRANSPORTED] = self.returns;
        let mut ends = [[0.0; ENDS]; STATES];
        ends[TRANSPORTED] = [0.0, 0.0, self.expires];
        ends[HANDLED] = [1.0 - self.returns - self.parks, self.parks, 0.0];
        let visits = visits(steps)?;
        let end = |end: usize| (0..STATES).map(|state| visits[state] * ends[state][end]).sum::<f64>();
        let times = [self.transport_s, self.wait_s, self.work_s];
        Some(LifecycleOutcome {
            consumed: end(0),
            parked: end(1),
            expired: end(2),
            deliveries: visits[HANDLED],
            time_s: visits.iter().zip(times).map(|(visits, time)| visits * time).sum(),
        })
    }
}

/// Returns the expected visits to each state, from the first state: the first row of the fundamental matrix (I - Q)^-1.
///
/// Solves (I - Q)^T n = e by elimination. Returns `None` if the chain is not absorbing.
fn visits(steps: [[f64; STATES]; STATES]) -> Option<[f64; STATES]> {
    let mut rows = [[0.0; STATES + 1]; STATES];
    for (row, values) in rows.iter_mut().enumerate() {
        for (column, value) in values[..STATES].iter_mut().enumerate() {
            *value = f64::from(u8::from(row == column)) - steps[column][row];
        }
    }
    rows[GENERATED][STATES] = 1.0;
    for pivot in 0..STATES {
        // I - Q is diagonally dominant, so no pivoting is needed.
        let scale = rows[pivot][pivot];
        if scale.abs() < 1e-12 {
            return None;
        }
        rows[pivot].iter_mut().for_each(|value| *value /= scale);
        let chosen = rows[pivot];
        for (_, row) in rows.iter_mut().enumerate().filter(|(row, _)| *row != pivot) {
            let factor = row[pivot];
            row.iter_mut().zip(chosen).for_each(|(value, chosen)| *value -= factor * chosen);
        }
    }
    Some(rows.map(|row| row[STATES]))
}
