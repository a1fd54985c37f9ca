//! Receives raw transactions from clients and forwards them to the leader. The `replica` crate's
//! [`TxForwardingRetryState`] decides on retries.

use super::{
    NodeEventContext, SimulatedNode, SimulatedNodeEffect, SimulatedNodeEvent, SimulatedPeerPacket,
    block_production::TxBatchOrigin,
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{Transaction, TxAdmissionBatch, limits::NO_LEADER_TIMEOUT_MS};
use blockraft_replica::{
    PeerRequest, PeerResponse, TxBatchAdmissionResponse, TxForwardingRetryState,
    TxSubmissionFailure, current_tx_admission_rules, is_transaction_known,
};
use blockraft_txpool::{TxBatchRefusal, decode_raw_transaction};
use std::collections::BTreeMap;

/// How long a transaction batch that was forwarded to the leader waits for a response.
const FORWARD_ATTEMPT_TIMEOUT_MS: u64 = 800;

/// The response to a client for one transaction.
#[derive(Debug)]
pub(crate) struct ClientTxResponse {
    pub(crate) hash: B256,
    /// The simulated time at which the client's request reached the node.
    pub(crate) requested_at: u64,
    pub(crate) result: Result<(), TxSubmissionFailure>,
}

#[derive(Debug, Default)]
pub(crate) struct SimulatedGateway {
    batches: BTreeMap<u64, PendingGatewayBatch>,
    /// The batch id of each pending attempt to forward transactions to the leader, by attempt id.
    attempts: BTreeMap<u64, u64>,
    next_batch_id: u64,
    /// The id of the next attempt to forward a batch to the leader. Ids are never reused, so that a
    /// response meant for an earlier process is recognised.
    next_attempt_id: u64,
}

impl SimulatedGateway {
    /// Returns the transaction gateway of a restarted process: it has no batches, and continues the
    /// attempt ids.
    pub(crate) fn after_restart(&self) -> Self {
        Self { next_attempt_id: self.next_attempt_id, ..Self::default() }
    }
}

#[derive(Debug)]
struct PendingGatewayBatch {
    transactions: Vec<Transaction>,
    requested_at: u64,
    forwarding: TxForwardingRetryState,
}

impl SimulatedNode {
    /// Handles raw transactions from a client.
    pub(crate) fn on_raw_transactions(
        &mut self,
        raw_transactions: &[Bytes],
        ctx: &mut NodeEventContext<'_>,
    ) {
        let mut rules = current_tx_admission_rules(&self.chain);
        // The workload's signatures name their senders.
        rules.chain_rules.skips_sender_checks = true;
        let mut transactions = Vec::new();
        for raw in raw_transactions {
            match decode_raw_transaction(raw, &rules) {
                Ok(tx) if is_transaction_known(&self.chain, tx.tx_hash()) => {
                    let hash = *tx.tx_hash();
                    let requested_at = ctx.now;
                    ctx.effects.push(SimulatedNodeEffect::RespondToClient(ClientTxResponse {
                        hash,
                        requested_at,
                        result: Ok(()),
                    }));
                }
                Ok(tx) => transactions.push(tx),
                Err(error) => ctx.observer.record_violation("workload", error.to_string()),
            }
        }
        if !transactions.is_empty() {
            let batch = self.gateway.next_batch_id;
            self.gateway.next_batch_id += 1;
            let requested_at = ctx.now;
            let forwarding = TxForwardingRetryState::default();
            self.gateway
                .batches
                .insert(batch, PendingGatewayBatch { transactions, requested_at, forwarding });
            self.forward_batch(batch, ctx);
        }
        self.process_raft_outputs(ctx);
    }

    /// Sends a transaction batch once to the leader that this node knows of.
    pub(crate) fn forward_batch(&mut self, batch: u64, ctx: &mut NodeEventContext<'_>) {
        let Some(PendingGatewayBatch { transactions, .. }) = self.gateway.batches.get(&batch)
        else {
            return;
        };
        let transactions = transactions.clone();
        let attempt = self.gateway.next_attempt_id;
        self.gateway.next_attempt_id += 1;
        self.gateway.attempts.insert(attempt, batch);
        match self.raft.leader() {
            None => self.finish_forward_attempt(
                attempt,
                Err(TxBatchRefusal::NotLeader { leader: None }),
                ctx,
            ),
            Some(id) if id == self.id => {
                self.on_submission(transactions, TxBatchOrigin::Local { attempt }, ctx);
            }
            Some(to) => {
                let request =
                    PeerRequest::SubmitTransactions(TxAdmissionBatch { transactions }).encode();
                ctx.send(to, SimulatedPeerPacket::SubmitRequest { attempt, request });
                ctx.schedule_after(
                    FORWARD_ATTEMPT_TIMEOUT_MS,
                    SimulatedNodeEvent::ForwardTimeout { attempt },
                );
            }
        }
    }

    pub(crate) fn on_forward_timeout(&mut self, attempt: u64, ctx: &mut NodeEventContext<'_>) {
        self.finish_forward_attempt(attempt, Err(TxBatchRefusal::OutcomeUnknown), ctx);
    }

    pub(crate) fn on_forward_response(
        &mut self,
        attempt: u64,
        response: &[u8],
        ctx: &mut NodeEventContext<'_>,
    ) {
        match PeerResponse::decode(&response.to_vec().into()) {
            Ok(PeerResponse::AdmissionVerdicts(verdicts)) => {
                self.finish_forward_attempt(attempt, Ok(verdicts), ctx)
            }
            Ok(PeerResponse::Refused(refusal)) => {
                self.finish_forward_attempt(attempt, Err(refusal), ctx)
            }
            other => {
                ctx.observer.record_violation("wire", format!("verdicts arrived as {other:?}"))
            }
        }
    }

    pub(crate) fn finish_forward_attempt(
        &mut self,
        attempt: u64,
        verdicts: TxBatchAdmissionResponse,
        ctx: &mut NodeEventContext<'_>,
    ) {
        let Some(id) = self.gateway.attempts.remove(&attempt) else { return };
        let Some(mut batch) = self.gateway.batches.remove(&id) else { return };
        let PendingGatewayBatch { ref transactions, requested_at, ref mut forwarding } = batch;
        let is_overdue = ctx.now >= requested_at + NO_LEADER_TIMEOUT_MS;
        match forwarding.on_response(&self.chain, transactions, verdicts, is_overdue) {
            Some(results) => {
                let hashes = transactions.iter().map(|tx| *tx.tx_hash());
                let to_response = |(hash, result)| {
                    SimulatedNodeEffect::RespondToClient(ClientTxResponse {
                        hash,
                        requested_at,
                        result,
                    })
                };
                ctx.effects.extend(hashes.zip(results).map(to_response));
            }
            None => {
                self.gateway.batches.insert(id, batch);
                ctx.schedule(25..=50, SimulatedNodeEvent::RetryForward { batch: id });
            }
        }
    }
}
