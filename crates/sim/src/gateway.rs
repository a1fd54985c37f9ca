//! Receives raw transactions from clients and forwards them to the leader. The `replica` crate's
//! [`Forwarding`] decides on retries.

use crate::{
    node::{Context, Effect, Node, NodeEvent, Packet},
    producer::Submitter,
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{AdmitBatch, Transaction, limits::LEADER_WAIT_MS};
use blockraft_replica::{Forwarding, SubmitFailure, Verdicts, admission_rules, is_known};
use blockraft_scheduler::{Request, Response};
use blockraft_txpool::{Refusal, decode};
use std::collections::BTreeMap;

/// How long a forwarded batch waits for a response.
const ATTEMPT_MS: u64 = 800;

/// The response to a client for one transaction.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) hash: B256,
    /// When the request reached the gateway.
    pub(crate) asked_at: u64,
    pub(crate) result: Result<(), SubmitFailure>,
}

#[derive(Debug, Default)]
pub(crate) struct Gateway {
    batches: BTreeMap<u64, Batch>,
    /// The batch id of each pending forwarding attempt, by attempt id.
    attempts: BTreeMap<u64, u64>,
    next_batch: u64,
    /// The next attempt id. Ids are never reused, so that a response meant for an earlier process
    /// is recognised.
    next_attempt: u64,
}

impl Gateway {
    /// Returns the empty gateway of the restarted process, which continues the attempt ids.
    pub(crate) fn restart(&self) -> Self {
        Self { next_attempt: self.next_attempt, ..Self::default() }
    }
}

#[derive(Debug)]
struct Batch {
    transactions: Vec<Transaction>,
    asked_at: u64,
    forwarding: Forwarding,
}

impl Node {
    /// Handles raw transactions from a client.
    pub(crate) fn on_raw_transactions(
        &mut self,
        raw_transactions: &[Bytes],
        ctx: &mut Context<'_>,
    ) {
        let mut rules = admission_rules(&self.chain);
        // The workload's signatures name their senders.
        rules.chain.any_sender = true;
        let mut transactions = Vec::new();
        for raw in raw_transactions {
            match decode(raw, &rules) {
                Ok(tx) if is_known(&self.chain, tx.tx_hash()) => {
                    let hash = *tx.tx_hash();
                    let requested_at = ctx.now;
                    ctx.out.push(Effect::Answer(Answer {
                        hash,
                        asked_at: requested_at,
                        result: Ok(()),
                    }));
                }
                Ok(tx) => transactions.push(tx),
                Err(error) => ctx.observer.fail("workload", error.to_string()),
            }
        }
        if !transactions.is_empty() {
            let batch = self.gateway.next_batch;
            self.gateway.next_batch += 1;
            let requested_at = ctx.now;
            let forwarding = Forwarding::default();
            self.gateway
                .batches
                .insert(batch, Batch { transactions, asked_at: requested_at, forwarding });
            self.offer(batch, ctx);
        }
        self.flush(ctx);
    }

    /// Sends the batch once to the leader that this node knows of.
    pub(crate) fn offer(&mut self, batch: u64, ctx: &mut Context<'_>) {
        let Some(Batch { transactions, .. }) = self.gateway.batches.get(&batch) else { return };
        let transactions = transactions.clone();
        let attempt = self.gateway.next_attempt;
        self.gateway.next_attempt += 1;
        self.gateway.attempts.insert(attempt, batch);
        match self.raft.leader() {
            None => self.finish(attempt, Err(Refusal::NotLeader { leader: None }), ctx),
            Some(id) if id == self.id => {
                self.on_submission(transactions, Submitter::Own { attempt }, ctx);
            }
            Some(to) => {
                let request = Request::Submit(AdmitBatch { transactions }).encode();
                ctx.out.push(Effect::Send { to, packet: Packet::Submit { attempt, request } });
                ctx.schedule(ATTEMPT_MS..=ATTEMPT_MS, NodeEvent::AttemptTimeout { attempt });
            }
        }
    }

    pub(crate) fn on_attempt_timeout(&mut self, attempt: u64, ctx: &mut Context<'_>) {
        self.finish(attempt, Err(Refusal::OutcomeUnknown), ctx);
    }

    pub(crate) fn on_answer(&mut self, attempt: u64, response: &[u8], ctx: &mut Context<'_>) {
        match Response::decode(response) {
            Ok(Response::Verdicts(verdicts)) => self.finish(attempt, Ok(verdicts), ctx),
            Ok(Response::Refused(refusal)) => self.finish(attempt, Err(refusal), ctx),
            other => ctx.observer.fail("wire", format!("verdicts arrived as {other:?}")),
        }
    }

    pub(crate) fn finish(&mut self, attempt: u64, verdicts: Verdicts, ctx: &mut Context<'_>) {
        let Some(id) = self.gateway.attempts.remove(&attempt) else { return };
        let Some(mut batch) = self.gateway.batches.remove(&id) else { return };
        let Batch { ref transactions, asked_at: requested_at, ref mut forwarding } = batch;
        let is_overdue = ctx.now >= requested_at + LEADER_WAIT_MS;
        match forwarding.on_response(&self.chain, transactions, verdicts, is_overdue) {
            Some(results) => {
                let hashes = transactions.iter().map(|tx| *tx.tx_hash());
                let to_response = |(hash, result)| {
                    Effect::Answer(Answer { hash, asked_at: requested_at, result })
                };
                ctx.out.extend(hashes.zip(results).map(to_response));
            }
            None => {
                self.gateway.batches.insert(id, batch);
                ctx.schedule(25..=50, NodeEvent::Offer { batch: id });
            }
        }
    }
}
