//! A fork at a transaction: its first local block has the transactions of the other chain's block
//! up to that one.

use crate::development::anvil::set_forks;
use alloy_consensus::Header;
use alloy_primitives::{B256, U64, U256};
use alloy_rpc_types_eth::Transaction as RpcTransaction;
use anyhow::{Context, ensure};
use blockraft_execution::{BlockAttributes, build_block, next_header};
use blockraft_primitives::{
    AccountChange, AccountDiff, AccountEdit, ChainSpec, ClusterGenesis, DiffIndex, DiffLayer,
    Hardfork, LayeredState, RestoredBlock, Settings, SettingsRecord, StateReader, Transaction,
    encode_receipts, encode_transactions,
};
use blockraft_upstream::{Base, BlockRules, Trial, Upstream};
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;

/// The beginning of a block of the other chain.
#[derive(Debug)]
pub(crate) struct Prefix {
    pub(super) header: Header,
    transactions: Vec<Transaction>,
    /// The newest hard fork that the block is known to have on its chain.
    hardfork: Hardfork,
}

impl Prefix {
    pub(super) async fn fetch(upstream: &Upstream, hash: B256) -> anyhow::Result<Self> {
        let found: Value = upstream.request("eth_getTransactionByHash", json!([hash])).await?;
        ensure!(!found.is_null(), "{} does not have transaction {hash}", upstream.host());
        let number =
            U64::deserialize(&found["blockNumber"]).ok().filter(|number| !number.is_zero());
        let number = number
            .with_context(|| format!("transaction {hash} has not been included in a block yet"))?;
        let block: Value = upstream.request("eth_getBlockByNumber", json!([number, true])).await?;
        let all = block["transactions"].as_array().map_or(&[][..], Vec::as_slice);
        let count = 1 + all
            .iter()
            .position(|tx| tx["hash"] == found["hash"])
            .context("the upstream chain was reorganised while the transaction's block was being fetched: try again")?;
        let parse = |tx: &Value| {
            let parsed = RpcTransaction::deserialize(tx).with_context(|| {
                format!("cannot fork at a transaction: transaction {} in the same block has type {}, which \
                     Ethereum does not support; use --fork-block-number", tx["hash"], tx["type"])
            });
            parsed.map(|tx: RpcTransaction| Arc::new(tx.inner))
        };
        let transactions = all[..count].iter().map(parse).collect::<anyhow::Result<_>>()?;
        Ok(Self {
            header: Header::deserialize(&block)
                .context("the header of the transaction's block is not in Ethereum's format")?,
            transactions,
            hardfork: BlockRules::fork_of_header(&block).unwrap_or(Hardfork::Frontier),
        })
    }

    /// Raises the block's hard fork to that of its parent.
    pub(super) fn with_parent_rules(self, parent: Hardfork) -> Self {
        Self { hardfork: self.hardfork.max(parent), ..self }
    }

    /// Returns the other chain's id and its rules at this block, whatever flags the fork has.
    fn rules(&self, genesis: &ClusterGenesis, chain_id: u64) -> anyhow::Result<ChainSpec> {
        // The block may be the first of a hard fork that adds no header field.
        let scheduled = BlockRules::scheduled_fork(chain_id, self.header.timestamp);
        let mut theirs = genesis.to_genesis();
        theirs.config.chain_id = chain_id;
        set_forks(
            &mut theirs.config,
            scheduled.map_or(self.hardfork, |fork| fork.max(self.hardfork)),
        );
        Ok(Settings::new(&ClusterGenesis::new(theirs)?, SettingsRecord::default())?
            .spec()
            .as_ref()
            .clone())
    }

    /// Executes the transactions under the other chain's rules, on the fork's first state.
    /// Blocking.
    pub(crate) fn execute(
        &self,
        genesis: &ClusterGenesis,
        base: &Base,
    ) -> anyhow::Result<RestoredBlock> {
        let Self { header, transactions, .. } = self;
        let attributes = BlockAttributes {
            timestamp: header.timestamp,
            fee_recipient: header.beneficiary,
            gas_limit: header.gas_limit,
            exact_gas_limit: true,
            difficulty: Some(header.difficulty),
            prev_randao: header.mix_hash,
            parent_beacon_block_root: header.parent_beacon_block_root,
            base_fee: header.base_fee_per_gas,
            slot_number: header.slot_number,
            ..BlockAttributes::default()
        };
        let spec = self.rules(genesis, base.origin().chain_id)?;
        let local = DiffLayer {
            diff: Arc::new(DiffIndex::new(&genesis.state())),
            block: (genesis.header.number, genesis.hash()),
        };
        let built = Trial::of_block(base, transactions.len()).repeat(|trial| {
            let state = LayeredState { base: trial, layers: vec![local.clone()] };
            build_block(&spec, &state, &genesis.header, &attributes, transactions)
        })??;
        let theirs = &built.header;
        let hardfork = spec.fork_of(&built.header);
        if let Some(index) = (0..transactions.len()).find(|index| !built.included.contains(index)) {
            anyhow::bail!(
                "cannot fork at a transaction: transaction {} in the same block is invalid under the rules of {hardfork}",
                transactions[index].tx_hash()
            );
        }
        let after = DiffIndex::new(&built.diff);
        let mut edits: Vec<_> =
            built.diff.accounts.iter().map(|change| edit(change, &after, base)).collect();
        // The miner is paid only at the end of the block.
        if let Some(miner) = edits.iter_mut().find(|edit| edit.address == header.beneficiary) {
            let reward = block_reward(hardfork);
            miner.balance = miner.balance.map(|balance| balance.saturating_sub(reward));
        }
        let own_spec = Settings::new(genesis, SettingsRecord::default())?.spec().clone();
        let own = next_header(&own_spec, &genesis.header, &attributes);
        Ok(RestoredBlock {
            // The header has the fields of this chain's rules.
            header: Header {
                transactions_root: theirs.transactions_root,
                receipts_root: theirs.receipts_root,
                logs_bloom: theirs.logs_bloom,
                gas_used: theirs.gas_used,
                blob_gas_used: own.blob_gas_used.map(|_| theirs.blob_gas_used.unwrap_or(0)),
                ..own
            },
            edits,
            transactions: encode_transactions(&built.transactions).into(),
            receipts: encode_receipts(&built.receipts).into(),
        })
    }
}

/// Returns the reward for a block without ommers, in wei (EIP-649, EIP-1234, EIP-3675).
fn block_reward(fork: Hardfork) -> U256 {
    let ether: u64 = match fork {
        fork if fork >= Hardfork::Paris => 0,
        fork if fork >= Hardfork::Constantinople => 2,
        Hardfork::Byzantium => 3,
        _ => 5,
    };
    U256::from(ether * 1_000_000_000_000_000_000)
}

fn edit(change: &AccountDiff, after: &DiffIndex, base: &Base) -> AccountEdit {
    let storage = change.storage.iter().map(|slot| (slot.slot, slot.value)).collect();
    let edit = AccountEdit { address: change.address, storage, ..AccountEdit::default() };
    let account = match change.change {
        AccountChange::Unchanged => return edit,
        AccountChange::Deleted => Default::default(),
        AccountChange::Set(account) => account,
    };
    let code = if account.has_code() {
        after.code(&account.code_hash).cloned().or_else(|| base.code(account.code_hash).ok())
    } else {
        Some(Default::default())
    };
    AccountEdit { nonce: Some(account.nonce), balance: Some(account.balance), code, ..edit }
}
