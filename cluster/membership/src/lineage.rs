//! The starts that a data directory has been through, by which peers distinguish the directory from an old copy of it.
//!
//! A generation cannot do that alone, because a copy overtakes the original if it is started often enough. Each start therefore has
//! a random ID. A directory that does not list a start which a peer has seen was copied before that start.

use prost::Message;
use weft_cluster_base::ids::Start;
use weft_proto::internal::v1 as wire;

/// The maximum number of recorded starts. They must fit a Hello of 4 KiB.
const STARTS_MAX: usize = 96;
/// The latest starts are kept even if they are not marked as announced, because a full disk may have rejected the mark.
const LATEST_KEPT: usize = 16;

/// The recorded starts of one data directory. The default records nothing and contradicts nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Lineage(wire::Lineage);

impl Eq for Lineage {}

impl Lineage {
    /// Records a new start.
    pub fn begin(&mut self, start: Start) {
        let wire::Lineage { since, starts, .. } = &mut self.0;
        if *since == 0 {
            *since = start.generation.0;
        }
        starts.push(wire::LineageStart { generation: start.generation.0, id: start.id, announced: false });
        if starts.len() <= STARTS_MAX {
            return;
        }
        // No peer knows an unannounced start, so any number of them leaves the record complete.
        match starts[..starts.len() - LATEST_KEPT].iter().position(|start| !start.announced) {
            Some(unannounced) => drop(starts.remove(unannounced)),
            None => *since = starts.remove(0).generation + 1,
        }
    }

    /// Records that other nodes can learn of the latest start.
    pub fn announce(&mut self) {
        if let Some(latest) = self.0.starts.last_mut() {
            latest.announced = true;
        }
    }

    /// Returns whether the latest start is marked as announced.
    pub fn is_announced(&self) -> bool {
        self.0.starts.last().is_some_and(|latest| latest.announced)
    }

    /// Records that the cluster rejected the directory as an old copy. The first reason is kept.
    pub fn reject(&mut self, reason: String) {
        self.0.rejection.get_or_insert(reason);
    }

    /// Returns why the directory was rejected, if it ever was.
    pub fn rejection(&self) -> Option<&str> {
        self.0.rejection.as_deref()
    }

    /// Returns whether the directory has certainly not been through `seen`, a start of its node that a peer has seen.
    pub fn lacks(&self, seen: Start) -> bool {
        let is_covered = self.0.since != 0 && seen.generation.0 >= self.0.since && seen.id != 0;
        is_covered && !self.0.starts.iter().any(|start| (start.generation, start.id) == (seen.generation.0, seen.id))
    }

    /// Returns the part that peers receive.
    pub fn to_wire(&self) -> wire::Lineage {
        wire::Lineage { rejection: None, ..self.0.clone() }
    }

    /// Returns the stored form, which is empty for the default.
    pub fn encode(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }

    /// Reads the stored form.
    ///
    /// # Errors
    /// Fails if the bytes are not a `Lineage` message.
    pub fn decode(bytes: &[u8]) -> Result<Lineage, prost::DecodeError> {
        wire::Lineage::decode(bytes).map(Lineage)
    }
}

impl From<wire::Lineage> for Lineage {
    fn from(lineage: wire::Lineage) -> Lineage {
        Lineage(lineage)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_cluster_base::ids::Generation;

    use super::*;

    fn start(generation: u64, branch: u64) -> Start {
        Start { generation: Generation(generation), id: generation * 10 + branch }
    }

    #[test]
    fn a_copy_lacks_later_starts_of_the_original_however_often_it_starts_alone() {
        let mut copy = Lineage::default();
        for generation in 1..=200 {
            copy.begin(start(generation, 1));
            copy.announce();
        }
        for generation in 201..5_000 {
            copy.begin(start(generation, 2));
            assert!(copy.lacks(start(201, 1)) && copy.lacks(start(250, 1)), "generation {generation}");
        }
    }

    #[test]
    fn starts_of_earlier_releases_contradict_nothing() {
        let mut lineage = Lineage::default();
        assert!(!lineage.lacks(start(3, 1)));
        lineage.begin(start(4, 1));
        assert!(!lineage.lacks(start(3, 1)));
        assert!(!lineage.lacks(Start { generation: Generation(4), id: 0 }));
    }

    #[test]
    fn the_largest_lineage_leaves_half_a_hello_free() {
        let mut lineage = Lineage::default();
        for generation in 1 << 23..(1 << 23) + 500 {
            lineage.begin(start(generation, 1));
            lineage.announce();
        }
        assert!(lineage.encode().len() <= 2_048, "{}", lineage.encode().len());
    }

    proptest! {
        #[test]
        fn a_directory_never_lacks_a_start_that_it_announced(
            runs in prop::collection::vec((any::<bool>(), 1..120u64), 1..6),
        ) {
            let mut lineage = Lineage::default();
            let mut announced = Vec::new();
            let starts = runs.into_iter().flat_map(|(announces, count)| (0..count).map(move |_| announces));
            for (announces, generation) in starts.zip(1..) {
                lineage.begin(start(generation, 1));
                if announces {
                    lineage.announce();
                    announced.push(start(generation, 1));
                }
            }
            prop_assert!(announced.iter().all(|seen| !lineage.lacks(*seen)));
            prop_assert_eq!(Lineage::decode(&lineage.encode()), Ok(lineage));
        }
    }
}
