//! Counts the bytes of compressed logs against Kafka, and the bytes that readers move across zones.

use std::path::Path;

use anyhow::{Result, ensure};
use weft_e2e::cluster::{Cluster, KAFKA_LISTENER, SMALL_DATA_DIRS, WITH_ZONE};
use weft_sdk::{Client, StartAt};

use super::brokers::KafkaBrokers;
use super::driver::{BenchTopic, KafkaDriver};
use crate::figure::Figure;

const ZONES: [&str; 3] = ["zone-0", "zone-1", "zone-2"];
const RECORDS: u64 = 20_000;
const RECORD_BYTES: usize = 1 << 10;
const KEY_COUNTS: [(&str, u32); 3] = [("no keys", 0), ("20 keys", 20), ("distinct keys", 1_000_000_000)];

/// Prints a line of JSON for each figure.
pub(super) async fn run(jars: &Path) -> Result<()> {
    let weft = Cluster::start_wrapped(3, &[&[KAFKA_LISTENER][..], &SMALL_DATA_DIRS].concat(), &WITH_ZONE).await?;
    let mut driver = KafkaDriver::start(jars)?;
    across_zones(&weft, &mut driver).await?;

    let kafka = KafkaBrokers::start(jars)?;
    for (name, keys) in KEY_COUNTS {
        let ours = log_bytes(&mut driver, weft.kafka_addresses(), keys).await?;
        let theirs = log_bytes(&mut driver, kafka.addresses(), keys).await?;
        for (index, measure) in ["stored", "fetched"].into_iter().enumerate() {
            let mut figure = Figure::new(format!("zstd logs with {name}, {measure}"));
            figure.count("weft_bytes", ours[index]);
            figure.count("kafka_bytes", theirs[index]);
            figure.set("weft_ratio", ours[index] as f64 / theirs[index] as f64);
            println!("{}", figure.to_json());
        }
    }
    Ok(())
}

/// Returns the bytes stored and fetched.
async fn log_bytes(driver: &mut KafkaDriver, servers: Vec<String>, keys: u32) -> Result<[u64; 2]> {
    let topic = BenchTopic { servers, name: format!("logs-{keys}") };
    driver.create(&topic, false).await?;
    let stored = driver.produce_logs(&topic, RECORDS, keys).await?;
    Ok([stored, driver.read_in_rack(&topic, RECORDS, ZONES[0]).await?.all])
}

/// Each zone has one node, so all traffic between nodes crosses zones.
async fn across_zones(weft: &Cluster, driver: &mut KafkaDriver) -> Result<()> {
    let topic = BenchTopic { servers: weft.kafka_addresses(), name: "zones".into() };
    driver.create(&topic, false).await?;
    driver.produce("produce", &topic, RECORDS, RECORD_BYTES).await?;

    let before = link_bytes(weft).await?;
    let mut direct = 0;
    for zone in ZONES {
        direct += driver.read_in_rack(&topic, RECORDS, zone).await?.from_other_racks;
    }
    print_crossed("a Kafka consumer", direct as f64 + link_bytes(weft).await? - before);

    let before = link_bytes(weft).await?;
    for address in weft.addresses() {
        let client = Client::builder().servers([address]).seeds_only().connect().await?;
        let mut observer = client.subscriber(&topic.name).start(StartAt::Earliest).until_end().observe().await?;
        let mut events = 0;
        while let Some(observed) = observer.next_batch().await? {
            events += u64::from(observed.batch.count());
        }
        ensure!(events == RECORDS, "an observer read {events} of {RECORDS} events");
    }
    print_crossed("an observer", link_bytes(weft).await? - before);
    Ok(())
}

async fn link_bytes(weft: &Cluster) -> Result<f64> {
    let mut bytes = 0.0;
    for node in 0..ZONES.len() {
        for line in weft.metrics(node).await?.lines().filter(|line| line.starts_with("weft_link_received_bytes_total"))
        {
            bytes += line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?;
        }
    }
    Ok(bytes)
}

fn print_crossed(reader: &str, bytes: f64) {
    let mut figure = Figure::new(format!("{reader} in each zone"));
    figure.set("bytes_across_zones_per_byte", bytes / (RECORDS as f64 * RECORD_BYTES as f64));
    println!("{}", figure.to_json());
}
