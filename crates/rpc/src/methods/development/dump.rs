//! The accounts, the height and the time of the chain in one piece, in anvil's format: JSON, compressed.

use crate::{
    context::api::Api,
    error::{INTERNAL, RpcError, RpcResult},
    methods::{
        module::{Module, Run},
        params::Ignored,
    },
};
use alloy_consensus::Header;
use alloy_primitives::{Address, B256, Bytes, U64, U256};
use blockraft_primitives::{
    Account, AccountEdit, Control,
    limits::{
        DEVELOPMENT_DUMP_BYTES_MAX, DEVELOPMENT_EDIT_BYTES, DEVELOPMENT_MINED_BLOCK_COUNT_MAX,
    },
};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    io::{Read, Write},
    sync::Arc,
};

const GZIP: [u8; 2] = [0x1f, 0x8b];
/// A slot and its value, roughly.
const SLOT_BYTES: usize = 64;

pub(super) fn register(module: &mut Module) {
    module.add(Run::Scan, ["anvil_dumpState", "hardhat_dumpState"], |api, _: (Ignored,)| dump(api));
    module.add_async(["anvil_loadState", "hardhat_loadState"], load);
}

async fn load(api: Arc<Api>, (state,): (Bytes,)) -> RpcResult<bool> {
    let SavedState { block, accounts, best_block_number } = parse(&state)?;
    if let Some(block) = block {
        let number = best_block_number.unwrap_or(block.number);
        advance(&api, SavedBlock { number, ..block }).await?;
    }
    let mut part = Vec::new();
    let mut bytes = 0;
    for edit in accounts.into_iter().map(edit_of) {
        bytes += edit.code.as_ref().map_or(0, |code| code.len()) + SLOT_BYTES * edit.storage.len();
        part.push(edit);
        if bytes > DEVELOPMENT_EDIT_BYTES {
            api.edit(std::mem::take(&mut part)).await?;
            bytes = 0;
        }
    }
    api.edit(part).await?;
    Ok(true)
}

/// anvil's format, as it is written here.
#[derive(Serialize)]
struct Dump {
    block: Value,
    accounts: BTreeMap<Address, DumpedAccount>,
    best_block_number: u64,
    /// The head without its transactions: anvil refuses a state that lacks it.
    blocks: [Value; 1],
    transactions: [(); 0],
}

/// The part of anvil's format that is loaded.
#[derive(Deserialize)]
struct SavedState {
    block: Option<SavedBlock>,
    accounts: BTreeMap<Address, DumpedAccount>,
    best_block_number: Option<U64>,
}

#[derive(Deserialize)]
struct SavedBlock {
    number: U64,
    /// Seconds since 1970.
    timestamp: U64,
}

#[derive(Serialize, Deserialize)]
struct DumpedAccount {
    nonce: u64,
    balance: U256,
    code: Bytes,
    storage: BTreeMap<B256, B256>,
}

fn dump(api: &Api) -> RpcResult<Bytes> {
    let state = api.store.dump()?;
    let account = |(address, account): (Address, Account)| {
        let slots = state.storage.get(&address).into_iter().flatten();
        let storage = slots.map(|(slot, value)| ((*slot).into(), (*value).into())).collect();
        let code = state.codes.get(&account.code_hash).cloned().unwrap_or_default();
        let (nonce, balance) = (account.nonce, account.balance);
        (address, DumpedAccount { nonce, balance, code, storage })
    };
    let accounts = state.accounts.iter().map(|(a, b)| account((*a, *b))).collect();
    let head = api.store.head().into_inner();
    let dump = Dump {
        block: block_environment(api, &head),
        accounts,
        best_block_number: head.number,
        blocks: [json!({ "header": head, "transactions": [], "ommers": [] })],
        transactions: [],
    };
    let json = serde_json::to_vec(&dump).map_err(|error| internal_error(&error))?;
    let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
    compressed.write_all(&json).map_err(|error| internal_error(&error))?;
    Ok(compressed.finish().map_err(|error| internal_error(&error))?.into())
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

/// Brings the chain to the height and the time of a saved block, by empty blocks. Neither goes back.
async fn advance(api: &Api, saved: SavedBlock) -> RpcResult<()> {
    let (number, timestamp) = (saved.number.to::<u64>(), saved.timestamp.to::<u64>());
    let missing = || number.saturating_sub(api.store.head_number());
    let is_later = timestamp > api.chain_seconds()?.max(api.store.head().timestamp);
    if is_later {
        api.set(Control::Time(timestamp)).await?;
    }
    if missing() > DEVELOPMENT_MINED_BLOCK_COUNT_MAX {
        tracing::warn!(
            number,
            "the state is loaded without its height: too many blocks are missing"
        );
        return Ok(());
    }
    if missing() == 0 {
        return Ok(());
    }
    // With a block time, each of these blocks would be a second later than its parent.
    let block_time_ms = api.development()?.pace().block_time_ms;
    if block_time_ms > 0 {
        api.set(Control::BlockTimeMs(0)).await?;
    }
    let mined = async {
        if is_later {
            api.set(Control::NextTimestamp(timestamp.max(api.store.head().timestamp))).await?;
        }
        api.mine(missing(), Some(0)).await.map(drop)
    };
    let mined = mined.await;
    if block_time_ms > 0 {
        api.set(Control::BlockTimeMs(block_time_ms)).await?;
    }
    mined
}

fn parse(dump: &Bytes) -> RpcResult<SavedState> {
    let invalid = |error: &dyn std::fmt::Display| RpcError::invalid_argument(0, error);
    let mut json = Vec::new();
    let json = match dump.starts_with(&GZIP) {
        true => {
            let mut limited = GzDecoder::new(&dump[..]).take(DEVELOPMENT_DUMP_BYTES_MAX + 1);
            limited.read_to_end(&mut json).map_err(|error| invalid(&error))?;
            if json.len() as u64 > DEVELOPMENT_DUMP_BYTES_MAX {
                let text = format!("the state takes more than {DEVELOPMENT_DUMP_BYTES_MAX} bytes");
                return Err(invalid(&text));
            }
            &json[..]
        }
        false => &dump[..],
    };
    serde_json::from_slice(json).map_err(|error| invalid(&error))
}

fn edit_of((address, account): (Address, DumpedAccount)) -> AccountEdit {
    AccountEdit {
        address,
        nonce: Some(account.nonce),
        balance: Some(account.balance),
        earned: U256::ZERO,
        code: Some(account.code),
        storage: account.storage.into_iter().map(|(s, v)| (s.into(), v.into())).collect(),
    }
}

fn internal_error(error: &dyn std::fmt::Display) -> RpcError {
    RpcError::new(INTERNAL, error.to_string())
}
