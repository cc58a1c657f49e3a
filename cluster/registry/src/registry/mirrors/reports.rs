//! What a mirror's process reports: its cuts, the state of its topics, and gaps.

use weft_proto::v1::{Error, MirrorGap, MirrorPromotion, MirrorReport, MirrorRound, MirrorStatus};

use super::TEXT_BYTES_MAX;
use crate::registry::State;
use crate::registry::apply::failed_precondition;

const TOPICS_LISTED_MAX: usize = 32;
const GAPS_MAX: usize = 16;
/// The limit of a topic's name with its namespace, and of its detail.
const TOPIC_TEXT_BYTES_MAX: usize = 512;

impl State {
    pub(super) fn record_report(&self, mirror: &mut MirrorStatus, report: &MirrorReport) {
        mirror.reported_ms = self.log_time.0;
        mirror.problem = shortened(&report.problem, TEXT_BYTES_MAX);
        mirror.is_stopped = report.is_stopped;

        // A delayed report must not replace a later checkpoint, whose events readers may have seen.
        let is_delayed = match (&report.round, &mirror.round) {
            (Some(reported), Some(known)) => reported.number < known.number,
            _ => false,
        };
        if report.epoch != mirror.epoch || is_delayed {
            return;
        }
        let end = mirror.checkpoint.unwrap_or_default().end_offset;
        if report.checkpoint.is_some_and(|checkpoint| checkpoint.end_offset >= end) {
            mirror.checkpoint = report.checkpoint;
            mirror.cut_ms = self.log_time.0.saturating_sub_unsigned(report.age_ms);
            // A process of an older release reports no rounds, and does not keep the parts of a partial checkpoint.
            mirror.round = None;
        }
        if let Some(round) = &report.round {
            mirror.round = Some(within_limits(round.clone()));
        }
    }

    pub(super) fn record_gap(&self, mirror: &mut MirrorStatus, gap: &MirrorGap) {
        let topic = shortened(&gap.topic, TOPIC_TEXT_BYTES_MAX);
        let mut gap = MirrorGap { topic, found_ms: self.log_time.0, ..*gap };
        if let Some(index) = mirror.gaps.iter().position(|known| adjoins(known, &gap)) {
            let known = mirror.gaps.remove(index);
            gap.start_offset = gap.start_offset.min(known.start_offset);
            gap.end_offset = gap.end_offset.max(known.end_offset);
        }
        mirror.gaps.push(gap);
        if mirror.gaps.len() > GAPS_MAX {
            mirror.gaps.remove(0);
        }
    }
}

/// Makes `checkpoint` the cut that the mirror's promotion restores.
pub(super) fn choose_cut(mirror: &mut MirrorStatus) -> Result<(), Error> {
    let round = mirror.round.take().unwrap_or_default();
    let name = &mirror.name;
    match (mirror.promotion(), round.partial_checkpoint) {
        (MirrorPromotion::AllEvents, _) => {}
        (MirrorPromotion::PartialCut, Some(partial)) => {
            mirror.checkpoint = Some(partial);
            mirror.cut_ms = round.cut_ms;
        }
        (MirrorPromotion::Planned, Some(_)) => {
            return Err(failed_precondition(format!("the last cut of mirror {name} is partial; repeat the switch")));
        }
        (_, Some(_)) if mirror.checkpoint.is_none() => {
            return Err(failed_precondition(format!(
                "mirror {name} has not completed its first copy, so its only cut lacks {}; wait, or pass --partial",
                missing_topics(&round)
            )));
        }
        _ if mirror.checkpoint.is_none() => {
            return Err(failed_precondition(format!(
                "mirror {name} has not completed its first copy, so it has no consistent cut; wait, or pass --keep-later-events"
            )));
        }
        (MirrorPromotion::PartialCut, None) => mirror.set_promotion(MirrorPromotion::LastCut),
        _ => {}
    }
    Ok(())
}

fn missing_topics(round: &MirrorRound) -> String {
    let listed = round.topics.iter().take(round.topics_missing as usize);
    let names = Vec::from_iter(listed.map(|status| status.topic.as_str()));
    match round.topics_missing as usize - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

fn adjoins(one: &MirrorGap, other: &MirrorGap) -> bool {
    (&one.topic, one.partition) == (&other.topic, other.partition)
        && one.start_offset <= other.end_offset
        && other.start_offset <= one.end_offset
}

fn within_limits(mut round: MirrorRound) -> MirrorRound {
    round.topics.truncate(TOPICS_LISTED_MAX);
    for status in &mut round.topics {
        status.topic = shortened(&status.topic, TOPIC_TEXT_BYTES_MAX);
        status.detail = shortened(&status.detail, TOPIC_TEXT_BYTES_MAX);
    }
    round
}

fn shortened(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}
