//! Distributes a subscriber's credit (prefetch limit) over the shards that deliver to it.

/// Tracks the credit that each shard holds, and computes new grants. Does no I/O.
pub(super) struct CreditSplit {
    held: Vec<u64>,
}

impl CreditSplit {
    /// Returns each shard's initial credit: an equal share, but at least 1 so that no shard starves. Deliveries that
    /// exceed the subscriber's credit are buffered on this node.
    pub(super) fn share(shards: usize, credit: u64) -> u64 {
        (credit / shards.max(1) as u64).max(1)
    }

    pub(super) fn new(shards: usize, share: u64) -> Self {
        CreditSplit { held: vec![share; shards] }
    }

    /// Adds shards, each with `share`, until there are at least `shards`.
    pub(super) fn grow(&mut self, shards: usize, share: u64) {
        self.held.resize(shards.max(self.held.len()), share);
    }

    /// Returns the credit that each shard holds.
    pub(super) fn held(&self) -> &[u64] {
        &self.held
    }

    /// Records that a shard has used credit.
    pub(super) fn used(&mut self, shard: usize, credit: u64) {
        self.held[shard] = self.held[shard].saturating_sub(credit);
    }

    /// Records a grant to a shard.
    pub(super) fn granted(&mut self, shard: usize, credit: u64) {
        self.held[shard] = self.held[shard].saturating_add(credit);
    }

    /// Divides `credit` among the shards, favouring those that hold the least. Returns the non-zero grants without
    /// recording them.
    pub(super) fn distribute(&self, credit: u64) -> Vec<(usize, u64)> {
        let mut order: Vec<usize> = (0..self.held.len()).collect();
        order.sort_by_key(|shard| self.held[*shard]);
        let mut grants = vec![0; self.held.len()];
        let mut left = credit;
        // Raise the lowest shards to the level of the next one until the credit is used up.
        for count in 1..=order.len() {
            let level = self.held[order[count - 1]];
            let next = order.get(count).map_or(u64::MAX, |shard| self.held[*shard]);
            let capacity = (next - level).saturating_mul(count as u64);
            let now = left.min(capacity);
            for (rank, shard) in order[..count].iter().enumerate() {
                let share = now / count as u64 + u64::from((rank as u64) < now % count as u64);
                grants[*shard] += share;
            }
            left -= now;
            if left == 0 {
                break;
            }
        }
        grants.into_iter().enumerate().filter(|(_, grant)| *grant > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_first_to_shards_with_least_credit() {
        let mut split = CreditSplit::new(3, CreditSplit::share(3, 30));
        assert_eq!(split.held, vec![10, 10, 10]);
        split.used(1, 10);
        split.used(2, 4);
        let mut give = |credit, grants: Vec<(usize, u64)>| {
            assert_eq!(split.distribute(credit), grants);
            grants.into_iter().for_each(|(shard, grant)| split.granted(shard, grant));
        };
        give(6, vec![(1, 6)]);
        give(4, vec![(1, 2), (2, 2)]);
        give(7, vec![(0, 1), (1, 3), (2, 3)]);
        assert_eq!(split.held, vec![11, 11, 11]);
    }

    #[test]
    fn every_shard_has_a_share() {
        assert_eq!(CreditSplit::share(8, 3), 1);
        assert_eq!(CreditSplit::share(0, 3), 3);
        let split = CreditSplit::new(2, 1);
        assert_eq!(split.distribute(0), vec![]);
        assert_eq!(split.distribute(u64::MAX).len(), 2);
    }
}
