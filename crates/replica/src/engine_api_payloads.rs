//! The payloads and build requests that consensus clients sent to any member. The log replicates
//! them to all members.
//!
//! A payload in this store is durable on a majority of members. Each member executes it on demand.

use alloy_primitives::{B256, map::B256Map};
use blockraft_primitives::{
    PayloadBuildRequest, SubmittedPayload,
    limits::{
        ENGINE_PAYLOAD_BUILD_COUNT_MAX, ENGINE_PAYLOAD_COUNT_MAX, ENGINE_REORG_BLOCK_COUNT_MAX,
        ENGINE_SUBMITTED_PAYLOAD_BYTES_MAX,
    },
};
use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

/// The Engine API payloads and build requests that were replicated through the Raft log, bounded in
/// number and bytes.
#[derive(Debug, Default)]
pub struct SubmittedPayloadStore {
    payloads: B256Map<Arc<SubmittedPayload>>,
    /// The payloads by height, so that the lowest is evicted first.
    by_number: BTreeSet<(u64, B256)>,
    /// Total size of the stored Engine API payloads, in bytes.
    total_bytes: usize,
    /// The consensus client's payload build requests, oldest first.
    build_requests: VecDeque<PayloadBuildRequest>,
}

impl SubmittedPayloadStore {
    /// Stores a payload. Beyond the limits, those with the lowest height are evicted.
    pub fn insert(&mut self, payload: SubmittedPayload) {
        if !self.by_number.insert((payload.number, payload.hash)) {
            return;
        }
        self.total_bytes += payload_size_bytes(&payload);
        self.payloads.insert(payload.hash, Arc::new(payload));
        while self.by_number.len() > ENGINE_PAYLOAD_COUNT_MAX
            || (self.total_bytes > ENGINE_SUBMITTED_PAYLOAD_BYTES_MAX && self.by_number.len() > 1)
        {
            self.evict_lowest();
        }
    }

    /// Removes payloads that are deeper below the head than any reorganisation reaches.
    pub fn prune(&mut self, head: u64) {
        let floor = head.saturating_sub(ENGINE_REORG_BLOCK_COUNT_MAX);
        while self.by_number.first().is_some_and(|(number, _)| *number <= floor) {
            self.evict_lowest();
        }
    }

    fn evict_lowest(&mut self) {
        let Some((_, hash)) = self.by_number.pop_first() else { return };
        if let Some(payload) = self.payloads.remove(&hash) {
            self.total_bytes -= payload_size_bytes(&payload);
        }
    }

    /// Returns the payload with this block hash.
    pub fn get(&self, hash: &B256) -> Option<&Arc<SubmittedPayload>> {
        self.payloads.get(hash)
    }

    /// Returns the payloads that lead to `tip` from a block for which `is_known` holds,
    /// oldest first. If there is a gap, the inner error is the missing hash.
    pub fn path_to<E>(
        &self,
        tip: B256,
        mut is_known: impl FnMut(&B256) -> Result<bool, E>,
    ) -> Result<Result<Vec<Arc<SubmittedPayload>>, B256>, E> {
        let mut path = Vec::new();
        let mut at = tip;
        while !is_known(&at)? {
            let Some(payload) = self.payloads.get(&at) else { return Ok(Err(at)) };
            at = payload.parent_hash;
            path.push(payload.clone());
        }
        path.reverse();
        Ok(Ok(path))
    }

    /// Stores a consensus client's payload build request, unless it is already stored.
    pub fn insert_build_request(&mut self, build: PayloadBuildRequest) {
        if self.build_requests.contains(&build) {
            return;
        }
        if self.build_requests.len() >= ENGINE_PAYLOAD_BUILD_COUNT_MAX {
            self.build_requests.pop_front();
        }
        self.build_requests.push_back(build);
    }

    /// Returns the payload build requests, oldest first.
    pub fn build_requests(&self) -> impl Iterator<Item = &PayloadBuildRequest> {
        self.build_requests.iter()
    }
}

fn payload_size_bytes(payload: &SubmittedPayload) -> usize {
    payload.block_rlp.len() + payload.access_list.as_ref().map_or(0, |list| list.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;

    fn hash(number: u64) -> B256 {
        let mut hash = B256::repeat_byte(1);
        hash[24..].copy_from_slice(&number.to_be_bytes());
        hash
    }

    fn payload(number: u64, bytes: usize) -> SubmittedPayload {
        let parent_hash = hash(number - 1);
        let hash = hash(number);
        SubmittedPayload {
            hash,
            parent_hash,
            number,
            block_rlp: vec![0; bytes].into(),
            access_list: None,
        }
    }

    fn numbers(store: &SubmittedPayloadStore) -> Vec<u64> {
        store.by_number.iter().map(|(number, _)| *number).collect()
    }

    #[test]
    fn payload_ancestry_starts_at_a_known_block_or_reports_the_missing_parent() {
        let mut store = SubmittedPayloadStore::default();
        [3, 4, 5, 8].into_iter().for_each(|number| store.insert(payload(number, 1)));
        let path = |tip, known| -> Result<Vec<u64>, B256> {
            let Ok(path) = store.path_to(hash(tip), |at| Ok::<_, Infallible>(*at == hash(known)));
            path.map(|path| path.iter().map(|payload| payload.number).collect())
        };
        assert_eq!(path(5, 2), Ok(vec![3, 4, 5]));
        assert_eq!(path(5, 4), Ok(vec![5]));
        assert_eq!(path(4, 4), Ok(vec![]));
        assert_eq!(path(8, 2), Err(hash(7)));
        assert_eq!(path(9, 2), Err(hash(9)));
    }

    #[test]
    fn lowest_payloads_are_evicted_by_height_count_and_size_limits() {
        let mut store = SubmittedPayloadStore::default();
        let half = ENGINE_SUBMITTED_PAYLOAD_BYTES_MAX / 2;
        [9, 7, 8].into_iter().for_each(|number| store.insert(payload(number, half)));
        assert_eq!(numbers(&store), [8, 9]);
        // Inserted twice, kept once.
        store.insert(payload(9, half));
        assert_eq!((numbers(&store), store.total_bytes), (vec![8, 9], 2 * half));
        store.prune(8 + ENGINE_REORG_BLOCK_COUNT_MAX);
        assert_eq!((numbers(&store), store.total_bytes), (vec![9], half));
        store.prune(9 + ENGINE_REORG_BLOCK_COUNT_MAX);
        assert_eq!((numbers(&store), store.total_bytes), (vec![], 0));
        let last = ENGINE_PAYLOAD_COUNT_MAX as u64 + 3;
        (1..=last).for_each(|number| store.insert(payload(number, 1)));
        assert_eq!(numbers(&store), (4..=last).collect::<Vec<u64>>());
    }
}
