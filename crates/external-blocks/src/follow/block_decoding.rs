//! Decodes the upstream's blocks, from RLP or from JSON.

use alloy_consensus::{Block, BlockBody, Header, TxEnvelope};
use alloy_eips::eip4895::Withdrawals;
use alloy_primitives::{B256, Bytes, U8};
use alloy_rlp::PayloadView;
use serde::Deserialize;
use serde_json::Value;

/// The reason why an upstream's block cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlockDecodeError {
    /// The block's hash, or zero if it is unknown.
    pub(super) hash: B256,
    pub(super) reason: String,
}

/// Decodes a result of `debug_getRawBlock`.
pub(super) fn decode_rlp_block(raw: &[u8]) -> Result<Block<TxEnvelope>, BlockDecodeError> {
    alloy_rlp::decode_exact(raw).map_err(|error| {
        let parts = rlp_list_items(raw);
        let transactions = parts.get(1).map(|list| rlp_list_items(list)).unwrap_or_default();
        let mut types = transactions.into_iter().filter_map(|mut tx| {
            alloy_rlp::Header::decode_bytes(&mut tx, false).ok()?.first().copied()
        });
        BlockDecodeError {
            hash: parts.first().map(alloy_primitives::keccak256).unwrap_or_default(),
            reason: types
                .find_map(unsupported_tx_type_reason)
                .unwrap_or_else(|| format!("it cannot be decoded: {error}")),
        }
    })
}

/// Encodes a result of `eth_getBlockByNumber` with full transactions as RLP. Decoding that
/// computes the transactions' hashes, which the JSON only claims.
pub(super) fn json_block_to_rlp(
    mut json: Value,
    ommers: &[Value],
) -> Result<Bytes, BlockDecodeError> {
    let hash = B256::deserialize(&json["hash"]).unwrap_or_default();
    let unreadable =
        |part: &str| BlockDecodeError { hash, reason: format!("its {part} cannot be read") };
    let Some(Value::Array(json_transactions)) = json.get_mut("transactions").map(Value::take)
    else {
        return Err(unreadable("transactions"));
    };
    let mut types = json_transactions.iter().filter_map(|tx| U8::deserialize(&tx["type"]).ok());
    if let Some(reason) = types.find_map(|tx_type| unsupported_tx_type_reason(tx_type.to())) {
        return Err(BlockDecodeError { hash, reason });
    }
    let transactions: Option<Vec<_>> =
        json_transactions.into_iter().map(decode_json_transaction).collect();
    let ommers: Result<Vec<_>, _> = ommers.iter().map(Header::deserialize).collect();
    let withdrawals = Option::<Withdrawals>::deserialize(&json["withdrawals"]);
    let mut header = Header::deserialize(&json).map_err(|_| unreadable("header"))?;
    // The encoding of a header ends at its first absent field.
    header.requests_hash = header.parent_beacon_block_root.and(header.requests_hash);
    let withdrawals = withdrawals.map_err(|_| unreadable("withdrawals"))?;
    let body = BlockBody {
        transactions: transactions.ok_or_else(|| unreadable("transactions"))?,
        ommers: ommers.map_err(|_| unreadable("uncles"))?,
        // Some nodes show an empty list before Shanghai, and others omit an empty list after it.
        withdrawals: header.withdrawals_root.map(|_| withdrawals.unwrap_or_default()),
    };
    Ok(alloy_rlp::encode(Block { header, body }).into())
}

/// Decodes a transaction in the form of `eth_getTransactionByHash`, without any blobs.
pub(super) fn decode_json_transaction(mut json: Value) -> Option<TxEnvelope> {
    json.as_object_mut()?.remove("blobs");
    serde_json::from_value(json).ok()
}

/// Returns the items of an RLP list, or none if the bytes are not a list.
fn rlp_list_items(mut raw: &[u8]) -> Vec<&[u8]> {
    match alloy_rlp::Header::decode_raw(&mut raw) {
        Ok(PayloadView::List(items)) => items,
        _ => Vec::new(),
    }
}

/// Returns the reason for rejecting a block with this transaction type, or `None` if it is one of
/// Ethereum's types.
fn unsupported_tx_type_reason(tx_type: u8) -> Option<String> {
    let chain = match tx_type {
        0..=4 => return None,
        0x7e => "an OP Stack chain",
        0x64..=0x6a | 0x78 => "an Arbitrum chain",
        _ => "a chain with its own transaction types",
    };
    Some(format!("it has a transaction of type {tx_type:#x}, and {chain} cannot be followed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn transaction_types_of_other_chains_are_refused_by_name() {
        #[derive(alloy_rlp::RlpEncodable)]
        struct OpaqueTxBlock(Header, Vec<Bytes>, Vec<Header>);
        for (tx_type, name) in [(0x7e_u8, "OP Stack"), (0x6a, "Arbitrum")] {
            let block =
                OpaqueTxBlock(Header::default(), vec![vec![tx_type, 0xc0].into()], Vec::new());
            let refused = decode_rlp_block(&alloy_rlp::encode(block)).unwrap_err();
            assert!(refused.reason.contains(name), "{refused:?}");
            assert_eq!(refused.hash, Header::default().hash_slow());
            let json = json!({ "transactions": [{ "type": U8::from(tx_type) }] });
            assert_eq!(json_block_to_rlp(json, &[]).unwrap_err().reason, refused.reason);
        }
    }
}
