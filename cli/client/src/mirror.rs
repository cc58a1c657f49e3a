//! `weft mirror`: runs `weft_backup::mirror` and prints its results.

mod access;
mod kafka;
mod status;

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use weft_backup::mirror::{
    self, ComparedCounts, MirrorOptions, MirrorSource, PromoteOptions, PromoteReport, PromotedCounts,
    RedirectedClients, WeftSource,
};
use weft_cli_base::args::{Mirror as Command, MirrorSourceArgs};
use weft_cli_base::context;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time, plural};
use weft_cli_base::server::Target;
use weft_cli_base::signals::ShutdownSignals;
use weft_proto::v1::{MirrorFence, MirrorPromotion, MirrorSelection};

/// The timeout of most requests, including retries.
const TIMEOUT: Duration = Duration::from_secs(10);

/// What a command does with a source.
#[derive(Clone, Copy)]
enum SourceAction {
    Run { interval: Duration },
    Switch { drain: Duration },
    Cancel { source_only: bool },
}

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Run { source, interval } => with_source(SourceAction::Run { interval }, source, target, output).await,
        Command::Switch { mut source, drain } => {
            add_stored_selection(&mut source, target).await?;
            with_source(SourceAction::Switch { drain }, source, target, output).await
        }
        Command::Cancel { source, source_only } => {
            with_source(SourceAction::Cancel { source_only }, source, target, output).await
        }
        Command::Status { check } => {
            status::show(&target.connect().await?.cluster().status().await?.mirrors, check, output)
        }
        Command::Promote { name, keep_later_events, partial, purpose, force } => {
            let paused = purpose.starts_paused()?;
            let options = PromoteOptions { keep_later_events, force, partial, fence: purpose.takeover, paused };
            let mut report = mirror::promote(&target.connect().await?, &name, options).await?;
            if report.promotion == MirrorPromotion::Planned || report.fence == MirrorFence::Done {
                report.warnings.push(SOURCE_NOT_CHECKED.to_owned());
            }
            promoted(&name, &report, !purpose.takeover, output)
        }
        Command::Acls { source } => kafka::show_acls(source, &target.namespace, output).await,
        Command::Delete { name, with_topics } => {
            mirror::delete(&target.connect().await?, &name, with_topics).await?;
            output.print_result(&json!({"deleted": name}), format_args!("deleted mirror {name}"))
        }
    }
}

const SOURCE_NOT_CHECKED: &str = "the source was stopped earlier, and was not checked now; if `weft mirror cancel --source-only` \
                                  has reopened it, it accepts writes and can have later events";

/// Adds the mirror's excluded topics to the flags, and its selected ones unless the flags have others.
async fn add_stored_selection(args: &mut MirrorSourceArgs, target: &Target) -> Result<(), Failure> {
    let stored = mirror::stored_selection(&target.connect().await?, &args.name).await?;
    if args.kafka.topics.is_empty() {
        args.kafka.topics = stored.topics;
    }
    args.excluded_topics.extend(stored.excluded_topics);
    args.excluded_topics.sort();
    args.excluded_topics.dedup();
    Ok(())
}

async fn with_source(
    action: SourceAction,
    args: MirrorSourceArgs,
    target: &Target,
    output: &mut Output,
) -> Result<(), Failure> {
    let is_json = output.json;
    let on_notice = Arc::new(move |notice: &str| match is_json {
        true => eprintln!("{}", json!({"notice": notice})),
        false => eprintln!("weft: {notice}"),
    });
    let options = MirrorOptions {
        name: args.name.clone(),
        allows_own_topics: args.allow_own_topics,
        on_notice,
        ..MirrorOptions::default()
    };

    if !args.kafka.from_kafka.is_empty() {
        if args.kafka.topics.is_empty() && !matches!(action, SourceAction::Cancel { .. }) {
            return Err(Failure::invalid("no Kafka topics are selected; pass --topic"));
        }
        let selection =
            MirrorSelection { topics: args.kafka.topics.clone(), excluded_topics: args.excluded_topics.clone() };
        let options = MirrorOptions { selection, ..options };
        return Box::pin(perform(action, kafka::source(args, &target.namespace)?, options, target, output)).await;
    }
    if args.from.is_empty() && args.from_context.is_none() {
        return Err(Failure::invalid("the source is missing; pass --from, --from-context or --from-kafka"));
    }
    let from = Target::new(context::complete(args.flags(), args.from_context.as_deref())?);
    let client = from.lazy_client(TIMEOUT)?;
    let source = WeftSource::new(client, &args.excluded_topics, options.on_notice.clone());
    let selection = MirrorSelection { topics: Vec::new(), excluded_topics: source.excluded_topics() };
    let options = MirrorOptions { selection, check_access: access::check(&from, target), ..options };
    Box::pin(perform(action, source, options, target, output)).await
}

async fn perform(
    action: SourceAction,
    mut source: impl MirrorSource,
    options: MirrorOptions,
    target: &Target,
    output: &mut Output,
) -> Result<(), Failure> {
    match action {
        SourceAction::Run { interval } => {
            let options = MirrorOptions { interval, ..options };
            let client = target.lazy_client(TIMEOUT)?;
            until_signals(&options, Box::pin(mirror::run(&client, &mut source, &options))).await
        }
        SourceAction::Switch { drain } => {
            let options = MirrorOptions { drain, ..options };
            let client = target.connect().await?;
            let report = until_signals(&options, Box::pin(mirror::switch(&client, &mut source, &options))).await?;
            promoted(&options.name, &report, false, output)
        }
        SourceAction::Cancel { source_only } => {
            match source_only {
                true => source.resume_writes(None).await?,
                false => mirror::cancel(&target.connect().await?, &mut source, &options).await?,
            }
            let result = match source.as_weft() {
                Some(source) if source.is_standby().await? => {
                    "the source does not redirect its clients, but is itself a standby; `weft mirror promote --takeover` there \
                     makes its topics writable"
                }
                _ if source_only => "the source accepts writes",
                _ => "the switch is cancelled, and the source accepts writes",
            };
            output.print_result(&json!({"cancelled": options.name}), result)
        }
    }
}

/// Asks `work` to stop at the first signal, and drops it at the second.
async fn until_signals<T>(
    options: &MirrorOptions,
    work: impl Future<Output = Result<T, weft_backup::Error>>,
) -> Result<T, Failure> {
    // A switch that ends with its terminal would leave a cluster read-only.
    let mut signals = ShutdownSignals::for_interactive()?;
    let interrupted = async {
        signals.next().await;
        options.stop.cancel();
        signals.next().await;
    };
    tokio::select! {
        outcome = work => Ok(outcome?),
        () = interrupted => Err(Failure::failed("interrupted; see `weft mirror status`")),
    }
}

fn promoted(name: &str, report: &PromoteReport, is_rehearsal: bool, output: &mut Output) -> Result<(), Failure> {
    let cut =
        report.cut_ms.map_or_else(|| "without a cut".to_owned(), |ms| format!("at the cut of {}", format_time(ms)));
    let (kind, result) = match report.promotion {
        MirrorPromotion::Planned if report.warnings.is_empty() => ("planned", "without loss".to_owned()),
        MirrorPromotion::Planned => ("planned", "with the warnings above".to_owned()),
        MirrorPromotion::AllEvents => ("all_events", format!("{cut}, with all copied events")),
        MirrorPromotion::PartialCut => ("partial_cut", format!("{cut}, which is partial")),
        MirrorPromotion::LastCut if !report.missing_topics.is_empty() => {
            ("last_cut", format!("{cut}, which lacks {}", plural(report.missing_topics.len(), "topic")))
        }
        MirrorPromotion::LastCut | MirrorPromotion::Unspecified => ("last_cut", cut),
    };
    let mut lines: Vec<String> = report.warnings.iter().map(|warning| format!("warning: {warning}")).collect();
    lines.extend(crate::backup::paused_lines(&report.paused));
    match report.fence {
        MirrorFence::Unspecified => {}
        MirrorFence::Pending => {
            lines.push("the source is not fenced yet; keep `weft mirror run` running until it is".to_owned());
        }
        MirrorFence::Done => lines.push("the source was fenced".to_owned()),
    }
    let mut counts = json!(null);
    if let Some(PromotedCounts { topics, groups, kafka_groups }) = report.counts {
        counts = json!({"topics": topics, "groups": groups, "kafka_groups": kafka_groups});
        lines.push(format!(
            "took over {}, {} and {}",
            plural(topics, "topic"),
            plural(groups, "group"),
            plural(kafka_groups, "Kafka group")
        ));
    }
    let mut compared = json!(null);
    if let Some(ComparedCounts { end_offsets, group_positions, definitions, differences }) = report.compared {
        compared = json!({
            "end_offsets": end_offsets, "group_positions": group_positions, "definitions": definitions,
            "differences": differences,
        });
        lines.push(format!(
            "compared {}, {} and {} with the source: {}",
            plural(end_offsets, "end offset"),
            plural(group_positions, "group position"),
            plural(definitions, "definition"),
            plural(differences, "difference")
        ));
    }
    let advice = match report.redirected {
        RedirectedClients::All => "SDKs, agents and Kafka clients follow; point the cluster's name here",
        RedirectedClients::Weft | RedirectedClients::AllButKafka => {
            "SDKs and agents follow; point the cluster's name here"
        }
        RedirectedClients::None if is_rehearsal => "the source stays in service",
        RedirectedClients::None => "connect applications to this cluster",
    };
    lines.push(format!("promoted mirror {name} {result}; {advice}"));
    let object = json!({
        "promoted": name, "promotion": kind, "cut_ms": report.cut_ms, "warnings": report.warnings,
        "missing_topics": report.missing_topics, "fence": status::fence(report.fence),
        "paused": crate::backup::paused_json(&report.paused), "redirected": report.redirected != RedirectedClients::None,
        "counts": counts, "compared": compared,
    });
    output.print_result_lines(&object, &lines)?;
    if report.compared.is_some_and(|compared| compared.differences > 0) {
        output.flush()?;
        return Err(Failure::incomplete("the standby has taken over, but differs from the source; see the warnings"));
    }
    Ok(())
}
