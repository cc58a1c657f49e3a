//! A loss in a compacted partition affects only the keys that were not written after it.

use weft_sdk::{KeyValue, Retry};

use super::*;

const STATE: &str = "state";
/// The payload of the event that is lost, which is the second value of the key `hit`.
const LOST: u64 = 900;

impl Bench {
    /// Writes events before and after the one at offset 3, and waits until they are in segments.
    async fn fill_store(&self, ttl_ms: u64) -> turmoil::Result<KeyValue> {
        self.client.topics().create(STATE, 1).await?;
        let retention = Retention { compacted: Some(true), ..Retention::default() };
        self.client.topics().retention(STATE, retention).await?;
        let store = self.client.key_value(STATE);
        let expiring = store.with_ttl(ms(ttl_ms));
        store.put("before", "old").await?;
        expiring.put("lease before", "held").await?;
        store.put("hit", "stale").await?;
        assert_eq!(expiring.put("hit", payload(LOST)).await?, 3);
        store.put("after", "new").await?;
        store.delete("deleted").await?;
        expiring.put("lease after", "held").await?;
        sleep(ms(7_000)).await;
        Ok(store)
    }

    /// Waits for a key's tombstone, without a lookup that would write it.
    async fn expect_expiry(&self, key: &str) {
        let find = async || {
            let mut observer =
                self.client.subscriber(STATE).start(StartAt::Offset(7)).until_end().observe().await.ok()?;
            while let Some(observed) = observer.next().await.ok()? {
                if observed.event().ok()?.key == key {
                    return Some(());
                }
            }
            None
        };
        eventually(&format!("{key} expires"), find).await;
    }
}

async fn value(store: &KeyValue, key: &'static str) -> Result<Option<String>, weft_sdk::Error> {
    Ok(store.get(key).await?.map(|entry| String::from_utf8_lossy(&entry.event.data).into_owned()))
}

async fn expect_unknown(store: &KeyValue, key: &'static str) {
    for error in [store.get(key).await.map(drop), store.create(key, "new").await.map(drop)] {
        let error = error.expect_err("the lost event may have this key");
        assert_eq!((error.code(), error.retry()), (ErrorCode::Corrupt, Retry::Never), "{key}: {error}");
        assert!(error.to_string().contains("offsets 3 to 3"), "{error}");
    }
}

#[test]
fn keys_that_were_written_after_a_loss_work_and_all_do_once_it_is_accepted() {
    run(scrubbed(7421), |bench| async move {
        let store = bench.fill_store(12_000).await?;
        bench.lose(LOST);
        bench.kill(&[0, 1, 2]).await;
        bench.expect_problem("--first 3 --last 3").await;
        bench.expect_expiry("lease after").await;

        for key in ["before", "lease before", "hit", "absent"] {
            expect_unknown(&store, key).await;
        }
        assert_eq!(value(&store, "after").await?.as_deref(), Some("new"));
        assert_eq!(value(&store, "deleted").await?, None);
        store.compare_and_set("after", 4, "newer").await?;
        store.create("deleted", "back").await?;
        store.put("fresh", "first").await?;
        assert_eq!(value(&store, "fresh").await?.as_deref(), Some("first"));

        // While a replica is down, the loss is not certain.
        bench.inject(Fault::Kill { node: 2, away: ms(8_000) });
        sleep(ms(1_000)).await;
        transfer_leadership(&bench.client, STATE, "n1").await;
        transfer_leadership(&bench.client, STATE, "n2").await;
        assert_eq!(value(&store, "after").await?.as_deref(), Some("newer"));

        eventually("the loss is accepted", async || bench.client.topics().accept_loss(STATE, 0, 3..=3).await.ok())
            .await;
        assert_eq!(value(&store, "before").await?.as_deref(), Some("old"));
        assert_eq!(value(&store, "hit").await?.as_deref(), Some("stale"));
        store.create("absent", "new").await?;
        bench.expect_expiry("lease before").await;
        Ok(())
    });
}

#[test]
fn all_keys_return_with_a_restored_file() {
    run(scrubbed(7422), |bench| async move {
        let store = bench.fill_store(3_600_000).await?;
        let (_, path, at) = bench.copies(0).into_iter().find(|copy| copy.0 == LOST).expect("a copy");
        bench.lose(LOST);
        bench.kill(&[0, 1, 2]).await;
        bench.expect_problem("--first 3 --last 3").await;
        sleep(ms(3_000)).await;
        expect_unknown(&store, "hit").await;

        bench.nodes[0].disk.flip(&path, at + 50, 0)?;
        let hit = eventually("the key is readable", async || value(&store, "hit").await.ok()).await;
        assert_eq!(hit, Some(payload(LOST)));
        assert_eq!(value(&store, "absent").await?, None);
        Ok(())
    });
}

#[test]
fn a_value_that_is_lost_after_it_was_indexed_does_not_keep_others_from_expiring() {
    run(scrubbed(7423), |bench| async move {
        let store = bench.fill_store(12_000).await?;
        assert_eq!(value(&store, "before").await?.as_deref(), Some("old"));
        bench.lose(LOST);
        bench.expect_expiry("lease after").await;
        assert_eq!(store.get("hit").await.err().map(|error| error.code()), Some(ErrorCode::Corrupt));
        Ok(())
    });
}
