//! `weft get`.

use weft_cli_base::args::Get;
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;

use super::subscribe::{EventFormat, EventLine, print};

pub async fn run(get: Get, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    let Some(entry) = client.key_value(&get.topic).get(get.key.clone()).await? else {
        let key = encode::show(get.key.as_bytes());
        return Err(Failure::not_found(format!("key {key} has no value in topic {}", get.topic)));
    };
    let line =
        EventLine { partition: entry.partition, offset: entry.offset, epoch: None, attempt: None, event: &entry.event };
    print(&line, if get.raw { &EventFormat::Raw } else { &EventFormat::Full }, output)
}
