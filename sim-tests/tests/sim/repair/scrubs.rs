//! Scrubs that an operator starts.

use weft_sdk::{NodeScrub, ScrubPass};

use super::*;

fn requested(scrubs: &[NodeScrub]) -> Vec<ScrubPass> {
    scrubs.iter().filter_map(|scrub| scrub.requested).collect()
}

async fn finished(bench: &Bench) -> Vec<ScrubPass> {
    let finished = async || {
        let passes = requested(&bench.client.cluster().scrubs(None).await.ok()?);
        passes.iter().all(|pass| pass.finished_ms > 0).then_some(passes)
    };
    eventually("the scrubs have finished", finished).await
}

#[test]
fn a_requested_scrub_finds_damage_although_the_periodic_one_is_off() {
    let mut plan = scrubbed(7392);
    plan.settings.retain(|(key, _)| !key.starts_with("storage.scrub"));
    plan.settings.extend(settings(&[("storage.scrub_bytes_per_second", "0")]));
    run(plan, |bench| async move {
        let cluster = bench.client.cluster();
        bench.corrupt(1, 40);
        assert_eq!(cluster.start_scrub(Some("n9"), 0).await.map_err(|it| it.code()), Err(ErrorCode::NotFound));
        assert!(cluster.scrubs(None).await?.iter().all(|it| it.requested.is_none() && it.periodic.is_none()));

        // At this rate, the pass would take minutes.
        assert_eq!(requested(&cluster.start_scrub(Some("n1"), 1_000).await?).len(), 1);
        sleep(ms(3_000)).await;
        let slow = requested(&cluster.scrubs(None).await?);
        assert!(slow.len() == 1 && slow[0].finished_ms == 0 && slow[0].bytes_done < slow[0].bytes_total, "{slow:?}");

        cluster.start_scrub(None, 0).await?;
        let passes = finished(&bench).await;
        assert_eq!(Vec::from_iter(passes.iter().map(|pass| pass.damaged_files > 0)), [false, true, false]);
        assert!(passes[0].bytes_done >= slow[0].bytes_total, "{passes:?}");
        bench.expect_repaired(0..EVENTS).await;

        cluster.start_scrub(None, 0).await?;
        assert!(finished(&bench).await.iter().all(|pass| pass.damaged_files + pass.unverified_files == 0));

        bench.kill(&[2]).await;
        let scrubs = bench.shared.connect_pinned(0).await.cluster().start_scrub(None, 0).await?;
        assert_eq!(Vec::from_iter(scrubs.iter().map(|scrub| scrub.error.is_empty())), [true, true, false]);
        Ok(())
    });
}
