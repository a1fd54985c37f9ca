//! `anvil_dumpState`: the accounts and blocks of the chain in one piece, in anvil's format: JSON, compressed.

use super::saved_state::{
    SavedAccount, SavedBlock, SavedFork, SavedInfo, SavedOutcome, SavedTransaction,
};
use crate::{
    context::{api::Api, convert},
    error::{INTERNAL, RpcError, RpcResult},
};
use alloy_consensus::{Header, Transaction as _};
use alloy_primitives::{Address, B256, Bytes, U64};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, AccountEdit, BaseValue, MemoryState, SealedBlock,
    StateError, StateReader,
    limits::{DEVELOPMENT_DUMP_BYTES_MAX, DEVELOPMENT_SAVED_EMPTY_BLOCK_COUNT_MAX},
};
use flate2::{Compression, write::GzEncoder};
use serde::Serialize;
use serde_json::{Value, json};
use std::{collections::BTreeMap, io::Write};

/// How often the accounts are read while blocks keep coming: the last reading counts.
const READ_COUNT_MAX: usize = 4;
/// Bytes of a fork's base values in a dump. As JSON they take at most half of what can be loaded.
const BASE_BYTES_MAX: usize = DEVELOPMENT_DUMP_BYTES_MAX as usize / 8;

#[derive(Serialize)]
struct Dump {
    block: Value,
    accounts: BTreeMap<Address, SavedAccount<B256>>,
    best_block_number: u64,
    /// The head at least: anvil refuses a state that lacks it.
    blocks: Vec<SavedBlock>,
    transactions: Vec<SavedOutcome>,
    #[serde(rename = "blockraft_fork", skip_serializing_if = "Option::is_none")]
    fork: Option<SavedFork>,
    #[serde(rename = "blockraft_base_values", skip_serializing_if = "Vec::is_empty")]
    base_values: Vec<BaseValue>,
}

pub(super) fn dump(api: &Api) -> RpcResult<Bytes> {
    let dump = api.store.read_stable(|| read(api))?;
    let json = serde_json::to_vec(&dump).map_err(|error| internal_error(&error))?;
    let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
    compressed.write_all(&json).map_err(|error| internal_error(&error))?;
    Ok(compressed.finish().map_err(|error| internal_error(&error))?.into())
}

fn read(api: &Api) -> RpcResult<Dump> {
    let (head, state) = head_and_state(api)?;
    let account = |(address, account): (&Address, &Account)| {
        let slots = state.storage.get(address).into_iter().flatten();
        let storage = slots.map(|(slot, value)| ((*slot).into(), (*value).into())).collect();
        let code = state.codes.get(&account.code_hash).cloned().unwrap_or_default();
        (*address, SavedAccount { nonce: account.nonce, balance: account.balance, code, storage })
    };
    let mut dump = Dump {
        block: block_environment(api, &head),
        accounts: state.accounts.iter().map(account).collect(),
        best_block_number: head.number,
        blocks: Vec::new(),
        transactions: Vec::new(),
        fork: api.fork().map(SavedFork::from),
        base_values: base_values(api)?,
    };
    // The chain of `dev` may be long, and is kept in its data directory.
    let genesis = api.store.genesis().header.number;
    let first = if api.spec().dialect().is_anvil() { genesis } else { head.number };
    for number in first..=head.number {
        let block = api.store.block(number)?.ok_or_else(RpcError::header_not_found)?;
        let is_recent = head.number - number < DEVELOPMENT_SAVED_EMPTY_BLOCK_COUNT_MAX;
        if is_recent || number == first || !block.transactions.is_empty() {
            dump.blocks.push(saved_block(api, &block)?);
            dump.transactions.extend((0..block.transactions.len()).map(|at| outcome(&block, at)));
        }
    }
    Ok(dump)
}

/// Returns the known values of a fork's base, as far as they fit. Codes have the lowest keys, so no account comes without its code.
fn base_values(api: &Api) -> RpcResult<Vec<BaseValue>> {
    let Some(base) = api.fork() else { return Ok(Vec::new()) };
    // Values move from memory to the store, so this order misses none.
    let in_memory = base.in_memory();
    // The store counts its checksums too.
    let mut values = api.store.first_base_values(2 * BASE_BYTES_MAX)?;
    values.extend(in_memory);
    values.sort_by_key(|value| value.key);
    values.dedup_by_key(|value| value.key);
    let mut bytes = 0;
    values.retain(|value| {
        bytes += value.key.len() + value.bytes.len();
        bytes <= BASE_BYTES_MAX
    });
    Ok(values)
}

fn head_and_state(api: &Api) -> RpcResult<(Header, MemoryState)> {
    for _ in 1..READ_COUNT_MAX {
        let (head, state) = (api.store.head(), api.store.dump()?);
        if api.store.head_number() == head.number {
            return Ok((head.into_inner(), state));
        }
    }
    Ok((api.store.head().into_inner(), api.store.dump()?))
}

fn saved_block(api: &Api, block: &SealedBlock) -> RpcResult<SavedBlock> {
    let transactions = block.transactions.iter().map(|tx| SavedTransaction::WithSender {
        transaction: tx.inner().clone(),
        // With a sender here, anvil would give the transaction another hash.
        impersonated_sender: None,
    });
    Ok(SavedBlock {
        header: block.header.inner().clone(),
        transactions: transactions.collect(),
        ommers: Vec::new(),
        withdrawals: block.withdrawals.clone(),
        changes: changes(api, block.number())?,
    })
}

/// Returns the values that a block gave to all that it changed; none if its parent's state is not kept.
fn changes(api: &Api, number: u64) -> Result<Vec<AccountEdit>, StateError> {
    let before = match api.store.reverse_diff(number) {
        Err(StateError::Pruned { .. }) => return Ok(Vec::new()),
        before => before?,
    };
    let view = api.store.view_with(number, None)?;
    let edit = |AccountDiff { address, change, storage, .. }: AccountDiff| {
        let now = view.account(address)?.unwrap_or_default();
        let has_new_code = match change {
            AccountChange::Set(before) => before.code_hash != now.code_hash,
            AccountChange::Deleted => now.has_code(),
            AccountChange::Unchanged => false,
        };
        let code = || if now.has_code() { view.code(now.code_hash) } else { Ok(Bytes::new()) };
        let slots = storage.iter().map(|old| Ok((old.slot, view.storage(address, old.slot)?)));
        Ok(AccountEdit {
            address,
            nonce: Some(now.nonce),
            balance: Some(now.balance),
            code: has_new_code.then(code).transpose()?,
            storage: slots.collect::<Result<_, StateError>>()?,
            ..AccountEdit::default()
        })
    };
    before.accounts.into_iter().map(edit).collect()
}

fn outcome(block: &SealedBlock, index: usize) -> SavedOutcome {
    let (tx, receipt) = (&block.transactions[index], &block.receipts[index]);
    let derived = [
        ("transaction_hash", json!(tx.tx_hash())),
        ("to", json!(tx.to())),
        ("contract_address", json!(tx.is_create().then(|| tx.signer().create(tx.nonce())))),
        ("traces", json!([])),
        ("exit", json!(if receipt.status.coerce_status() { "Stop" } else { "Revert" })),
        ("out", Value::Null),
        ("nonce", json!(tx.nonce())),
        ("gas_used", json!(block.gas_used_by(index))),
    ];
    let derived = derived.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
    SavedOutcome {
        info: SavedInfo { transaction_index: index, from: tx.signer(), derived },
        receipt: convert::consensus_receipt(block, index),
        block_hash: block.hash(),
        block_number: block.number(),
    }
}

/// A header as revm's `BlockEnv`, which anvil saves.
fn block_environment(api: &Api, header: &Header) -> Value {
    let blobs = api.spec().blob_params(header.timestamp).zip(header.excess_blob_gas);
    let blobs = blobs.map(|(params, excess)| {
        let price = u64::try_from(params.calc_blob_fee(excess)).unwrap_or(u64::MAX);
        json!({ "excess_blob_gas": excess, "blob_gasprice": price })
    });
    json!({
        "number": U64::from(header.number),
        "beneficiary": header.beneficiary,
        "timestamp": U64::from(header.timestamp),
        "gas_limit": header.gas_limit,
        "basefee": header.base_fee_per_gas.unwrap_or(0),
        "difficulty": header.difficulty,
        "prevrandao": header.mix_hash,
        "blob_excess_gas_and_price": blobs,
        "slot_num": header.slot_number.unwrap_or(0),
    })
}

fn internal_error(error: &dyn std::fmt::Display) -> RpcError {
    RpcError::new(INTERNAL, error.to_string())
}
