//! Lowering the replication factor while replicas have damage that no scrub has found.

use weft_sdk::PlacementSettings;

use super::*;

#[test]
fn the_remaining_replica_is_repaired_before_the_others_are_deleted() {
    let settings = crate::scenarios::settings(&[("storage.scrub_bytes_per_second", "0")]);
    let mut plan = scrubbed(7391);
    plan.settings.retain(|(key, _)| !key.starts_with("storage.scrub"));
    plan.settings.extend(settings);
    run(plan, |bench| async move {
        for (node, offset) in [(0, 4), (1, 40), (2, 80)] {
            bench.corrupt(node, offset);
        }
        let cluster = bench.client.cluster();
        cluster.configure_placement(PlacementSettings { replication: Some(1), ..Default::default() }).await?;
        let has_one_copy = async || ((0..3).filter(|node| !bench.copies(*node).is_empty()).count() == 1).then_some(());
        eventually("the surplus replicas are deleted", has_one_copy).await;

        let (offsets, error) = bench.read(0).await;
        assert_eq!(offsets, Vec::from_iter(0..EVENTS), "{error:?}");
        Ok(())
    });
}
