//! Block access lists: the reads and writes of each step of a block (EIP-7928).

use crate::{
    context::RpcApi,
    error::{PRUNED_HISTORY_CODE, RESOURCE_NOT_FOUND_CODE, RpcError, RpcResult},
    methods::{
        method_metadata::block_read_at_param,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_eips::{
    BlockId,
    eip7928::{AccountChanges, BlockAccessList, EMPTY_BLOCK_ACCESS_LIST_HASH},
};
use alloy_primitives::{Address, B256, Bytes, U64, U256};
use alloy_rlp::Decodable;
use serde::Serialize;

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        "eth_getBlockAccessList",
        block_read_at_param(0),
        get_block_access_list,
    );
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        "debug_getRawBlockAccessList",
        block_read_at_param(0),
        get_raw_block_access_list,
    );
}

/// The reads and writes of one account in the result of `eth_getBlockAccessList`.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BalAccountJson {
    address: Address,
    storage_changes: Vec<SlotChanges>,
    storage_reads: Vec<B256>,
    balance_changes: Vec<BalValueChange<U256>>,
    nonce_changes: Vec<BalValueChange<U64>>,
    code_changes: Vec<CodeChange>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct SlotChanges {
    key: B256,
    changes: Vec<BalValueChange<B256>>,
}

/// The new value of a balance, nonce or slot, with the block access index at which it was written.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct BalValueChange<T> {
    index: U64,
    value: T,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct CodeChange {
    index: U64,
    code: Bytes,
}

pub(crate) fn get_block_access_list(
    api: &RpcApi,
    (id,): (BlockId,),
) -> RpcResult<Option<Vec<BalAccountJson>>> {
    let Some(bytes) = block_access_list_rlp(api, id)? else { return Ok(None) };
    let list = BlockAccessList::decode(&mut bytes.as_ref()).map_err(|error| {
        RpcError::server(format!("cannot decode the stored block access list: {error}"))
    })?;
    Ok(Some(list.into_iter().map(BalAccountJson::from).collect()))
}

fn get_raw_block_access_list(api: &RpcApi, (id,): (BlockId,)) -> RpcResult<Bytes> {
    block_access_list_rlp(api, id)?
        .ok_or_else(|| RpcError::new(RESOURCE_NOT_FOUND_CODE, "block not found"))
}

/// Returns the RLP of a block's access list, or `None` if the block is unknown.
pub(crate) fn block_access_list_rlp(api: &RpcApi, id: BlockId) -> RpcResult<Option<Bytes>> {
    if id == BlockId::pending() {
        return Ok(None);
    }
    let Some(header) = api.header(id)? else { return Ok(None) };
    match header.block_access_list_hash {
        None => {
            let text =
                format!("block {} has no block access list: it precedes Amsterdam", header.number);
            Err(RpcError::new(RESOURCE_NOT_FOUND_CODE, text))
        }
        Some(EMPTY_BLOCK_ACCESS_LIST_HASH) => Ok(Some(alloy_rlp::encode::<Vec<u8>>(vec![]).into())),
        Some(_) => match api.store.block_access_list(header.number)? {
            Some(list) => Ok(Some(list)),
            None => Err(RpcError::new(PRUNED_HISTORY_CODE, "pruned history unavailable")),
        },
    }
}

impl From<AccountChanges> for BalAccountJson {
    fn from(account: AccountChanges) -> Self {
        let slot = |slot: alloy_eips::eip7928::SlotChanges| SlotChanges {
            key: slot.slot.into(),
            changes: slot
                .changes
                .iter()
                .map(|change| BalValueChange {
                    index: U64::from(change.block_access_index.get()),
                    value: change.new_value.into(),
                })
                .collect(),
        };
        let balances = account.balance_changes.iter().map(|change| BalValueChange {
            index: U64::from(change.block_access_index.get()),
            value: change.post_balance,
        });
        let nonces = account.nonce_changes.iter().map(|change| BalValueChange {
            index: U64::from(change.block_access_index.get()),
            value: U64::from(change.new_nonce),
        });
        let codes = account.code_changes.iter().map(|change| CodeChange {
            index: U64::from(change.block_access_index.get()),
            code: change.new_code().clone(),
        });
        Self {
            address: account.address,
            balance_changes: balances.collect(),
            nonce_changes: nonces.collect(),
            code_changes: codes.collect(),
            storage_changes: account.storage_changes.into_iter().map(slot).collect(),
            storage_reads: account.storage_reads.into_iter().map(B256::from).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_eips::eip7928::{
        BalanceChange, BlockAccessIndex, CodeChange, NonceChange, SlotChanges, StorageChange,
    };
    use serde_json::json;

    #[test]
    fn block_access_list_json_includes_every_field() {
        let index = BlockAccessIndex::new;
        let account = AccountChanges {
            address: Address::with_last_byte(1),
            storage_changes: vec![SlotChanges::new(
                U256::from(2),
                vec![StorageChange::new(index(3), U256::from(4))],
            )],
            storage_reads: vec![U256::from(5)],
            balance_changes: vec![BalanceChange::new(index(0), U256::from(16))],
            nonce_changes: vec![NonceChange::new(index(17), 1)],
            code_changes: vec![CodeChange::new(index(1), Bytes::from_static(&[0xfe]))],
        };
        let word = |last: u8| B256::with_last_byte(last);
        let expected = json!({
            "address": "0x0000000000000000000000000000000000000001",
            "storageChanges": [{"key": word(2), "changes": [{"index": "0x3", "value": word(4)}]}],
            "storageReads": [word(5)],
            "balanceChanges": [{"index": "0x0", "value": "0x10"}],
            "nonceChanges": [{"index": "0x11", "value": "0x1"}],
            "codeChanges": [{"index": "0x1", "code": "0xfe"}],
        });
        assert_eq!(serde_json::to_value(BalAccountJson::from(account)).unwrap(), expected);
        let empty = BalAccountJson::from(AccountChanges::new(Address::ZERO));
        assert_eq!(serde_json::to_value(empty).unwrap()["codeChanges"], json!([]));
    }
}
