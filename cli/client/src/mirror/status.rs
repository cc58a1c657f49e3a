//! `weft mirror status`.

use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, duration, format_time};
use weft_proto::v1::{MirrorFence, MirrorGap, MirrorPhase, MirrorStatus, MirrorTopicStatus};

pub(super) fn show(mirrors: &[MirrorStatus], check: bool, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        output.line(json!({"mirrors": Value::from_iter(mirrors.iter().map(object))}))?;
    } else {
        output.table(
            &["name", "source", "phase", "running", "lag", "last cut", "problem"],
            mirrors.iter().map(row).collect(),
        )?;
        for mirror in mirrors {
            print_details(mirror, output)?;
        }
    }
    if check && (mirrors.is_empty() || !mirrors.iter().all(is_healthy)) {
        output.flush()?;
        return Err(Failure::failed(
            "a mirror is missing, stopped, failing or still making its first copy, or has not fenced its source",
        ));
    }
    Ok(())
}

fn is_healthy(mirror: &MirrorStatus) -> bool {
    // A reversed standby has a checkpoint before its first round, and a cut from Kafka can lack new topics.
    let has_copied_all =
        mirror.round.as_ref().is_some_and(|it| it.partial_checkpoint.is_some() || it.topics_missing == 0);
    match mirror.phase() {
        MirrorPhase::Promoted => mirror.fence() != MirrorFence::Pending,
        _ => mirror.running && mirror.problem.is_empty() && mirror.checkpoint.is_some() && has_copied_all,
    }
}

fn print_details(mirror: &MirrorStatus, output: &mut Output) -> Result<(), Failure> {
    let name = &mirror.name;
    let round = mirror.round.clone().unwrap_or_default();
    if round.partial_checkpoint.is_some() {
        output.line(format_args!(
            "\nmirror {name} has a partial cut of {}, with {} of {} topics; `weft mirror promote --partial` uses it",
            format_time(round.cut_ms),
            round.topics_current,
            round.topics_current + round.topics_missing
        ))?;
    }
    if !round.topics.is_empty() {
        output.line(format_args!("\ntopics of mirror {name} that are not current:"))?;
        output.table(&["topic", "state", "last cut", "detail"], round.topics.iter().map(topic_row).collect())?;
    }
    if !mirror.gaps.is_empty() {
        output.line(format_args!("\nevents that the source deleted before mirror {name} had copied them:"))?;
        output.table(&["topic", "partition", "offsets", "found"], mirror.gaps.iter().map(gap_row).collect())?;
    }
    Ok(())
}

fn row(mirror: &MirrorStatus) -> Vec<String> {
    let phase = match mirror.fence() {
        MirrorFence::Unspecified => phase(mirror),
        MirrorFence::Pending => format!("{}, fence pending", phase(mirror)),
        MirrorFence::Done => format!("{}, source fenced", phase(mirror)),
    };
    vec![
        mirror.name.clone(),
        mirror.source.clone(),
        phase,
        if mirror.running { "yes" } else { "no" }.to_owned(),
        duration(mirror.lag_ms / 1_000 * 1_000),
        mirror.checkpoint.map_or_else(|| "none yet".to_owned(), |_| format_time(mirror.cut_ms)),
        mirror.problem.clone(),
    ]
}

fn topic_row(topic: &MirrorTopicStatus) -> Vec<String> {
    let cut = if topic.cut_ms == 0 { "none".to_owned() } else { format_time(topic.cut_ms) };
    vec![topic.topic.clone(), state(topic), cut, topic.detail.clone()]
}

fn gap_row(gap: &MirrorGap) -> Vec<String> {
    let offsets = format!("{} to {}", gap.start_offset, gap.end_offset.saturating_sub(1));
    vec![gap.topic.clone(), gap.partition.to_string(), offsets, format_time(gap.found_ms)]
}

fn object(mirror: &MirrorStatus) -> Value {
    let round = mirror.round.clone().unwrap_or_default();
    json!({
        "name": mirror.name, "source": mirror.source, "phase": phase(mirror), "running": mirror.running,
        "lag_ms": mirror.lag_ms, "cut_ms": mirror.checkpoint.map(|_| mirror.cut_ms), "problem": mirror.problem,
        "partial_cut_ms": round.partial_checkpoint.map(|_| round.cut_ms),
        "topics_current": round.topics_current, "topics_missing": round.topics_missing,
        "topics": Value::from_iter(round.topics.iter().map(topic_object)),
        "gaps": Value::from_iter(mirror.gaps.iter().map(gap_object)),
        "fence": fence(mirror.fence()),
    })
}

fn topic_object(topic: &MirrorTopicStatus) -> Value {
    let cut_ms = (topic.cut_ms != 0).then_some(topic.cut_ms);
    json!({"topic": topic.topic, "state": state(topic), "detail": topic.detail, "cut_ms": cut_ms})
}

fn gap_object(gap: &MirrorGap) -> Value {
    json!({
        "topic": gap.topic, "partition": gap.partition, "start_offset": gap.start_offset, "end_offset": gap.end_offset,
        "found_ms": gap.found_ms,
    })
}

pub(super) fn fence(fence: MirrorFence) -> &'static str {
    match fence {
        MirrorFence::Unspecified => "none",
        MirrorFence::Pending => "pending",
        MirrorFence::Done => "done",
    }
}

fn phase(mirror: &MirrorStatus) -> String {
    mirror.phase().as_str_name().trim_start_matches("MIRROR_PHASE_").to_lowercase()
}

fn state(topic: &MirrorTopicStatus) -> String {
    topic.state().as_str_name().trim_start_matches("MIRROR_TOPIC_STATE_").to_lowercase()
}
