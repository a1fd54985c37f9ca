//! The payloads that a consensus client has sent and that may still become the chain: a bounded
//! tree over the committed blocks, and the steps from the present head to the one that the client
//! requests.
//!
//! A payload is added once it has been executed and found valid, on a committed block or on another
//! payload. It is retained when it becomes the head, so that the chain can switch back to an
//! abandoned branch.
//!
//! **Invariants**: a branch returned by [`PayloadTree::branch_to`] is connected from a committed
//! block to the tip; the numbers of payloads, keys and bytes never exceed their limits.

use alloy_consensus::{Header, Sealed};
use alloy_primitives::{B256, map::B256Map};
use blockraft_primitives::{
    ExecutedPayloadLogEntry, StateDiffIndex, block_body_memory_bytes,
    limits::{
        ENGINE_INVALID_PAYLOAD_COUNT_MAX, ENGINE_PAYLOAD_BYTES_MAX, ENGINE_PAYLOAD_COUNT_MAX,
        ENGINE_PAYLOAD_STATE_KEYS_MAX, ENGINE_REORG_BLOCK_COUNT_MAX,
    },
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

/// An execution payload that this member has executed and found valid.
#[derive(Clone, Debug)]
pub struct ValidatedPayload {
    /// The payload's header and hash.
    pub header: Sealed<Header>,
    /// The log entry that makes the payload the head.
    pub log_entry: Arc<ExecutedPayloadLogEntry>,
    /// An index of the payload's state diff, for state reads.
    pub diff_index: Arc<StateDiffIndex>,
}

/// A payload that is invalid, or whose ancestor is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidPayload {
    /// The hash of the payload's most recent valid ancestor.
    pub latest_valid_hash: B256,
    /// The validation error.
    pub reason: String,
}

/// A branch of validated Engine API payloads that starts at a block of the committed chain.
#[derive(Clone, Debug)]
pub struct PayloadBranch {
    /// Height and hash of the committed block.
    pub committed_ancestor: (u64, B256),
    /// The payloads on top of the committed block, oldest first.
    pub payloads: Vec<ValidatedPayload>,
}

/// The tree of valid payloads, and the hashes of invalid ones.
#[derive(Debug, Default)]
pub struct PayloadTree {
    valid: B256Map<ValidatedPayload>,
    /// The number of changed state keys and the size in bytes of each valid payload, by height, so
    /// that the lowest is evicted first.
    by_number: BTreeMap<(u64, B256), (usize, usize)>,
    /// Total number of changed keys in all valid payloads.
    total_key_count: usize,
    /// Total memory of the transactions and receipts of all valid payloads, in bytes.
    total_bytes: usize,
    invalid: B256Map<InvalidPayload>,
    /// The block hashes of the known invalid payloads, oldest first.
    invalid_order: VecDeque<B256>,
}

/// The decision on a forkchoice update: how to reach the requested head, or why that is impossible.
#[derive(Clone, Debug)]
pub enum ForkchoicePlan {
    /// No known payloads connect the chain to the requested head.
    UnknownHead,
    /// The requested head does not descend from the finalized block: the head stays, and no block
    /// is built.
    BelowFinalized,
    /// The reorganisation is deeper than the limit.
    ReorgTooDeep {
        /// The number of blocks above the common ancestor.
        depth: u64,
    },
    /// The safe or the finalized block is not in the chain of the requested head.
    InconsistentFinality {
        /// The block tag that is inconsistent: `safe` or `finalized`.
        tag: &'static str,
        /// The block hash that the consensus client gave for the inconsistent tag.
        hash: B256,
    },
    /// Unwind any blocks above `ancestor` and apply these payloads, oldest first.
    MoveHead(PayloadBranch),
}

/// The forkchoice state that a consensus client requests, and the current heights of the chain.
#[derive(Clone, Copy, Debug)]
pub struct ForkchoiceTarget {
    /// Hash of the requested head.
    pub head: B256,
    /// Hash of the safe block; zero if the client gave none.
    pub safe: B256,
    /// Hash of the finalized block; zero if the client gave none.
    pub finalized: B256,
    /// Height of the current head.
    pub current_head_height: u64,
    /// Height of the current finalized block; 0 if there is none.
    pub current_finalized_height: u64,
}

impl PayloadTree {
    /// Stores a valid payload. Beyond the limits, those with the lowest height are evicted.
    pub fn insert(&mut self, candidate: ValidatedPayload) {
        let hash = candidate.header.hash();
        let keys = candidate.log_entry.diff.key_count();
        let bytes = block_body_memory_bytes(
            &candidate.log_entry.transactions,
            &candidate.log_entry.receipts,
        );
        if self.by_number.insert((candidate.header.number, hash), (keys, bytes)).is_none() {
            self.total_bytes += bytes;
            self.total_key_count += keys;
        }
        self.valid.insert(hash, candidate);
        while self.by_number.len() > ENGINE_PAYLOAD_COUNT_MAX
            || ((self.total_key_count > ENGINE_PAYLOAD_STATE_KEYS_MAX
                || self.total_bytes > ENGINE_PAYLOAD_BYTES_MAX)
                && self.by_number.len() > 1)
        {
            self.evict_lowest();
        }
    }

    /// Removes payloads that are deeper below the head than any reorganisation reaches.
    pub fn prune(&mut self, head: u64) {
        let floor = head.saturating_sub(ENGINE_REORG_BLOCK_COUNT_MAX);
        while self.by_number.keys().next().is_some_and(|(number, _)| *number <= floor) {
            self.evict_lowest();
        }
    }

    fn evict_lowest(&mut self) {
        let Some(((_, hash), (keys, bytes))) = self.by_number.pop_first() else { return };
        self.total_key_count -= keys;
        self.total_bytes -= bytes;
        self.valid.remove(&hash);
    }

    /// Returns the valid payload with this block hash.
    pub fn get(&self, hash: &B256) -> Option<&ValidatedPayload> {
        self.valid.get(hash)
    }

    /// Records that the payload with this block hash is invalid.
    pub fn mark_invalid(&mut self, hash: B256, invalid: InvalidPayload) {
        if self.invalid.insert(hash, invalid).is_none() {
            self.invalid_order.push_back(hash);
        }
        if self.invalid_order.len() > ENGINE_INVALID_PAYLOAD_COUNT_MAX
            && let Some(oldest) = self.invalid_order.pop_front()
        {
            self.invalid.remove(&oldest);
        }
    }

    /// Returns the validation error of the payload with this hash, if it is known to be invalid.
    pub fn get_invalid(&self, hash: &B256) -> Option<&InvalidPayload> {
        self.invalid.get(hash)
    }

    /// Returns the path from a committed block to `tip`, if there is one. `committed_height`
    /// returns the height of a block if it is in the chain.
    pub fn branch_to<E>(
        &self,
        tip: B256,
        mut committed_height: impl FnMut(&B256) -> Result<Option<u64>, E>,
    ) -> Result<Option<PayloadBranch>, E> {
        let mut payloads = Vec::new();
        let mut at = tip;
        loop {
            if let Some(number) = committed_height(&at)? {
                payloads.reverse();
                return Ok(Some(PayloadBranch { committed_ancestor: (number, at), payloads }));
            }
            let Some(candidate) = self.valid.get(&at) else { return Ok(None) };
            payloads.push(candidate.clone());
            at = candidate.header.parent_hash;
        }
    }
}

/// Decides how to move the head to a forkchoice target. `committed_height` returns the height of a
/// block if it is in the chain.
pub fn plan_forkchoice<E>(
    payloads: &PayloadTree,
    target: &ForkchoiceTarget,
    mut committed_height: impl FnMut(&B256) -> Result<Option<u64>, E>,
) -> Result<ForkchoicePlan, E> {
    let Some(branch) = payloads.branch_to(target.head, &mut committed_height)? else {
        return Ok(ForkchoicePlan::UnknownHead);
    };
    for (tag, hash) in [("finalized", target.finalized), ("safe", target.safe)] {
        let on_branch = || branch.payloads.iter().any(|payload| payload.header.hash() == hash);
        let below =
            committed_height(&hash)?.is_some_and(|number| number <= branch.committed_ancestor.0);
        if !hash.is_zero() && !below && !on_branch() {
            return Ok(ForkchoicePlan::InconsistentFinality { tag, hash });
        }
    }
    if branch.committed_ancestor.0 < target.current_finalized_height {
        return Ok(ForkchoicePlan::BelowFinalized);
    }
    let depth = target.current_head_height.saturating_sub(branch.committed_ancestor.0);
    if depth > ENGINE_REORG_BLOCK_COUNT_MAX {
        return Ok(ForkchoicePlan::ReorgTooDeep { depth });
    }
    Ok(ForkchoicePlan::MoveHead(branch))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{Address, Bytes, Log};
    use blockraft_primitives::{Receipt, StateDiff};
    use std::convert::Infallible;

    /// Returns the hash of the block at a height of a branch; every branch begins with block 0 of
    /// branch 0.
    fn hash(branch: u8, number: u64) -> B256 {
        let mut hash = B256::ZERO;
        hash[0] = 1 + branch;
        hash[24..].copy_from_slice(&number.to_be_bytes());
        hash
    }

    fn candidate(branch: u8, number: u64, parent: B256) -> ValidatedPayload {
        let header = Header { number, parent_hash: parent, ..Header::default() };
        let entry = ExecutedPayloadLogEntry {
            header: header.clone(),
            transactions: Vec::new(),
            withdrawals: None,
            receipts: Vec::new(),
            diff: StateDiff::default(),
            access_list: None,
            ommers: Vec::new(),
        };
        ValidatedPayload {
            header: Sealed::new_unchecked(header, hash(branch, number)),
            diff_index: Arc::new(StateDiffIndex::new(&entry.diff)),
            log_entry: Arc::new(entry),
        }
    }

    /// Returns the height lookup of a chain that consists of branch 0 up to `head`.
    fn chain(head: u64) -> impl Fn(&B256) -> Result<Option<u64>, Infallible> {
        move |hash_: &B256| Ok((0..=head).find(|number| hash(0, *number) == *hash_))
    }

    fn goal(head: B256, current_head_height: u64) -> ForkchoiceTarget {
        ForkchoiceTarget {
            head,
            safe: B256::ZERO,
            finalized: B256::ZERO,
            current_head_height,
            current_finalized_height: 0,
        }
    }

    /// Plans a forkchoice update, and returns a short description of the plan.
    fn plan(payloads: &PayloadTree, goal: &ForkchoiceTarget) -> String {
        let Ok(plan) = plan_forkchoice(payloads, goal, chain(goal.current_head_height));
        match plan {
            ForkchoicePlan::UnknownHead => "unknown".to_owned(),
            ForkchoicePlan::BelowFinalized => "behind".to_owned(),
            ForkchoicePlan::ReorgTooDeep { depth } => format!("too deep: {depth}"),
            ForkchoicePlan::InconsistentFinality { tag, .. } => format!("inconsistent: {tag}"),
            ForkchoicePlan::MoveHead(branch) => {
                let numbers: Vec<u64> = branch.payloads.iter().map(|p| p.header.number).collect();
                format!("from {} apply {numbers:?}", branch.committed_ancestor.0)
            }
        }
    }

    /// Branch 1 forks off the chain after block 3 and has blocks 4 to 6.
    fn forked_tree() -> PayloadTree {
        let mut payloads = PayloadTree::default();
        payloads.insert(candidate(1, 4, hash(0, 3)));
        payloads.insert(candidate(1, 5, hash(1, 4)));
        payloads.insert(candidate(1, 6, hash(1, 5)));
        payloads
    }

    #[test]
    fn reorg_path_goes_through_the_common_ancestor() {
        let payloads = forked_tree();
        let rows = [
            (hash(0, 5), "from 5 apply []"),
            (hash(0, 2), "from 2 apply []"),
            (hash(1, 4), "from 3 apply [4]"),
            (hash(1, 6), "from 3 apply [4, 5, 6]"),
            (hash(2, 4), "unknown"),
            (B256::ZERO, "unknown"),
        ];
        for (head, expected) in rows {
            assert_eq!(plan(&payloads, &goal(head, 5)), expected, "{head}");
        }
        assert_eq!(plan(&payloads, &goal(hash(1, 6), 3)), "from 3 apply [4, 5, 6]");
    }

    #[test]
    fn safe_and_finalized_blocks_must_be_ancestors_of_the_head() {
        let payloads = forked_tree();
        let rows = [
            (hash(1, 6), hash(1, 5), hash(0, 3), "from 3 apply [4, 5, 6]"),
            (hash(1, 6), hash(1, 6), hash(1, 4), "from 3 apply [4, 5, 6]"),
            (hash(1, 6), hash(0, 4), B256::ZERO, "inconsistent: safe"),
            (hash(1, 6), B256::ZERO, hash(0, 4), "inconsistent: finalized"),
            (hash(1, 5), hash(1, 6), B256::ZERO, "inconsistent: safe"),
            (hash(0, 4), hash(2, 9), B256::ZERO, "inconsistent: safe"),
            (hash(0, 4), hash(0, 5), B256::ZERO, "inconsistent: safe"),
            (hash(0, 4), hash(0, 4), hash(0, 4), "from 4 apply []"),
        ];
        for (head, safe, finalized, expected) in rows {
            let goal = ForkchoiceTarget { safe, finalized, ..goal(head, 5) };
            assert_eq!(plan(&payloads, &goal), expected, "{goal:?}");
        }
    }

    #[test]
    fn finalized_blocks_cannot_be_reorged() {
        let payloads = forked_tree();
        let goal = |head| ForkchoiceTarget { current_finalized_height: 4, ..goal(head, 5) };
        assert_eq!(plan(&payloads, &goal(hash(0, 3))), "behind");
        assert_eq!(plan(&payloads, &goal(hash(1, 6))), "behind");
        assert_eq!(plan(&payloads, &goal(hash(0, 4))), "from 4 apply []");
    }

    #[test]
    fn reorg_depth_is_limited() {
        let payloads = forked_tree();
        let deepest = 3 + ENGINE_REORG_BLOCK_COUNT_MAX;
        assert_eq!(plan(&payloads, &goal(hash(1, 4), deepest)), "from 3 apply [4]");
        assert_eq!(plan(&payloads, &goal(hash(1, 4), deepest + 1)), "too deep: 257");
    }

    #[test]
    fn oldest_payloads_are_evicted_first() {
        let mut payloads = PayloadTree::default();
        let count = ENGINE_PAYLOAD_COUNT_MAX as u64 + 2;
        for number in 1..=count {
            payloads.insert(candidate(0, number, hash(0, number - 1)));
            payloads.mark_invalid(
                hash(9, number),
                InvalidPayload { latest_valid_hash: B256::ZERO, reason: String::new() },
            );
        }
        assert!(payloads.get(&hash(0, 2)).is_none() && payloads.get(&hash(0, 3)).is_some());
        assert!(
            payloads.get_invalid(&hash(9, 2)).is_none()
                && payloads.get_invalid(&hash(9, 3)).is_some()
        );
        payloads.prune(count);
        let floor = count - ENGINE_REORG_BLOCK_COUNT_MAX;
        assert!(payloads.get(&hash(0, floor)).is_none());
        assert!(payloads.get(&hash(0, floor + 1)).is_some());
        // Kept twice, counted once.
        payloads.insert(candidate(0, count, hash(0, count - 1)));
        assert_eq!(payloads.valid.len(), payloads.by_number.len());
    }

    #[test]
    fn payloads_are_evicted_at_the_byte_limit() {
        let data = Bytes::from(vec![0; ENGINE_PAYLOAD_BYTES_MAX / 64]);
        let logs = vec![Log::new_unchecked(Address::ZERO, Vec::new(), data); 24];
        let mut payloads = PayloadTree::default();
        for number in 1..=4 {
            let mut large = candidate(0, number, hash(0, number - 1));
            let receipt = Receipt { logs: logs.clone(), ..Receipt::default() };
            Arc::make_mut(&mut large.log_entry).receipts.push(receipt);
            payloads.insert(large);
        }
        let kept = [1, 2, 3, 4].map(|number| payloads.get(&hash(0, number)).is_some());
        assert_eq!(kept, [false, false, true, true]);
    }
}
