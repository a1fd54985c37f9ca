//! Prefetches the upstream state that transactions read on a fork before they are admitted, so that
//! block building need not wait.

use crate::{
    context::{RpcApi, forked_state_reads::ForkPrefetchScope},
    methods::eth::call_simulation::CallSimulation,
};
use alloy_consensus::{Transaction as _, TxEnvelope, transaction::SignerRecoverable};
use alloy_eips::{BlockId, Decodable2718};
use alloy_primitives::{Address, Bytes};
use alloy_rpc_types_eth::TransactionRequest;
use blockraft_primitives::{StateReadError, impersonated_sender};
use blockraft_upstream::{
    ForkBackend, SpeculativeForkStateReader, UpstreamCallBudget, UpstreamStateKey,
};
use futures::future::join_all;
use std::sync::Arc;

impl RpcApi {
    /// On a forked chain, fetches from the upstream node the state that submitted raw transactions
    /// read. Fails if a sender cannot be fetched, because admission needs it. A transaction that
    /// lacks any other value is admitted, and waits in the pool.
    pub(crate) async fn prefetch_upstream_state(
        self: &Arc<Self>,
        base: &ForkBackend,
        raw: &[Bytes],
    ) -> Result<(), StateReadError> {
        let raw = raw.to_vec();
        let decoded = self
            .workers
            .run_read(move || Ok(raw.iter().filter_map(decode_with_sender).collect::<Vec<_>>()));
        let transactions = decoded.await.unwrap_or_default();
        let signers_of = |(sender, tx): &(Address, TxEnvelope)| {
            let authorities = tx
                .authorization_list()
                .into_iter()
                .flatten()
                .filter_map(|auth| auth.recover_authority().ok());
            authorities.chain([*sender]).collect::<Vec<_>>()
        };
        transactions.iter().for_each(|(_, tx)| base.record_local_transaction(*tx.tx_hash()));
        let senders =
            self.store.accounts_without_local_state(transactions.iter().flat_map(signers_of));
        let senders =
            base.fetch(senders.into_iter().map(UpstreamStateKey::Account).collect::<Vec<_>>());
        let (senders, trials) = tokio::join!(
            senders,
            join_all(
                transactions
                    .iter()
                    .map(|(sender, tx)| self.prefetch_transaction_reads(base, *sender, tx))
            )
        );
        trials.into_iter().try_fold(senders?, |(), trial| trial)?;
        base.wait_until_replicated().await
    }

    /// Executes a transaction in the next block to find and fetch the fork's upstream values that
    /// it reads. Fails only if the client's fetch budget is exhausted, because the builder would
    /// otherwise fetch on that client's behalf.
    async fn prefetch_transaction_reads(
        self: &Arc<Self>,
        base: &ForkBackend,
        sender: Address,
        tx: &TxEnvelope,
    ) -> Result<(), StateReadError> {
        let request = TransactionRequest {
            from: Some(sender),
            to: Some(tx.kind()),
            gas: Some(tx.gas_limit()),
            value: Some(tx.value()),
            input: tx.input().clone().into(),
            authorization_list: tx.authorization_list().map(<[_]>::to_vec),
            ..TransactionRequest::default()
        };
        let run = |trial| {
            let api = self.clone();
            let request = request.clone();
            self.workers.run_call(move |cancel| {
                let _scope = ForkPrefetchScope::enter(trial);
                let mut simulation = CallSimulation::for_transaction(
                    &api,
                    BlockId::latest(),
                    &request,
                    (None, None),
                    cancel,
                )?;
                simulation.build_tx_env(request).map(|tx| drop(simulation.run(tx)))
            })
        };
        let trial = SpeculativeForkStateReader::new(base);
        loop {
            // Whether the transaction succeeds does not matter here.
            let _ = run(trial.clone()).await;
            let missing = trial.take_missing_keys();
            match base.fetch_speculated_keys(&missing).await {
                Ok(()) if missing.is_empty() => return Ok(()),
                Ok(()) => {}
                Err(error) if UpstreamCallBudget::is_exhausted() => return Err(error),
                Err(error) => {
                    base.defer_sender_transactions(sender, missing, &error);
                    return Ok(());
                }
            }
        }
    }
}

/// Decodes a transaction and recovers its sender. Returns `None` for invalid bytes, for which the
/// gateway reports the error.
pub(crate) fn decode_with_sender(raw: &Bytes) -> Option<(Address, TxEnvelope)> {
    let tx = TxEnvelope::decode_2718_exact(raw).ok()?;
    Some((impersonated_sender(tx.signature()).or_else(|| tx.recover_signer().ok())?, tx))
}
