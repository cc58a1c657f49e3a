//! Offsets on the command line, in a topic whose Kafka clients see other ones.

use anyhow::{Result, ensure};
use weft_e2e::cluster::weft;

/// In a recreated topic, a Kafka offset is either rejected or translated.
pub(super) fn kafka_offsets(node: &str) -> Result<()> {
    let run = |line: &str| weft(&[vec!["--server", node], line.split(' ').collect()].concat());
    run("topic create recreated --partitions 1")?;
    run("topic delete recreated --yes")?;
    run("topic create recreated --partitions 1")?;
    for data in ["first", "second"] {
        run(&format!("publish recreated --data {data}"))?;
    }
    run("group create recreated billing")?;

    let read = "subscribe recreated --partition 0 --from 1 --count 1 --raw";
    for command in
        [read, "group seek recreated billing --to-offset 1", "topic truncate recreated --before-offset 1 --yes"]
    {
        let rejection = run(command).err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(rejection.contains("is in a gap"), "`{command}` is not rejected: {rejection:?}");
        run(&format!("{command} --kafka-offset"))?;
    }
    let left = run("subscribe recreated --from earliest --until-end --raw")?;
    ensure!(left == "second\n", "the truncation has left {left:?}");
    Ok(())
}
