//! The times of a schedule: a cron expression with a time zone, an interval, or a single moment.

use croner::Cron;
use croner::errors::CronError;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use weft_cluster_base::ids::Millis;
use weft_proto::v1::schedule;

/// The number of ticks that are sampled to find the shortest spacing.
const TICKS_SAMPLED: usize = 100;
/// No schedule reaches further ahead: 100 years, in milliseconds.
const AHEAD_MS_MAX: i64 = 100 * 366 * 24 * 3_600_000;

/// The times of a schedule. All of them are whole milliseconds.
#[derive(Clone, Debug)]
pub enum When {
    /// A cron expression in a time zone.
    Cron(Box<Cron>, TimeZone),
    /// A fixed interval after `from`, without end.
    Every {
        /// More than 0.
        ms: i64,
        /// The start of the first interval. The schedule does not fire at this time.
        from: Millis,
    },
    /// Once.
    At(Millis),
}

/// Why a schedule's times are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum WhenError {
    #[error("the schedule specifies no time: use one of cron, every_ms and at_ms")]
    Nothing,
    #[error("cron.expression {expression:?} is invalid: {reason}; use `minute hour day-of-month month day-of-week`")]
    Cron { expression: String, reason: String },
    #[error("cron.expression {0:?} never fires")]
    Never(String),
    #[error("cron.time_zone {0:?} is unknown: use an IANA name such as Europe/Zurich, or omit it for UTC")]
    TimeZone(String),
    #[error("{field} fires every {ms} ms; use at least {min_ms} ms (events.schedule_interval_min)")]
    TooOften { field: &'static str, ms: i64, min_ms: i64 },
    #[error("{field} is {ms}: use a time in milliseconds, at most 100 years ahead")]
    TooFar { field: &'static str, ms: u64 },
}

impl When {
    /// Parses a schedule's times. An interval counts from `created`.
    ///
    /// # Errors
    /// The error names the problem and its field.
    pub fn of(when: Option<&schedule::When>, created: Millis) -> Result<When, WhenError> {
        match when.ok_or(WhenError::Nothing)? {
            schedule::When::Cron(cron) => {
                let zone = match cron.time_zone.as_str() {
                    "" => TimeZone::UTC,
                    name => TimeZone::get(name).map_err(|_| WhenError::TimeZone(name.to_owned()))?,
                };
                let expression = cron.expression.clone();
                let parsed = parse_cron(&expression);
                let parsed = parsed.map_err(|reason| WhenError::Cron { expression, reason: cron_reason(&reason) })?;
                Ok(When::Cron(Box::new(parsed), zone))
            }
            schedule::When::EveryMs(ms) => match i64::try_from(*ms).ok().filter(|ms| *ms <= AHEAD_MS_MAX) {
                Some(ms) if ms > 0 => Ok(When::Every { ms, from: created }),
                Some(ms) => Err(WhenError::TooOften { field: "every_ms", ms, min_ms: 1 }),
                None => Err(WhenError::TooFar { field: "every_ms", ms: *ms }),
            },
            schedule::When::AtMs(ms) => Ok(When::At(Millis(*ms))),
        }
    }

    /// Checks a schedule that is new at `now`: it fires, and not more often than every `min_ms`.
    ///
    /// # Errors
    /// The error names the problem and its field.
    pub fn check(&self, now: Millis, min_ms: i64) -> Result<(), WhenError> {
        match self {
            When::Cron(cron, _) => {
                let mut last = self.after(now).ok_or_else(|| WhenError::Never(cron.as_str().to_owned()))?;
                for _ in 1..TICKS_SAMPLED {
                    let Some(next) = self.after(last) else { break };
                    let ms = next.0 - last.0;
                    if ms < min_ms {
                        return Err(WhenError::TooOften { field: "cron.expression", ms, min_ms });
                    }
                    last = next;
                }
                Ok(())
            }
            When::Every { ms, .. } if *ms < min_ms => Err(WhenError::TooOften { field: "every_ms", ms: *ms, min_ms }),
            When::Every { .. } => Ok(()),
            When::At(at) if at.0 <= 0 || at.0 > now.0.saturating_add(AHEAD_MS_MAX) => {
                Err(WhenError::TooFar { field: "at_ms", ms: at.0.unsigned_abs() })
            }
            When::At(_) => Ok(()),
        }
    }

    /// The first tick after a time.
    pub fn after(&self, time: Millis) -> Option<Millis> {
        match self {
            When::Cron(cron, zone) => {
                let found = cron.find_next_occurrence(&zoned(time, zone)?, false).ok()?;
                Some(Millis(found.timestamp().as_millisecond()))
            }
            When::Every { ms, from } => {
                let passed = time.0.saturating_sub(from.0).max(0) / ms;
                passed.checked_add(1)?.checked_mul(*ms)?.checked_add(from.0).map(Millis)
            }
            When::At(at) => (*at > time).then_some(*at),
        }
    }

    /// The last tick before a time.
    pub fn before(&self, time: Millis) -> Option<Millis> {
        match self {
            When::Cron(cron, zone) => {
                let found = cron.find_previous_occurrence(&zoned(Millis(time.0.checked_sub(1)?), zone)?, true).ok()?;
                Some(Millis(found.timestamp().as_millisecond()))
            }
            When::Every { ms, from } => {
                let passed = time.0.saturating_sub(from.0).saturating_sub(1) / ms;
                (passed > 0).then(|| Millis(from.0 + passed * ms))
            }
            When::At(at) => (*at < time).then_some(*at),
        }
    }
}

/// Parses an expression, and decides how it behaves when the clocks change.
///
/// An expression that names fixed times, alone or as lists, ranges or steps, fires once for times that are skipped or repeated.
/// It is an interval, which keeps its spacing, if it covers every hour, or if a time field starts with a wildcard.
fn parse_cron(expression: &str) -> Result<Cron, CronError> {
    // A schedule for one date uses `at_ms`, so there is no year field.
    let parser = |rule| CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed).fixed_time_rule(rule);
    let cron = parser(FixedTimeRule::SingleValue).build().parse(expression)?;
    let mut time_fields = expression.split_whitespace().rev().skip(3);
    let is_hourly = (0..24).all(|hour| cron.pattern.hour_match(hour).unwrap_or(false));
    let is_interval = is_hourly || time_fields.any(|field| field.starts_with(['*', '?']));
    if is_interval { Ok(cron) } else { parser(FixedTimeRule::All).build().parse(expression) }
}

/// Converts `time` to `zone`, rounded down to a whole second. When daylight saving time repeats an hour, a search for a
/// cron tick that starts from a fraction of a second can end in the wrong one of the two hours.
fn zoned(time: Millis, zone: &TimeZone) -> Option<ZonedDateTime> {
    Some(Timestamp::from_second(time.0.div_euclid(1_000)).ok()?.to_zoned_datetime(zone.clone()))
}

/// Formats the cron library's error as part of a sentence.
fn cron_reason(reason: &CronError) -> String {
    reason.to_string().trim_end_matches('.').to_owned()
}
