//! Writes the accounts and blocks of the chain in anvil's format, for `anvil_dumpState` and for
//! state files.

use super::{
    preserved_records::PreservedRecords,
    state_dump_format::{
        SavedAccount, SavedBlock, SavedForkOrigin, SavedLoadedRange, SavedTransaction, SavedTxInfo,
        SavedTxOutcome,
    },
};
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_primitives::{Address, B256, Bytes, U64, U256};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, AccountEdit, ForkBaseValue, MemoryState, SealedBlock,
    StateDiff, StateReadError, StateReader,
    limits::{DEVELOPMENT_RPC_MESSAGE_BYTES_MAX, DEVELOPMENT_STATE_DUMP_BYTES_MAX},
};
use blockraft_rpc::extension::{RpcApi, RpcError, RpcResult, to_consensus_receipt};
use flate2::{Compression, write::GzEncoder};
use serde::Serialize;
use serde_json::{Value, json};
use std::io::{self, BufWriter, IntoInnerError, Write};

/// The maximum size in bytes of the state fetched from a fork's upstream that a state dump
/// includes.
const BASE_VALUE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Serves `anvil_dumpState`. It refuses a state that `anvil_loadState` would refuse.
pub(super) fn dump_state(api: &RpcApi) -> RpcResult<Bytes> {
    let compress = || -> io::Result<Vec<u8>> {
        let gzip = GzEncoder::new(Vec::new(), Compression::fast());
        let mut out = BufWriter::new(SizeLimitedGzipWriter { gzip, json_bytes: 0 });
        write_state_json(api, &[], &mut PreservedRecords::default(), &mut out)?;
        out.into_inner().map_err(IntoInnerError::into_error)?.gzip.finish()
    };
    let compressed = api.store.read_with_stable_head(compress);
    compressed.map(Bytes::from).map_err(RpcError::internal)
}

/// A compressor that fails once its input or its output is too large for a request.
struct SizeLimitedGzipWriter {
    gzip: GzEncoder<Vec<u8>>,
    json_bytes: u64,
}

impl Write for SizeLimitedGzipWriter {
    fn write(&mut self, json: &[u8]) -> io::Result<usize> {
        let len = self.gzip.write(json)?;
        self.json_bytes += len as u64;
        // Hex encoding doubles the size in the response.
        let response_bytes = 2 * self.gzip.get_ref().len();
        if self.json_bytes > DEVELOPMENT_STATE_DUMP_BYTES_MAX
            || response_bytes > DEVELOPMENT_RPC_MESSAGE_BYTES_MAX as usize
        {
            let text = "the state is too large for a response: use `blockraft anvil --dump-state \
                        FILE`, which has no limit";
            return Err(io::Error::other(text));
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.gzip.flush()
    }
}

/// Writes the JSON of the chain's state. It holds all accounts in memory, but only one block at a
/// time. A file also gets the chain's genesis, which is one of `genesis_candidates`, so that its
/// chain can continue under other flags.
pub(super) fn write_state_json(
    api: &RpcApi,
    genesis_candidates: &[ClusterGenesis],
    preserved: &mut PreservedRecords,
    out: &mut dyn Write,
) -> io::Result<()> {
    let (head, mut state) = api.store.dump_state().map_err(to_io_error)?;
    let edits = api.store.development_state().account_edits_at_block(head.number);
    if let Some(edits) = edits.map_err(to_io_error)? {
        include_cleared_values(api, &mut state, &edits.merged_diff());
    }
    preserved.drop_unwound(api)?;

    write!(out, r#"{{"block":{},"accounts":{{"#, block_env_json(api, &head))?;
    write_accounts(out, state)?;
    // The blocks always include the head, because anvil refuses a state that lacks it.
    write!(out, r#"}},"best_block_number":{},"blocks":["#, head.number)?;
    let mut separator = "";
    for_each_saved_block(api, &head, |block| {
        let changes = block_account_changes(api, block.number()).map_err(to_io_error)?;
        if preserved.contains(block) {
            out.write_all(std::mem::replace(&mut separator, ",").as_bytes())?;
            return preserved.write_block(block, &changes, out);
        }
        write_prefixed_json(out, &mut separator, &saved_block(block, changes))
    })?;
    write!(out, r#"],"transactions":["#)?;
    separator = "";
    for_each_saved_block(api, &head, |block| {
        if preserved.contains(block) {
            return preserved.write_outcomes(block, &mut separator, out);
        }
        (0..block.transactions.len()).try_for_each(|index| {
            write_prefixed_json(out, &mut separator, &saved_outcome(block, index))
        })
    })?;
    write!(out, "]")?;
    preserved.write_historical_states(out)?;

    if api.rules.saves_all_blocks {
        let ranges = saved_loaded_ranges(api, head.number).map_err(to_io_error)?;
        write_prefixed_json(out, &mut r#","blockraft_loaded_blocks":"#, &ranges)?;
    }
    if let Some(fork) = api.fork_backend().map(SavedForkOrigin::from) {
        write_prefixed_json(out, &mut r#","blockraft_fork":"#, &fork)?;
        let values = known_base_values(api).map_err(to_io_error)?;
        write_prefixed_json(out, &mut r#","blockraft_base_values":"#, &values)?;
    }
    // A reset may have replaced the chain.
    let current = api.store.genesis();
    if let Some(genesis) = genesis_candidates.iter().rfind(|known| known.header == current.header) {
        write!(out, r#","blockraft_genesis":"#)?;
        genesis.write_json(out)?;
    }
    write!(out, "}}")
}

/// Returns the ranges of blocks without states, with the accounts that were loaded on top of each.
fn saved_loaded_ranges(api: &RpcApi, head: u64) -> Result<Vec<SavedLoadedRange>, StateReadError> {
    let development = api.store.development_state();
    let mut ranges = Vec::new();
    for &blocks in development.loaded_blocks.as_slice() {
        let mut edits = Vec::new();
        if blocks.last < head
            && let Some(loaded) = development.account_edits_at_block(blocks.last)?
        {
            let view = api.store.state_view(blocks.last)?;
            for account in &loaded.merged_diff().accounts {
                let slots = account.storage.iter().map(|it| it.slot);
                edits.push(read_as_edit(&view, account.address, true, slots)?);
            }
        }
        ranges.push(SavedLoadedRange { blocks, edits });
    }
    Ok(ranges)
}

/// Adds the accounts and slots that the head's edits have cleared to `state`, if the genesis or a
/// fork's upstream may have them. A load would otherwise bring those values back.
fn include_cleared_values(api: &RpcApi, state: &mut MemoryState, edits: &StateDiff) {
    let genesis = api.store.state_view_with_edits(api.store.genesis().header.number, None);
    let genesis = genesis.ok().filter(|_| api.fork_backend().is_none());
    for AccountDiff { address, storage, .. } in &edits.accounts {
        if genesis.as_ref().is_some_and(|genesis| matches!(genesis.account(*address), Ok(None))) {
            continue;
        }
        state.accounts.entry(*address).or_default();
        let slots = state.storage.entry(*address).or_default();
        for change in storage {
            slots.entry(change.slot).or_insert(change.value);
        }
    }
}

/// Writes `prefix` and a JSON value, then sets the prefix to a comma for the next list item.
fn write_prefixed_json(
    out: &mut dyn Write,
    prefix: &mut &str,
    value: &impl Serialize,
) -> io::Result<()> {
    out.write_all(std::mem::replace(prefix, ",").as_bytes())?;
    out.write_all(&serde_json::to_vec(value)?)
}

fn write_accounts(out: &mut dyn Write, mut state: MemoryState) -> io::Result<()> {
    let mut accounts: Vec<(Address, Account)> = state.accounts.into_iter().collect();
    accounts.sort_unstable_by_key(|(address, _)| *address);
    let mut separator = "";
    for (address, Account { nonce, balance, code_hash }) in accounts {
        let slots = state.storage.remove(&address).into_iter().flatten();
        let storage = slots.map(|(slot, value)| (B256::from(slot), B256::from(value))).collect();
        let code = state.codes.get(&code_hash).cloned().unwrap_or_default();
        write_prefixed_json(out, &mut separator, &address)?;
        write_prefixed_json(out, &mut ":", &SavedAccount { nonce, balance, code, storage })?;
    }
    Ok(())
}

/// Visits the blocks that go into the state dump, in ascending order. Fails unless they are the
/// ancestors of `head`.
fn for_each_saved_block(
    api: &RpcApi,
    head: &Sealed<Header>,
    mut visit: impl FnMut(&SealedBlock) -> io::Result<()>,
) -> io::Result<()> {
    let unwound = || {
        io::Error::other("the chain was rolled back while the state was being dumped: try again")
    };
    // The chain of `dev` may be long, and is kept in its data directory.
    let genesis = api.store.genesis().header.number;
    let first = if api.rules.saves_all_blocks { genesis } else { head.number };
    let mut parent = None;
    for number in first..=head.number {
        let block = api.store.block(number).map_err(to_io_error)?.ok_or_else(unwound)?;
        if parent.replace(block.hash()).is_some_and(|hash| hash != block.header.parent_hash) {
            return Err(unwound());
        }
        visit(&block)?;
    }
    if parent == Some(head.hash()) { Ok(()) } else { Err(unwound()) }
}

/// Returns the state that a fork has fetched from its upstream, as far as it fits into a dump.
/// Codes have the lowest keys, so no account comes without its code.
fn known_base_values(api: &RpcApi) -> RpcResult<Vec<ForkBaseValue>> {
    let Some(base) = api.fork_backend() else { return Ok(Vec::new()) };
    // Values move from memory to the store, so this order misses none.
    let in_memory = base.in_memory_values();
    // The store counts its checksums too.
    let mut values = api.store.first_fork_base_values(2 * BASE_VALUE_BYTES_MAX)?;
    values.extend(in_memory);
    values.sort_by_key(|value| value.key);
    values.dedup_by_key(|value| value.key);
    let mut bytes = 0;
    values.retain(|value| {
        bytes += value.key.len() + value.bytes.len();
        bytes <= BASE_VALUE_BYTES_MAX
    });
    Ok(values)
}

fn saved_block(block: &SealedBlock, changes: Vec<AccountEdit>) -> SavedBlock {
    let transactions = block.transactions.iter().map(|tx| SavedTransaction::WithSender {
        transaction: tx.inner().clone(),
        // With a sender here, anvil would give the transaction another hash.
        impersonated_sender: None,
    });
    SavedBlock {
        header: block.header.inner().clone(),
        transactions: transactions.collect(),
        ommers: Vec::new(),
        withdrawals: block.withdrawals.clone(),
        changes,
    }
}

/// Returns the new values of the accounts and slots that a block changed; none if its parent's
/// state is pruned.
fn block_account_changes(api: &RpcApi, number: u64) -> Result<Vec<AccountEdit>, StateReadError> {
    let before = match api.store.reverse_diff(number) {
        Err(StateReadError::Pruned { .. }) => return Ok(Vec::new()),
        before => before?,
    };
    let view = api.store.state_view_with_edits(number, None)?;
    let edit = |AccountDiff { address, change, storage, .. }: AccountDiff| {
        let after = view.account(address)?;
        let is_destroyed = after.is_none() && !storage.is_empty();
        let after = after.unwrap_or_default();
        let has_new_code = match change {
            AccountChange::Set(before) => before.code_hash != after.code_hash,
            AccountChange::Deleted => after.has_code(),
            AccountChange::Unchanged => false,
        };
        let edit = read_as_edit(&view, address, has_new_code, storage.iter().map(|old| old.slot));
        edit.map(|edit| AccountEdit { is_destroyed, ..edit })
    };
    let mut changes = before.accounts.into_iter().map(edit).collect::<Result<Vec<_>, _>>()?;

    // The history lacks a loaded value that this block has set back to what it was before the load.
    let development = api.store.development_state();
    let parent = number.checked_sub(1).filter(|parent| development.loaded_blocks.ends_at(*parent));
    if let Some(parent) = parent
        && let Some(loaded) = development.account_edits_at_block(parent)?
    {
        for AccountDiff { address, change, storage, .. } in &loaded.merged_diff().accounts {
            let mut slots = Vec::new();
            for old in storage {
                slots.extend((view.storage(*address, old.slot)? != old.value).then_some(old.slot));
            }
            let after = view.account(*address)?.map_or(AccountChange::Deleted, AccountChange::Set);
            if after != *change || !slots.is_empty() {
                changes.push(read_as_edit(&view, *address, after != *change, slots.into_iter())?);
            }
        }
    }
    Ok(changes)
}

/// Returns the edit that gives an account, and some of its slots, the values of `state`.
fn read_as_edit(
    state: &impl StateReader,
    address: Address,
    includes_code: bool,
    slots: impl Iterator<Item = U256>,
) -> Result<AccountEdit, StateReadError> {
    let existing = state.account(address)?;
    let account = existing.unwrap_or_default();
    let code = || if account.has_code() { state.code(account.code_hash) } else { Ok(Bytes::new()) };
    let slots = slots.map(|slot| Ok((slot, state.storage(address, slot)?)));
    Ok(AccountEdit {
        address,
        nonce: Some(account.nonce),
        balance: Some(account.balance),
        code: includes_code.then(code).transpose()?,
        storage: slots.collect::<Result<_, StateReadError>>()?,
        keeps_storage: existing.is_some_and(|account| account.is_empty()),
        ..AccountEdit::default()
    })
}

fn saved_outcome(block: &SealedBlock, index: usize) -> SavedTxOutcome {
    let tx = &block.transactions[index];
    let receipt = &block.receipts[index];
    let derived = [
        ("to", json!(tx.to())),
        ("contract_address", json!(tx.is_create().then(|| tx.signer().create(tx.nonce())))),
        ("traces", json!([])),
        ("exit", json!(if receipt.status.coerce_status() { "Stop" } else { "Revert" })),
        ("out", Value::Null),
        ("nonce", json!(tx.nonce())),
        ("gas_used", json!(block.transaction_gas_used(index))),
    ];
    let derived = derived.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
    SavedTxOutcome {
        info: SavedTxInfo {
            transaction_hash: Some(*tx.tx_hash()),
            transaction_index: index,
            from: tx.signer(),
            derived,
        },
        receipt: to_consensus_receipt(block, index),
        block_hash: block.hash(),
        block_number: block.number(),
    }
}

/// Returns a header as the JSON of revm's `BlockEnv`, which anvil saves.
fn block_env_json(api: &RpcApi, header: &Header) -> Value {
    let blobs = api.chain_spec().blob_params(header.timestamp).zip(header.excess_blob_gas);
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

fn to_io_error(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}
