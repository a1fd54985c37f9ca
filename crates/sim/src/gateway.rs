//! Receives raw transactions from clients and forwards them to the leader, as `node/src/blocks/gateway.rs` does.

use crate::{
    node::{ClientAnswer, Context, Effect, Node, NodeEvent, Packet},
    producer::{Submitter, Verdicts},
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{AdmitBatch, Transaction, limits::LEADER_WAIT_MS};
use blockraft_protocol::{PoolError, Refusal, Request, Response, decode};
use std::collections::BTreeMap;

/// How long a forwarded batch waits for a response.
const ATTEMPT_MS: u64 = 800;

#[derive(Debug, Default)]
pub(crate) struct Gateway {
    batches: BTreeMap<u64, Batch>,
    /// The batch of each attempt.
    attempts: BTreeMap<u64, u64>,
    next_batch: u64,
    /// The next attempt id. Ids are never reused, so that a response meant for an earlier process is recognised.
    next_attempt: u64,
}

impl Gateway {
    /// The gateway of the next process on this machine.
    pub(crate) fn restart(&self) -> Self {
        Self { next_attempt: self.next_attempt, ..Self::default() }
    }
}

#[derive(Debug)]
struct Batch {
    transactions: Vec<Transaction>,
    deadline: u64,
}

impl Node {
    /// Handles raw transactions from a client.
    pub(crate) fn on_raw_transactions(&mut self, raws: &[Bytes], ctx: &mut Context<'_>) {
        let mut rules = self.chain.rules();
        // The workload's signatures name their senders.
        rules.chain.any_sender = true;
        let mut transactions = Vec::new();
        for raw in raws {
            match decode(raw, &rules) {
                Ok(tx) if self.chain.is_known(tx.tx_hash()) => {
                    answer(*tx.tx_hash(), ClientAnswer::Taken, ctx);
                }
                Ok(tx) => transactions.push(tx),
                Err(error) => ctx.observer.fail("workload", error.to_string()),
            }
        }
        if !transactions.is_empty() {
            let batch = self.gateway.next_batch;
            self.gateway.next_batch += 1;
            let deadline = ctx.now + LEADER_WAIT_MS;
            self.gateway.batches.insert(batch, Batch { transactions, deadline });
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
        let Some(batch) = self.gateway.batches.get(&id) else { return };
        match verdicts {
            Ok(verdicts) => {
                let batch = self.gateway.batches.remove(&id).expect("it was just there");
                self.answer_all(&batch.transactions, verdicts, ctx);
            }
            Err(Refusal::NotLeader { .. } | Refusal::OutcomeUnknown)
                if ctx.now < batch.deadline =>
            {
                ctx.schedule(25..=50, NodeEvent::Offer { batch: id });
            }
            Err(_) => {
                let batch = self.gateway.batches.remove(&id).expect("it was just there");
                for hash in batch.transactions.iter().map(|tx| *tx.tx_hash()) {
                    let known = self.chain.is_known(&hash);
                    let told = if known { ClientAnswer::Taken } else { ClientAnswer::TryAgain };
                    answer(hash, told, ctx);
                }
            }
        }
    }

    fn answer_all(
        &self,
        transactions: &[Transaction],
        verdicts: Vec<Result<(), PoolError>>,
        ctx: &mut Context<'_>,
    ) {
        for (tx, verdict) in transactions.iter().zip(verdicts) {
            let hash = *tx.tx_hash();
            let told = match verdict {
                Ok(()) | Err(PoolError::AlreadyKnown) => ClientAnswer::Taken,
                Err(error) => ClientAnswer::Refused(error),
            };
            answer(hash, told, ctx);
        }
    }
}

fn answer(hash: B256, answer: ClientAnswer, ctx: &mut Context<'_>) {
    ctx.out.push(Effect::Answer { hash, answer });
}
