//! The recent failed gas estimates of a development chain. Clients do not send a transaction whose
//! estimate fails, so the failure has no hash by which to look it up.
//!
//! Each member keeps those that it has served in memory, and a listing collects them from all.

use super::{RpcApi, forked_state_reads::has_guessed_base_value};
use crate::error::{RpcError, RpcErrorKind};
use alloy_primitives::{Address, Bytes, U256};
use alloy_rpc_types_eth::TransactionRequest;
use blockraft_primitives::limits::{FAILED_ESTIMATE_COUNT_MAX, FAILED_ESTIMATE_FIELD_BYTES_MAX};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::{collections::VecDeque, time::Duration};

/// The message that asks another member for its failed estimates.
pub(crate) const FAILED_ESTIMATES_PEER_REQUEST: &str = r#""failedEstimates""#;
/// How long a listing waits for another member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// The fields of a transaction request that a failed estimate shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EstimatedCall {
    from: Option<Address>,
    to: Option<Address>,
    value: U256,
    input: Bytes,
}

impl From<&TransactionRequest> for EstimatedCall {
    /// Shares the input with the request, so its cost does not depend on the request's size.
    fn from(request: &TransactionRequest) -> Self {
        Self {
            from: request.from,
            to: request.to.and_then(|kind| kind.to().copied()),
            value: request.value.unwrap_or_default(),
            input: request.input.input().cloned().unwrap_or_default(),
        }
    }
}

/// A call whose estimate has failed, once or several times in the same way.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FailedEstimate {
    call: EstimatedCall,
    /// The message of the RPC error.
    error: String,
    /// The revert data; empty for any other failure.
    output: Bytes,
    /// Whether the end of the input or of the revert data was dropped.
    is_truncated: bool,
    count: u64,
    /// The time of the latest failure.
    unix_ms: u64,
    /// The member that served the latest failure.
    node_id: u64,
}

impl FailedEstimate {
    fn new(call: EstimatedCall, error: &RpcError, unix_ms: u64, node_id: u64) -> Self {
        let output: &[u8] = match error.kind() {
            RpcErrorKind::Revert(output) => output,
            _ => &[],
        };
        let message = error.to_string();
        // A slice of `Bytes` would keep the whole allocation alive.
        let copy_start = |data: &[u8]| {
            Bytes::copy_from_slice(&data[..data.len().min(FAILED_ESTIMATE_FIELD_BYTES_MAX)])
        };
        Self {
            is_truncated: call.input.len().max(output.len()) > FAILED_ESTIMATE_FIELD_BYTES_MAX,
            call: EstimatedCall { input: copy_start(&call.input), ..call },
            error: message[..message.floor_char_boundary(FAILED_ESTIMATE_FIELD_BYTES_MAX)].into(),
            output: copy_start(output),
            count: 1,
            unix_ms,
            node_id,
        }
    }
}

/// The latest failed estimates of one chain, newest first.
#[derive(Debug, Default)]
pub(crate) struct FailedEstimateLog {
    /// The index of the Raft log entry that last reset the chain.
    reset_log_index: u64,
    estimates: VecDeque<FailedEstimate>,
}

impl FailedEstimateLog {
    /// Returns the log, emptied if the chain was reset, because addresses now have other contracts.
    fn since_reset(&mut self, reset_log_index: u64) -> &mut Self {
        if self.reset_log_index != reset_log_index {
            *self = Self { reset_log_index, estimates: VecDeque::new() };
        }
        self
    }

    /// Adds the newest failure. It replaces an equal one, so a wallet that polls evicts no others.
    fn push(&mut self, mut estimate: FailedEstimate) {
        let equal = self.estimates.iter().position(|it| {
            it.call == estimate.call && it.error == estimate.error && it.output == estimate.output
        });
        if let Some(earlier) = equal.and_then(|position| self.estimates.remove(position)) {
            estimate.count += earlier.count;
        }
        self.estimates.push_front(estimate);
        self.estimates.truncate(FAILED_ESTIMATE_COUNT_MAX);
    }
}

/// The result of `blockraft_failedEstimates`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterFailedEstimates {
    estimates: VecDeque<FailedEstimate>,
    /// The members that did not respond.
    missing_members: Vec<u64>,
}

impl RpcApi {
    /// Retains a failed estimate, unless it comes from a fork's trial run, which is repeated.
    pub(crate) fn record_failed_estimate(&self, call: EstimatedCall, error: &RpcError) {
        if let Some(chain) = &self.dev_chain_backend
            && !has_guessed_base_value()
        {
            let node_id = self.cluster_status.borrow().node_id;
            let estimate = FailedEstimate::new(call, error, chain.now_ms(), node_id);
            let reset = self.store.development_state().reset_log_index;
            self.failed_estimates.lock().since_reset(reset).push(estimate);
        }
    }

    /// Returns the failed estimates that this member has served, oldest first.
    pub(crate) fn local_failed_estimates(&self) -> Vec<FailedEstimate> {
        let reset = self.store.development_state().reset_log_index;
        self.failed_estimates.lock().since_reset(reset).estimates.iter().rev().cloned().collect()
    }

    /// Collects the latest failed estimates of all members.
    pub async fn collect_failed_estimates(&self) -> ClusterFailedEstimates {
        let status = self.cluster_status();
        let mut others: Vec<u64> = status.members.iter().map(|member| member.id).collect();
        others.retain(|id| *id != status.node_id);
        let responses = join_all(others.iter().map(|id| self.failed_estimates_of(*id))).await;

        let mut estimates = self.local_failed_estimates();
        let mut missing_members = Vec::new();
        for (id, response) in others.into_iter().zip(responses) {
            match response {
                Some(served) => estimates.extend(served),
                None => missing_members.push(id),
            }
        }

        estimates.sort_by_key(|estimate| estimate.unix_ms);
        let mut merged = FailedEstimateLog::default();
        estimates.into_iter().for_each(|estimate| merged.push(estimate));
        ClusterFailedEstimates { estimates: merged.estimates, missing_members }
    }

    async fn failed_estimates_of(&self, member: u64) -> Option<Vec<FailedEstimate>> {
        let response = self.backend.forward_to_member(member, FAILED_ESTIMATES_PEER_REQUEST.into());
        serde_json::from_str(&tokio::time::timeout(MEMBER_TIMEOUT, response).await.ok()??).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_bounded_counts_repeats_and_ends_with_its_chain() {
        let large = Bytes::from(vec![1; FAILED_ESTIMATE_FIELD_BYTES_MAX + 1]);
        let failure = |value: usize, error: RpcError| {
            let call = EstimatedCall {
                value: U256::from(value),
                input: large.clone(),
                ..EstimatedCall::default()
            };
            FailedEstimate::new(call, &error, 0, 1)
        };
        let mut log = FailedEstimateLog::default();
        for value in (0..=FAILED_ESTIMATE_COUNT_MAX).chain([5, 5]) {
            log.since_reset(1).push(failure(value, RpcError::revert(&large)));
        }

        assert_eq!(log.estimates.len(), FAILED_ESTIMATE_COUNT_MAX);
        assert_eq!(log.estimates.back().unwrap().call.value, U256::ONE);
        let newest = &log.estimates[0];
        assert_eq!(
            (newest.call.value, newest.count, newest.is_truncated),
            (U256::from(5), 3, true)
        );
        assert_eq!([newest.call.input.len(), newest.output.len()], [large.len() - 1; 2]);
        assert!(failure(0, RpcError::server("€".repeat(large.len()))).error.len() < large.len());
        assert!(log.since_reset(2).estimates.is_empty());
    }
}
