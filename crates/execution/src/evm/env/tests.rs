//! Tests the conversion of transactions to revm's environment.

use super::*;
use alloy_consensus::{
    SignableTransaction, TxEip1559, TxEip2930, TxEip4844, TxEip7702, TxLegacy,
    transaction::Recovered,
};
use alloy_eips::eip2930::{AccessList, AccessListItem};
use alloy_primitives::{Signature, TxKind};
use std::sync::Arc;

fn envelope<T: SignableTransaction<Signature>>(tx: T) -> TxEnvelope
where
    TxEnvelope: From<alloy_consensus::Signed<T>>,
{
    tx.into_signed(Signature::test_signature()).into()
}

#[test]
fn evm_environment_matches_alloy() {
    let to = Address::repeat_byte(2);
    let value = U256::from(3);
    let chain_id = 4;
    let nonce = 5;
    let gas_limit = 6;
    let input = Bytes::from_static(&[7; 40]);
    let kind = TxKind::Call(to);
    let storage_keys = vec![B256::repeat_byte(8)];
    let access_list = AccessList(vec![AccessListItem { address: to, storage_keys }]);
    let max_fee_per_gas = 10;
    let max_priority_fee_per_gas = 9;
    let legacy = TxLegacy {
        chain_id: None,
        nonce,
        gas_price: 11,
        gas_limit,
        to: TxKind::Create,
        value,
        input: input.clone(),
    };
    let eip1559 = TxEip1559 {
        chain_id,
        nonce,
        gas_limit,
        max_fee_per_gas,
        max_priority_fee_per_gas,
        to: kind,
        value,
        access_list: access_list.clone(),
        input: input.clone(),
    };
    let eip2930 = TxEip2930 {
        chain_id,
        nonce,
        gas_price: 11,
        gas_limit,
        to: kind,
        value,
        access_list,
        input,
    };
    let blob_versioned_hashes = vec![B256::repeat_byte(1)];
    let envelopes = [
        envelope(TxLegacy { chain_id: Some(chain_id), to: kind, ..legacy.clone() }),
        envelope(legacy),
        envelope(eip2930),
        envelope(eip1559),
        TxEnvelope::Eip4844(
            alloy_consensus::TxEip4844Variant::from(TxEip4844 {
                blob_versioned_hashes,
                max_fee_per_blob_gas: 12,
                ..TxEip4844::default()
            })
            .into_signed(Signature::test_signature()),
        ),
        envelope(TxEip7702 { nonce, ..TxEip7702::default() }),
    ];
    for envelope in envelopes {
        let tx = Arc::new(Recovered::new_unchecked(envelope, Address::repeat_byte(1)));
        assert_eq!(tx_env(&tx), tx.as_ref().to_tx_env());
    }
}
