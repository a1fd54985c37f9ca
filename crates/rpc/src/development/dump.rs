//! The accounts of the chain in one piece, in anvil's format: JSON, compressed.

use super::register_aliases;
use crate::{
    api::Api,
    errors::{INTERNAL, RpcError, RpcResult},
    registry::Registry,
};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_primitives::{
    Account, AccountEdit,
    limits::{DEVELOPMENT_DUMP_BYTES_MAX, DEVELOPMENT_EDIT_BYTES},
};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io::{Read, Write},
};

const GZIP: [u8; 2] = [0x1f, 0x8b];
/// A slot and its value, roughly.
const SLOT_BYTES: usize = 64;

pub(super) fn register(registry: &mut Registry) {
    register_aliases(registry, &["anvil_dumpState", "hardhat_dumpState"], 1, |api, _| async move {
        let reader = api.clone();
        api.workers.long_read(move |_| dump(&reader)).await
    });
    register_aliases(
        registry,
        &["anvil_loadState", "hardhat_loadState"],
        1,
        |api, args| async move {
            let mut part = Vec::new();
            let mut bytes = 0;
            for edit in edits(&args.required(0)?)? {
                bytes += edit.code.as_ref().map_or(0, |code| code.len())
                    + SLOT_BYTES * edit.storage.len();
                part.push(edit);
                if bytes > DEVELOPMENT_EDIT_BYTES {
                    api.edit(std::mem::take(&mut part)).await?;
                    bytes = 0;
                }
            }
            api.edit(part).await?;
            Ok(true)
        },
    );
}

/// What of anvil's format concerns a chain that has blocks of its own.
#[derive(Serialize, Deserialize)]
struct Dump {
    #[serde(default, skip_deserializing)]
    block: Option<()>,
    accounts: BTreeMap<Address, DumpedAccount>,
    #[serde(default, skip_deserializing)]
    best_block_number: Option<()>,
    #[serde(default, skip_deserializing)]
    blocks: [(); 0],
    #[serde(default, skip_deserializing)]
    transactions: [(); 0],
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
    let dump =
        Dump { block: None, accounts, best_block_number: None, blocks: [], transactions: [] };
    let json = serde_json::to_vec(&dump).map_err(|error| internal_error(&error))?;
    let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
    compressed.write_all(&json).map_err(|error| internal_error(&error))?;
    Ok(compressed.finish().map_err(|error| internal_error(&error))?.into())
}

fn edits(dump: &Bytes) -> RpcResult<Vec<AccountEdit>> {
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
    let dump: Dump = serde_json::from_slice(json).map_err(|error| invalid(&error))?;
    let edit = |(address, account): (Address, DumpedAccount)| AccountEdit {
        address,
        nonce: Some(account.nonce),
        balance: Some(account.balance),
        earned: U256::ZERO,
        code: Some(account.code),
        storage: account.storage.into_iter().map(|(s, v)| (s.into(), v.into())).collect(),
    };
    Ok(dump.accounts.into_iter().map(edit).collect())
}

fn internal_error(error: &dyn std::fmt::Display) -> RpcError {
    RpcError::new(INTERNAL, error.to_string())
}
