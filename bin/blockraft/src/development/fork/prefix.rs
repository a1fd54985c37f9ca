//! A fork at a transaction: its first local block has the transactions of the other chain's block up to that one.

use alloy_consensus::Header;
use alloy_primitives::{B256, U64};
use alloy_rpc_types_eth::Transaction as RpcTransaction;
use anyhow::{Context, ensure};
use blockraft_execution::{BlockAttributes, build_block};
use blockraft_fork::{Base, Trial, Upstream};
use blockraft_primitives::{
    AccountChange, AccountDiff, AccountEdit, ClusterGenesis, DiffIndex, DiffLayer, LayeredState,
    RestoredBlock, Settings, SettingsRecord, StateReader, Transaction, encode_receipts,
    encode_transactions,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;

/// The beginning of a block of the other chain.
#[derive(Debug)]
pub(crate) struct Prefix {
    pub(super) header: Header,
    transactions: Vec<Transaction>,
}

impl Prefix {
    pub(super) async fn fetch(upstream: &Upstream, hash: B256) -> anyhow::Result<Self> {
        let found: Value = upstream.request("eth_getTransactionByHash", json!([hash])).await?;
        ensure!(!found.is_null(), "{} does not have transaction {hash}", upstream.host());
        let number =
            U64::deserialize(&found["blockNumber"]).ok().filter(|number| !number.is_zero());
        let number = number.with_context(|| format!("transaction {hash} is in no block yet"))?;
        let block: Value = upstream.request("eth_getBlockByNumber", json!([number, true])).await?;
        let all = block["transactions"].as_array().map_or(&[][..], Vec::as_slice);
        let count = 1 + all
            .iter()
            .position(|tx| tx["hash"] == found["hash"])
            .context("the chain was reorganised meanwhile")?;
        let parse = |tx: &Value| {
            let parsed = RpcTransaction::deserialize(tx).with_context(|| {
                format!("cannot fork at a transaction: {} of its block has type {}, which Ethereum lacks; use --fork-block-number", tx["hash"], tx["type"])
            });
            parsed.map(|tx: RpcTransaction| Arc::new(tx.inner))
        };
        let transactions = all[..count].iter().map(parse).collect::<anyhow::Result<_>>()?;
        Ok(Self {
            header: Header::deserialize(&block)
                .context("the transaction's block has no header of Ethereum's kind")?,
            transactions,
        })
    }

    /// Executes the transactions on the fork's first state. Blocking.
    pub(crate) fn execute(
        &self,
        genesis: &ClusterGenesis,
        base: &Base,
    ) -> anyhow::Result<RestoredBlock> {
        let Self { header, transactions } = self;
        let attributes = BlockAttributes {
            timestamp: header.timestamp,
            fee_recipient: header.beneficiary,
            gas_limit: header.gas_limit,
            exact_gas_limit: true,
            prev_randao: header.mix_hash,
            parent_beacon_block_root: header.parent_beacon_block_root,
            base_fee: header.base_fee_per_gas,
            ..BlockAttributes::default()
        };
        let settings = Settings::new(genesis, SettingsRecord::default())?;
        // They were signed for the other chain, whatever id the fork has.
        let mut spec = settings.spec().as_ref().clone();
        spec.chain_id = base.origin().chain_id;
        let local = DiffLayer {
            diff: Arc::new(DiffIndex::new(&genesis.state())),
            block: (genesis.header.number, genesis.hash()),
        };
        let built = Trial::repeat(base, |trial| {
            build_block(
                &spec,
                &LayeredState { base: trial, layers: vec![local.clone()] },
                &genesis.header,
                &attributes,
                transactions,
            )
        })??;
        let left_out = (0..transactions.len()).find(|index| !built.included.contains(index));
        if let Some(index) = left_out {
            anyhow::bail!(
                "cannot fork at a transaction: {} of its block cannot be run here",
                transactions[index].tx_hash()
            );
        }
        let after = DiffIndex::new(&built.diff);
        let edits = built.diff.accounts.iter().map(|change| edit(change, &after, base));
        Ok(RestoredBlock {
            edits: edits.collect(),
            transactions: encode_transactions(&built.transactions).into(),
            receipts: encode_receipts(&built.receipts).into(),
            header: built.header,
        })
    }
}

fn edit(change: &AccountDiff, after: &DiffIndex, base: &Base) -> AccountEdit {
    let storage = change.storage.iter().map(|slot| (slot.slot, slot.value)).collect();
    let edit = AccountEdit { address: change.address, storage, ..AccountEdit::default() };
    let account = match change.change {
        AccountChange::Unchanged => return edit,
        AccountChange::Deleted => Default::default(),
        AccountChange::Set(account) => account,
    };
    let code = match account.has_code() {
        true => {
            after.code(&account.code_hash).cloned().or_else(|| base.code(account.code_hash).ok())
        }
        false => Some(Default::default()),
    };
    AccountEdit { nonce: Some(account.nonce), balance: Some(account.balance), code, ..edit }
}
