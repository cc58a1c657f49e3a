//! Individual outages, limits and requests.

use weft_cluster_base::FEATURE_LEVEL;
use weft_cluster_registry::registry::State;
use weft_common::rng::SeededRng;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{DrainNode, PreferLeader, RegistryState, SetFeatureLevel};
use weft_proto::v1::{ErrorCode, PlacementSettings};

use super::model::{FORGET_TICKS, GIB, Model};

fn replication(replicas: u32) -> PlacementSettings {
    PlacementSettings { replication: Some(replicas), ..PlacementSettings::default() }
}

fn counts(model: &Model) -> Vec<usize> {
    (1..=model.node_count()).map(|node| model.shards_on(node).len()).collect()
}

#[test]
fn a_lost_zone_is_rebuilt_only_as_far_as_the_disks_allow() {
    let mut model = Model::new("abcab", 32);
    model.disks = [1, 2, 4, 5].map(|node| (node, 23 * GIB)).into();
    model.down = vec![3];
    model.settle();
    assert_eq!((counts(&model), model.progress().blocked), (vec![18, 18, 24, 18, 18], 24));

    model.down.clear();
    model.settle();
    assert!(model.tolerates_zone_loss());
    assert_eq!(counts(&model), [16, 16, 32, 16, 16]);
}

#[test]
fn a_disk_is_replaced_in_a_cluster_that_is_nearly_full() {
    let mut model = Model::new("abc", 32);
    model.disks = [(1, 36 * GIB), (2, 36 * GIB), (4, 35 * GIB)].into();
    model.wipe(3);
    model.settle();
    assert_eq!(counts(&model), [32, 32, 0, 32]);
}

#[test]
fn growth_copies_the_minimum_and_two_replicas_per_node_at_a_time() {
    let mut model = Model::new("abc", 64);
    model.join("abcabc");
    model.plan();
    assert_eq!((model.progress().bytes_left, model.progress().active <= 6), (126 * GIB, true));
    for _ in 0..300 {
        model.advance(|| 1);
        model.plan();
        assert!((4..=9).all(|node| model.moves_to(node).len() <= 2));
    }
    assert_eq!((counts(&model), model.copies), (vec![22, 22, 22, 21, 21, 21, 21, 21, 21], 126));
    assert!((1..=9).all(|node| model.state.shards().filter(|row| row.preferred == node).count() <= 8));
}

#[test]
fn a_slow_move_does_not_hold_up_the_rest() {
    let mut model = Model::new("abc", 16);
    model.commit(Command::DrainNode(DrainNode { id: 1, undo: false, successor: "n4".into() }));
    model.join("a");
    model.plan();
    let slow = model.moves_to(4)[0].shard + 1;
    for _ in 0..16 {
        let mut groups = 0..;
        model.advance(|| if groups.next() == Some(slow) { 0 } else { 12 });
        model.plan();
    }
    assert_eq!((counts(&model), model.copies), (vec![1, 16, 16, 15], 15));
}

#[test]
fn repairs_displace_balancing() {
    let mut model = Model::new("abcabc", 32);
    model.join("a");
    model.plan();
    assert_eq!(model.moves_to(7).len(), 2);
    model.down = vec![2, 5];
    for _ in 0..FORGET_TICKS + 4 {
        model.plan();
    }
    let moves = model.moves_to(7);
    assert!(
        moves.len() == 2 && moves.iter().flat_map(|row| &row.target).all(|it| model.zone(it.node) != 'b'),
        "{moves:?}"
    );
}

#[test]
fn an_undone_drain_cancels_its_moves_at_any_step() {
    for steps in 0..4 {
        let mut model = Model::new("abca", 16);
        let before = model.shards_on(4);
        model.drain(4, false);
        model.plan();
        model.advance(|| steps);
        assert_eq!(model.moves_to(1).len(), 2);
        model.drain(4, true);
        assert!(model.moves_to(1).is_empty());
        model.advance(|| 0);
        model.settle();
        assert_eq!(model.shards_on(4), before);
    }
}

#[test]
fn the_target_of_a_stuck_move_can_be_drained() {
    let mut model = Model::new("abc", 16);
    model.join("a");
    model.plan();
    assert!(model.stored(4) > 0);
    model.down = vec![4];
    model.drain(4, false);
    model.run(1);
    assert_eq!(model.stored(4), 0);
}

#[test]
fn a_drain_waits_for_its_zone() {
    let mut model = Model::new("abcabc", 16);
    model.down = vec![6];
    model.settle();
    model.drain(3, false);
    model.settle();
    assert_eq!((model.shards_on(3).len(), model.progress().blocked), (16, 16));
}

#[test]
fn the_rate_paces_moves_and_gives_the_time_left() {
    let rate = |rate| PlacementSettings { move_bytes_per_second: Some(rate), ..PlacementSettings::default() };
    let mut model = Model::new("abc", 16);
    model.configure(rate(GIB / 64)).expect("valid settings");
    model.join("a");
    model.plan();
    assert_eq!(model.progress().seconds_left, 8 * 64);
    for _ in 0..20 {
        model.advance(|| 1);
        model.plan();
    }
    assert_eq!(model.copies, 2);
    model.configure(rate(0)).expect("valid settings");
    model.run(4);
    assert_eq!(model.copies, 8);
}

#[test]
fn a_single_node_grows_to_three_replicas_and_shrinks_again() {
    let mut model = Model::new("a", 16);
    model.join("bc");
    model.settle();
    assert_eq!(counts(&model), [6, 5, 5]);
    assert_eq!(model.configure(replication(2)), Err(ErrorCode::InvalidArgument));
    model.configure(replication(3)).expect("valid settings");
    model.settle();
    assert!(model.tolerates_zone_loss());

    model.checks_tolerance = false;
    model.configure(replication(1)).expect("valid settings");
    model.settle();
    assert_eq!(counts(&model).iter().sum::<usize>(), 16);
}

#[test]
fn nothing_is_planned_for_a_shard_whose_only_replica_is_lost() {
    let mut model = Model::new("a", 16);
    model.join("aaa");
    model.settle();
    let copies = model.copies;
    model.down = vec![4];
    model.drain(4, false);
    model.settle();
    assert_eq!((model.copies, model.progress().active), (copies, 0));
}

#[test]
fn pins_hold_until_an_operator_rebalances() {
    let mut model = Model::new("abca", 16);
    let moved = model.shards_on(1);
    assert_eq!(model.move_replica(moved[0], 2, 4), Err(ErrorCode::FailedPrecondition), "two replicas in one zone");
    assert_eq!(model.move_replica(moved[0], 4, 1), Err(ErrorCode::FailedPrecondition));
    assert_eq!(model.move_replica(16, 1, 4), Err(ErrorCode::NotFound));
    for shard in 0..16 {
        model.commit(Command::PreferLeader(PreferLeader { shard, node: 2 }));
    }
    for shard in &moved {
        model.move_replica(*shard, 1, 4).expect("the same zone");
    }
    model.traffic.fill(GIB);
    model.join("ab");
    model.run(100);
    assert_eq!(model.shards_on(4), moved);
    assert!(model.state.shards().all(|row| row.preferred == 2));

    model.rebalance();
    model.settle();
    assert!(model.shards_on(4).len() <= 6 && model.state.shards().filter(|row| row.preferred == 2).count() <= 4);
}

#[test]
fn finalizing_keeps_the_leaders_that_were_pinned_before() {
    let leaders = |model: &Model| model.state.shards().map(|row| row.preferred).collect::<Vec<_>>();
    let ends: [fn(&mut Model); 2] = [Model::rebalance, |model| model.join("b")];
    for end in ends {
        let mut model = Model::new("abca", 16);
        let at_level_4 = RegistryState { level: 4, placement: None, ..model.state.to_proto() };
        model.state = State::from_proto(at_level_4).expect("a valid state");
        for shard in model.shards_on(1) {
            model.commit(Command::PreferLeader(PreferLeader { shard, node: 1 }));
            model.sizes[shard as usize] = 4 * GIB;
        }
        model.traffic.fill(GIB);
        let pinned = leaders(&model);

        model.commit(Command::SetFeatureLevel(SetFeatureLevel { level: FEATURE_LEVEL }));
        model.run(30);
        model.replace_planner();
        model.run(60);
        assert_eq!(leaders(&model), pinned);

        end(&mut model);
        model.settle();
        assert!(leaders(&model).iter().filter(|leader| **leader == 1).count() <= 5, "{:?}", leaders(&model));
    }
}

/// Retention makes the sizes of five shards vary by a quarter. Each zone's best split is three to two, whichever they are.
#[test]
fn changing_sizes_add_no_moves_to_a_rebalance() {
    let copies = |seed: Option<u64>| {
        let mut rng = seed.map(SeededRng::new);
        let mut model = Model::new("abc", 64);
        model.sizes.fill(0);
        model.sizes[..5].fill(33 << 20);
        model.join("abc");
        model.plan();
        while model.progress() != Default::default() {
            if let Some(rng) = &mut rng {
                model.sizes[..5].fill_with(|| (29 + rng.below(9)) << 20);
            }
            model.advance(|| 2);
            model.plan();
        }
        model.copies
    };
    let steady = copies(None);
    for seed in 0..8 {
        assert_eq!(copies(Some(seed)), steady, "seed {seed}");
    }
}

#[test]
fn small_or_brief_differences_move_nothing() {
    let mut model = Model::new(&"a".repeat(10), 32);
    let applied = model.state.applied();
    model.sizes.fill(0);
    model.sizes[0] = 10 << 20;
    model.run(60);
    for shard in model.shards_on(1) {
        model.sizes[shard as usize] = GIB;
    }
    model.run(20);
    assert_eq!(model.state.applied(), applied);
    model.run(10);
    assert!(model.copies > 0);
}

#[test]
fn a_nearly_full_disk_sheds_replicas_and_gets_none_for_having_the_fewest() {
    let mut model = Model::new("abca", 32);
    model.disks.insert(4, 17 * GIB);
    model.run(100);
    assert_eq!((counts(&model), model.copies), (vec![17, 32, 32, 15], 1));
}

#[test]
fn an_additional_zone_gets_its_share() {
    let mut model = Model::new("abc", 16);
    model.join("d");
    model.settle();
    assert_eq!((counts(&model), model.copies), (vec![12; 4], 12));
}

#[test]
fn a_new_planner_does_not_take_a_short_outage_for_a_long_one() {
    let mut model = Model::new("abcab", 16);
    model.down = vec![4];
    model.replace_planner();
    model.run(FORGET_TICKS);
    model.down.clear();
    model.run(60);
    assert_eq!(model.copies, 0);
}

#[test]
fn a_draining_voter_stays_while_its_successor_is_down() {
    let mut model = Model::new("abca", 1);
    model.down = vec![1, 4];
    model.settle();
    model.drain(2, false);
    model.settle();
    assert_eq!(model.state.registry_members().count(), 3);
}
