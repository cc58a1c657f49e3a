//! A change that discards unhandled events, or opens a handler's path to visitors, needs `--yes`.

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_e2e::cluster::weft;

pub(super) fn need_consent(node: &str) -> Result<()> {
    let run = |line: &str| weft(&[vec!["--server", node, "--namespace", "queues"], line.split(' ').collect()].concat());
    for line in ["topic create jobs --partitions 1", "group create jobs slow", "publish jobs --key a --data 1"] {
        run(line)?;
    }
    run("topic configure jobs --retention 1h --retention-bytes 1GiB")?;
    run("topic truncate jobs --before-time 1h")?;

    let directory = TempDir::with_prefix("weft-e2e-discards-")?;
    let file = directory.path().join("jobs.toml");
    std::fs::write(&file, "[[topics]]\nname = 'jobs'\nretention.compacted = true")?;
    let apply = format!("apply -f {}", file.display());
    for (line, expected) in [
        ("topic configure jobs --compacted", "up to 1 event that group slow has not handled"),
        ("topic truncate jobs --all", "lose 1 event that group slow has not handled"),
        ("topic delete jobs", "lose 1 event that group slow has not handled"),
        ("group delete jobs slow", "deleted with 1 unhandled event"),
        ("group configure jobs slow --filter type=nope", "skip up to 1 unhandled event"),
        (apply.as_str(), "up to 1 event that group slow has not handled"),
        (format!("{apply} --prune").as_str(), "group slow of topic jobs would be deleted with 1 unhandled event"),
    ] {
        let rejection = run(line).err().with_context(|| format!("`{line}` is accepted"))?;
        ensure!(rejection.to_string().contains(expected), "{rejection:#}");
    }
    run("topic configure jobs --compacted --yes")?;
    run(&format!("{apply} --prune --yes"))?;

    run("handler bind jobs hook http://127.0.0.1:9/hook --from now")?;
    run("handler unbind jobs hook")?;
    run("service configure http:site --create --host queues.example --public on")?;
    for _ in 0..2 {
        run("handler bind jobs mail http:site/jobs --from now")?;
    }
    for line in [
        "handler unbind jobs mail",
        "handler bind jobs mail http:site/other",
        "group delete jobs mail",
        "topic delete jobs",
        &format!("{apply} --prune"),
    ] {
        let rejection = run(line).err().with_context(|| format!("`{line}` is accepted"))?;
        ensure!(rejection.to_string().contains("visitors of http:site could call /jobs"), "{rejection:#}");
    }
    run(&format!("{apply} --prune --yes")).map(drop)
}
