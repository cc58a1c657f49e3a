//! `weft backup`: runs `weft-backup` and prints its results.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::{Value, json};
use weft_backup::{
    BackupKey, BackupLocation, BackupOptions, BackupReport, BackupSummary, CorruptObject, PausedWork, Progress,
    PruneOptions, PruneReport, RestoreOptions, RestoreReport, VerifyReport, WaitNotice,
};
use weft_cli_base::args::Backup as Command;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time, plural};
use weft_cli_base::server::Target;

use super::file::{progress, size};

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let is_json = output.json;
    let on_wait: WaitNotice = Arc::new(move |notice| {
        if !is_json {
            eprintln!("weft: {notice}");
        }
    });

    match command {
        Command::Create { to, key, topics, no_credentials } => {
            let options = BackupOptions { topics, no_credentials };
            let client = target.connect().await?;
            let location = open(&to, true, key.key_file, &on_wait).await?;
            let work =
                async |on_progress| weft_backup::create(&client, &location, &options, on_progress, on_wait).await;
            created(&with_progress(output, work).await?, output)
        }
        Command::Prune { from, key, keep_last, keep_within, dry_run } => {
            let options = PruneOptions {
                keep_last: keep_last.unwrap_or(NonZeroUsize::MIN),
                keep_within: keep_within.unwrap_or_default(),
                dry_run,
            };
            let location = open(&from, false, key.key_file, &on_wait).await?;
            pruned(&weft_backup::prune(&location, &options).await?, dry_run, output)
        }
        Command::List { from, key } => {
            let location = open(&from, false, key.key_file, &on_wait).await?;
            list(&weft_backup::list(&location).await?, output)
        }
        Command::Verify { from, key, backup } => {
            let location = open(&from, false, key.key_file, &on_wait).await?;
            let work = async |on_progress| weft_backup::verify(&location, backup.as_deref(), on_progress).await;
            verified(&with_progress(output, work).await?, output)
        }
        Command::Restore {
            from,
            key,
            backup,
            until,
            purpose,
            topics,
            exclude,
            name,
            prefix,
            into,
            append,
            no_verify,
            no_retention,
            apply_retention,
            allow_own_topics,
            no_credentials,
        } => {
            if name.is_some() && topics.len() > 1 {
                return Err(Failure::invalid("--as requires exactly one --topic"));
            }
            let mut options = RestoreOptions {
                backup,
                until_ms: until,
                topics,
                exclude,
                name,
                prefix: prefix.unwrap_or_default(),
                into,
                append,
                no_verify,
                no_retention,
                apply_retention,
                no_credentials,
                allows_own_topics: allow_own_topics,
                paused: false,
            };
            // Copies and appended events start nothing.
            if !options.is_copy() && !append {
                options.paused = purpose.starts_paused()?;
            }

            let location = open(&from, false, key.key_file, &on_wait).await?;
            let client = target.connect().await?;
            let work = async |on_progress| weft_backup::restore(&client, &location, &options, on_progress).await;
            let mut report = with_progress(output, work).await?;
            report.warnings.extend(weft_backup::loss_warnings(&location, &report.backup).await?);
            restored(&report, until, output)?;
            if purpose.takeover && !output.json {
                output.line("a restore fences nothing; make sure that no other cluster does this work")?;
            }
            Ok(())
        }
    }
}

async fn open(
    url: &str,
    make: bool,
    key_file: Option<PathBuf>,
    on_wait: &WaitNotice,
) -> Result<BackupLocation, Failure> {
    let key = match key_file {
        Some(file) => Some(BackupKey::parse(&weft_cli_base::input::read_text(&file)?)?),
        None => None,
    };
    Ok(BackupLocation::open(url, make)?.with_notices(on_wait.clone()).with_key(key).await?)
}

/// Runs `work` with a progress bar.
async fn with_progress<T>(
    output: &Output,
    work: impl AsyncFnOnce(Progress) -> Result<T, weft_backup::Error>,
) -> Result<T, Failure> {
    let bar = progress(output.json, None);
    let progress_bar = bar.clone();
    let done = work(Arc::new(move |bytes| progress_bar.inc(bytes))).await;
    bar.finish_and_clear();
    Ok(done?)
}

/// Prints warnings on stderr. With `--json`, they are part of the result instead.
fn warn(warnings: &[String], output: &Output) {
    for warning in warnings.iter().filter(|_| !output.json) {
        eprintln!("weft: warning: {warning}");
    }
}

fn head_json(head: &BackupSummary) -> Value {
    json!({
        "id": head.id, "created_ms": head.created_ms, "version": head.version, "cluster": head.cluster,
        "topics": head.topics, "events": head.events, "bytes": head.bytes, "has_losses": head.has_losses,
        "successor": head.successor,
    })
}

fn created(created: &BackupReport, output: &mut Output) -> Result<(), Failure> {
    let BackupReport { head, written, warnings, is_incomplete } = created;
    warn(warnings, output);
    let mut object = head_json(head);
    object["written"] = json!(written);
    object["warnings"] = json!(warnings);
    object["incomplete"] = json!(is_incomplete);
    let sentence = format!(
        "created backup {}: {}, {}, {} ({} newly written)",
        head.id,
        plural(head.topics, "topic"),
        plural(head.events, "event"),
        size(head.bytes),
        size(*written)
    );
    output.print_result(&object, sentence)?;
    if *is_incomplete {
        output.flush()?;
        return Err(Failure::incomplete(format!("backup {} is incomplete; see its warnings", head.id)));
    }
    Ok(())
}

fn pruned(report: &PruneReport, dry_run: bool, output: &mut Output) -> Result<(), Failure> {
    let PruneReport { deleted, kept, objects, bytes, is_deferred } = report;
    if output.json {
        return output.line(json!({
            "deleted": deleted, "kept": kept, "objects": objects, "bytes": bytes, "deferred": is_deferred, "dry_run": dry_run,
        }));
    }
    if *is_deferred {
        warn(&["a backup is running, so unused data was left for the next prune".to_owned()], output);
    }
    let verb = if dry_run { "would delete" } else { "deleted" };
    for id in deleted {
        output.line(format_args!("{verb} backup {id}"))?;
    }
    output.line(format_args!(
        "{verb} {} ({}), keeping {}",
        plural(objects, "object"),
        size(*bytes),
        plural(kept, "backup")
    ))
}

fn list(heads: &[BackupSummary], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(heads.iter().map(head_json)));
    }
    for head in heads.iter().filter(|head| head.has_losses) {
        warn(
            &[format!("backup {} lacks events that the cluster had lost; `weft backup verify` names them", head.id)],
            output,
        );
    }
    warn(&Vec::from_iter(heads.iter().filter_map(BackupSummary::retirement_warning)), output);
    let row = |head: &BackupSummary| {
        let created = format_time(i64::try_from(head.created_ms).unwrap_or(i64::MAX));
        let counts = [head.topics as u64, head.events].map(|count| count.to_string());
        [vec![head.id.clone(), created], counts.to_vec(), vec![size(head.bytes), head.cluster.clone()]].concat()
    };
    output.table(&["backup", "created", "topics", "events", "size", "cluster"], heads.iter().map(row).collect())
}

fn verified(verified: &VerifyReport, output: &mut Output) -> Result<(), Failure> {
    let VerifyReport { backups, objects, damaged, warnings } = verified;
    warn(warnings, output);
    let damage = |damage: &CorruptObject| {
        let CorruptObject { path, why, events, backups } = damage;
        json!({"path": path, "why": why, "events": events, "backups": backups})
    };
    if output.json {
        let damaged = Value::from_iter(damaged.iter().map(damage));
        output.line(json!({"backups": backups, "objects": objects, "damaged": damaged, "warnings": warnings}))?;
    } else {
        for CorruptObject { path, why, events, backups } in damaged {
            let lost = if events.is_empty() { String::new() } else { format!("; contains {events}") };
            output.line(format_args!("{path}: {why}{lost}; needed by {}", backups.join(", ")))?;
        }
    }
    if !damaged.is_empty() {
        output.flush()?;
        let message = format!(
            "corrupt or missing files: {} (checked {} and {}); delete the corrupt files and run `weft \
             backup create` to rewrite the data that the cluster still has",
            damaged.len(),
            plural(objects, "object"),
            plural(backups, "manifest")
        );
        return Err(Failure::corrupt(message));
    }
    if output.json {
        return Ok(());
    }
    output.line(format_args!("verified {} with {}: no errors", plural(backups, "backup"), plural(objects, "object")))
}

fn restored(restored: &RestoreReport, until_ms: Option<i64>, output: &mut Output) -> Result<(), Failure> {
    let RestoreReport { backup, topics, events, before, moved, refused, warnings, paused } = restored;
    warn(warnings, output);
    if output.json {
        output.line(json!({
            "backup": backup, "topics": topics, "events": events, "before": before, "moved": moved, "refused": refused,
            "warnings": warnings, "until_ms": until_ms, "paused": paused_json(paused),
        }))?;
    } else {
        let there =
            if *before > 0 { format!("; {before} already restored by an earlier attempt") } else { String::new() };
        let topics = plural(topics, "topic");
        let events = plural(events, "event");
        output.line(format_args!("restored {topics} with {events} from backup {backup}{there}"))?;
        if let Some(until_ms) = until_ms {
            output.line(format_args!(
                "later backups supplied the events up to {}; consumer groups process those again, and can repeat their outputs",
                format_time(until_ms)
            ))?;
        }
        for topic in moved {
            output.line(format_args!(
                "topic {topic} has new offsets, because events were deleted \
                 before the backup; its consumer groups resume at the same events"
            ))?;
        }
        for line in paused_lines(paused) {
            output.line(line)?;
        }
    }
    if refused.is_empty() {
        return Ok(());
    }
    output.flush()?;
    Err(Failure::failed(format!(
        "the events were restored, but some definitions were rejected: {}",
        refused.join("; ")
    )))
}

/// Returns the groups and schedules that `--paused` has kept from running, as a JSON array.
pub(crate) fn paused_json(paused: &[PausedWork]) -> Value {
    let object = |work: &PausedWork| match work {
        PausedWork::Group { namespace, topic, group } => {
            json!({"namespace": namespace, "topic": topic, "group": group})
        }
        PausedWork::Schedule { namespace, name } => json!({"namespace": namespace, "schedule": name}),
    };
    paused.iter().map(object).collect()
}

/// Returns the commands that undo `--paused`, after a heading. Empty if nothing was paused.
pub(crate) fn paused_lines(paused: &[PausedWork]) -> Vec<String> {
    if paused.is_empty() {
        return Vec::new();
    }
    let mut lines =
        vec!["handlers, schedules and queued calls are paused; to resume them, run on that cluster:".to_owned()];
    for work in paused {
        lines.push(match work {
            PausedWork::Group { namespace, topic, group } => {
                format!("  weft group configure {topic} {group} --resume --namespace {namespace}")
            }
            PausedWork::Schedule { namespace, name } => {
                format!("  weft schedule resume {name} --namespace {namespace}")
            }
        });
    }
    lines
}
