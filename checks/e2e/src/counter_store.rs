//! The counter service's database. It fences by epoch, and checks P11 from the order of the reads and writes that it sees.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// The database. Clones share it.
#[derive(Clone, Default)]
pub struct CounterStore(Arc<Mutex<Ledger>>);

/// The counters, and what the instances have done to them.
#[derive(Default)]
pub struct Ledger {
    pub rows: BTreeMap<String, CounterRow>,
    /// The instance of each slot and epoch.
    pub owners: BTreeMap<(u32, u64), String>,
    /// Number of reads and writes that were rejected for a stale epoch.
    pub fenced: u64,
    pub violations: Vec<String>,
}

#[derive(Default)]
pub struct CounterRow {
    pub value: u64,
    pub epoch: u64,
    /// The instance that read the row last.
    pub owner: String,
    /// Whether that read still lacks its write.
    is_updating: bool,
}

impl Ledger {
    fn read(&mut self, instance: &str, key: &str, slot: u32, epoch: u64) -> Option<u64> {
        let owner = self.owners.entry((slot, epoch)).or_insert_with(|| instance.to_owned());
        if epoch == 0 || owner != instance {
            self.violations.push(format!("two owners of slot {slot} in epoch {epoch}: {owner} and {instance}"));
        }
        let row = self.rows.entry(key.to_owned()).or_default();
        if epoch < row.epoch {
            return None;
        }
        if row.is_updating && epoch == row.epoch {
            self.violations.push(format!("overlapping updates of {key} in epoch {epoch}"));
        }
        *row = CounterRow { value: row.value, epoch, owner: instance.to_owned(), is_updating: true };
        Some(row.value)
    }

    fn write(&mut self, key: &str, epoch: u64, value: u64) -> Option<u64> {
        let row = self.rows.get_mut(key).filter(|row| row.epoch == epoch)?;
        if value != row.value + 1 {
            self.violations.push(format!("lost update: {key} went from {} to {value}", row.value));
        }
        row.value = value;
        row.is_updating = false;
        Some(value)
    }
}

impl CounterStore {
    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Serves the line protocol of `counter_server.py`.
    pub async fn serve(self, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(self.clone().session(stream));
        }
    }

    async fn session(self, stream: TcpStream) -> Result<()> {
        let (input, mut output) = stream.into_split();
        let mut lines = BufReader::new(input).lines();
        let mut last_read = None;
        while let Some(line) = lines.next_line().await? {
            let result = match line.split(' ').collect::<Vec<_>>()[..] {
                ["read", instance, key, slot, epoch] => {
                    last_read = Some((key.to_owned(), epoch.parse()?));
                    self.ledger().read(instance, key, slot.parse()?, epoch.parse()?)
                }
                ["write", value] => {
                    let (key, epoch) = last_read.take().context("a write without a read")?;
                    self.ledger().write(&key, epoch, value.parse()?)
                }
                _ => bail!("unknown request {line:?}"),
            };
            self.ledger().fenced += u64::from(result.is_none());
            output.write_all(result.map_or("stale\n".to_owned(), |value| format!("{value}\n")).as_bytes()).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_violations_but_not_fenced_calls() {
        let mut ledger = Ledger::default();
        assert_eq!([ledger.read("a", "k", 1, 7), ledger.read("b", "k", 1, 8)], [Some(0), Some(0)]);
        assert_eq!([ledger.write("k", 8, 1), ledger.write("k", 7, 1)], [Some(1), None]);
        assert_eq!(ledger.violations, Vec::<String>::new());

        ledger.read("b", "k", 1, 8);
        ledger.read("a", "k", 1, 8);
        ledger.write("k", 8, 2);
        ledger.write("k", 8, 2);
        let kinds: Vec<&str> = ledger.violations.iter().filter_map(|text| text.split(' ').next()).collect();
        assert_eq!(kinds, ["two", "overlapping", "lost"]);
    }
}
