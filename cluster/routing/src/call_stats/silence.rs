//! Detects an instance that accepts calls but responds to none. Such calls never fail, so the other statistics do not show them.
//!
//! This only informs operators. The instance may be slow, or its calls may be long polls, so it keeps receiving calls.

use weft_proto::internal::v1::InstanceSilence;

/// An instance is unresponsive after calls have waited for it this long, and twice as long as its last responses took.
const SILENT_MS_MIN: u64 = 10_000;
/// Fewer calls without a response can all be long ones.
const UNANSWERED_MIN: u64 = 3;
/// A silence is forgotten after no call has waited for this long.
const IDLE_MS_MAX: u64 = 60_000;

/// One node's calls to an instance since the previous sample.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseSample {
    /// The number of calls that were sent.
    pub sent: u32,
    /// The longest time until a response began, if one did.
    pub slowest_response_ms: Option<u64>,
    /// Whether a call is waiting for its response now.
    pub is_waiting: bool,
}

/// One node's wait for the next response of an instance.
#[derive(Debug, Default)]
pub struct SilenceTimer {
    sampled_ms: Option<u64>,
    responded_ms: Option<u64>,
    waited_ms: u64,
    last_latency_ms: u64,
    unanswered: u64,
    silent_ms: u64,
}

impl SilenceTimer {
    /// Takes a sample, about once a second.
    pub fn observe(&mut self, now_ms: u64, sample: ResponseSample) {
        let elapsed_ms = now_ms.saturating_sub(self.sampled_ms.replace(now_ms).unwrap_or(now_ms));
        if let Some(latency_ms) = sample.slowest_response_ms {
            self.responded_ms = Some(now_ms);
            self.last_latency_ms = latency_ms;
            self.unanswered = 0;
            self.silent_ms = 0;
            return;
        }

        if now_ms >= self.waited_ms + IDLE_MS_MAX {
            self.unanswered = 0;
            self.silent_ms = 0;
        }
        if sample.is_waiting || sample.sent > 0 {
            self.waited_ms = now_ms;
        }
        self.unanswered += u64::from(sample.sent);
        if sample.is_waiting {
            self.silent_ms += elapsed_ms;
        }
    }

    /// Returns what this node knows, or `None` if the instance has neither responded lately nor been silent for long.
    pub fn report(&self, now_ms: u64) -> Option<InstanceSilence> {
        if self.responded_ms.is_some_and(|at_ms| now_ms < at_ms + SILENT_MS_MIN) {
            return Some(InstanceSilence { is_responding: true, ..InstanceSilence::default() });
        }
        let silence = InstanceSilence { is_responding: false, unanswered: self.unanswered, silent_ms: self.silent_ms };
        (self.silent_ms >= SILENT_MS_MIN.max(2 * self.last_latency_ms)).then_some(silence)
    }
}

/// Adds the report of another node.
pub(super) fn add_silence(sum: &mut InstanceSilence, other: InstanceSilence) {
    sum.is_responding |= other.is_responding;
    sum.unanswered = sum.unanswered.saturating_add(other.unanswered);
    sum.silent_ms = sum.silent_ms.max(other.silent_ms);
}

/// Returns for how long an instance has been unresponsive according to all nodes, or 0.
pub(super) fn unresponsive_ms(sum: InstanceSilence) -> u64 {
    if sum.is_responding || sum.unanswered < UNANSWERED_MIN { 0 } else { sum.silent_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: ResponseSample = ResponseSample { sent: 0, slowest_response_ms: None, is_waiting: false };
    const WAITING: ResponseSample = ResponseSample { is_waiting: true, ..IDLE };
    const CALLING: ResponseSample = ResponseSample { sent: 1, ..WAITING };

    const fn response(latency_ms: u64) -> ResponseSample {
        ResponseSample { slowest_response_ms: Some(latency_ms), ..CALLING }
    }

    #[test]
    fn only_several_calls_that_wait_unusually_long_make_an_instance_unresponsive() {
        let cases: [(&str, &[(ResponseSample, u64)], u64); 9] = [
            ("hangs", &[(response(5), 1), (CALLING, 3), (WAITING, 7)], 10_000),
            ("not yet", &[(response(5), 1), (CALLING, 9)], 0),
            ("two long calls", &[(CALLING, 2), (WAITING, 100)], 0),
            ("cancelled at once", &[(ResponseSample { sent: 9, ..IDLE }, 30)], 0),
            ("long polls", &[(response(30_000), 1), (CALLING, 59)], 0),
            ("long polls that hang", &[(response(30_000), 1), (CALLING, 60)], 60_000),
            ("recovered", &[(CALLING, 30), (response(5), 1), (IDLE, 20)], 0),
            ("its clients have left", &[(IDLE, 1), (CALLING, 12), (IDLE, 59)], 12_000),
            ("forgotten", &[(CALLING, 12), (IDLE, 60)], 0),
        ];
        for (name, steps, expected_ms) in cases {
            let mut timer = SilenceTimer::default();
            let mut now_ms = 0;
            for sample in steps.iter().flat_map(|(sample, seconds)| (0..*seconds).map(|_| *sample)) {
                now_ms += 1_000;
                timer.observe(now_ms, sample);
            }
            assert_eq!(timer.report(now_ms).map_or(0, unresponsive_ms), expected_ms, "{name}");
        }
    }
}
