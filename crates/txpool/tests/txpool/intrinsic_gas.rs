//! Compares the gas that the pool demands of a transaction with what revm demands.

use alloy_consensus::{
    Header, SignableTransaction, Transaction as _, TxEip1559, TxEip2930, TxEip4844, TxEip7702,
    TxEnvelope, TxLegacy, TxType,
};
use alloy_eips::{
    eip2718::Encodable2718,
    eip2930::{AccessList, AccessListItem},
    eip7702::Authorization,
};
use alloy_primitives::{Address, B256, Bytes, Signature, TxKind, U256};
use blockraft_primitives::{ChainSpec, ClusterOptions, Hardfork, fixture_network_config};
use blockraft_test_support::TEST_CHAIN_ID;
use blockraft_txpool::{
    PoolError, TxAdmissionRules, finish_sender_recovery, parse_raw_transaction,
};
use revm::{
    context_interface::cfg::gas_params::{Eip2780TxInfo, GasParams},
    primitives::hardfork::SpecId,
};

const SENDER: Address = Address::repeat_byte(1);
const OTHER_ACCOUNT: Address = Address::repeat_byte(2);
/// Each transaction type, with the hardfork that introduces it.
const TX_TYPES: [(TxType, Hardfork); 5] = [
    (TxType::Legacy, Hardfork::Frontier),
    (TxType::Eip2930, Hardfork::Berlin),
    (TxType::Eip1559, Hardfork::London),
    (TxType::Eip4844, Hardfork::Cancun),
    (TxType::Eip7702, Hardfork::Prague),
];

/// The fields of a transaction on which its intrinsic gas may depend.
#[derive(Debug)]
struct TxShape {
    to: TxKind,
    value: U256,
    input: Bytes,
    access_list: AccessList,
    authorization_count: usize,
}

impl TxShape {
    /// Returns every combination of recipient, value, data and lists. With long data the floor
    /// exceeds the intrinsic gas, and with short data it does not.
    fn all() -> Vec<Self> {
        let inputs = [(0, 0), (1, 0), (0, 1), (16, 16), (16, 17), (4_000, 0), (100, 4_000)];
        let lists: [(&[usize], usize); 5] =
            [(&[], 0), (&[0], 0), (&[3, 0, 1], 0), (&[], 1), (&[2], 3)];
        let mut shapes = Vec::new();
        for to in [TxKind::Create, TxKind::Call(SENDER), TxKind::Call(OTHER_ACCOUNT)] {
            for value in [U256::ZERO, U256::ONE] {
                for (zero_count, nonzero_count) in inputs {
                    for (slot_counts, authorization_count) in lists {
                        let input = [vec![0; zero_count], vec![7; nonzero_count]].concat().into();
                        let access_list = access_list_with_slots(slot_counts);
                        shapes.push(Self { to, value, input, access_list, authorization_count });
                    }
                }
            }
        }
        shapes
    }

    /// Returns whether a transaction of this type can have the shape.
    fn fits(&self, tx_type: TxType) -> bool {
        let has_valid_recipient =
            self.to.is_call() || !(tx_type.is_eip4844() || tx_type.is_eip7702());
        has_valid_recipient
            && (self.access_list.is_empty() || !tx_type.is_legacy())
            && (self.authorization_count > 0) == tx_type.is_eip7702()
    }

    fn to_transaction(&self, tx_type: TxType, gas_limit: u64) -> TxEnvelope {
        let Self { to, value, authorization_count, .. } = *self;
        let input = self.input.clone();
        let access_list = self.access_list.clone();
        let chain_id = TEST_CHAIN_ID;
        let recipient = to.to().copied().unwrap_or_default();
        let signature = Signature::test_signature();
        let authorization = Authorization { chain_id: U256::ZERO, address: SENDER, nonce: 0 };
        match tx_type {
            TxType::Legacy => {
                TxLegacy { gas_price: 1, gas_limit, to, value, input, ..TxLegacy::default() }
                    .into_signed(signature)
                    .into()
            }
            TxType::Eip2930 => TxEip2930 {
                chain_id,
                nonce: 0,
                gas_price: 1,
                gas_limit,
                to,
                value,
                input,
                access_list,
            }
            .into_signed(signature)
            .into(),
            TxType::Eip1559 => TxEip1559 {
                chain_id,
                max_fee_per_gas: 1,
                gas_limit,
                to,
                value,
                input,
                access_list,
                ..TxEip1559::default()
            }
            .into_signed(signature)
            .into(),
            TxType::Eip4844 => TxEip4844 {
                chain_id,
                max_fee_per_gas: 1,
                gas_limit,
                to: recipient,
                value,
                input,
                access_list,
                blob_versioned_hashes: vec![B256::repeat_byte(1)],
                ..TxEip4844::default()
            }
            .into_signed(signature)
            .into(),
            TxType::Eip7702 => TxEip7702 {
                chain_id,
                max_fee_per_gas: 1,
                gas_limit,
                to: recipient,
                value,
                input,
                access_list,
                authorization_list: vec![authorization.into_signed(signature); authorization_count],
                ..TxEip7702::default()
            }
            .into_signed(signature)
            .into(),
        }
    }

    /// Returns the lowest gas limit that revm accepts.
    fn revm_gas_limit_min(&self, spec: SpecId) -> u64 {
        let is_self_transfer = self.to == TxKind::Call(SENDER);
        let transfer = Eip2780TxInfo { value: self.value, is_self_transfer };
        let gas = GasParams::new_spec(spec).initial_tx_gas(
            &self.input,
            self.to.is_create(),
            self.access_list.len() as u64,
            self.access_list.storage_keys_count() as u64,
            self.authorization_count as u64,
            (spec >= SpecId::AMSTERDAM).then_some(transfer),
        );
        let floor = if spec >= SpecId::PRAGUE { gas.floor_gas() } else { 0 };
        gas.initial_total_gas().max(floor)
    }
}

fn access_list_with_slots(slot_counts: &[usize]) -> AccessList {
    let item = |count: &usize| AccessListItem {
        address: OTHER_ACCOUNT,
        storage_keys: vec![B256::ZERO; *count],
    };
    AccessList(slot_counts.iter().map(item).collect())
}

fn pool_accepts_gas_limit(tx: &TxEnvelope, rules: &TxAdmissionRules) -> bool {
    let parsed = parse_raw_transaction(&tx.encoded_2718(), rules);
    match parsed.and_then(|tx| finish_sender_recovery(tx, SENDER, rules)) {
        // The blob transactions here have no sidecar, which is checked after the gas.
        Ok(_) | Err(PoolError::Blob(_)) => true,
        Err(PoolError::IntrinsicGas { .. } | PoolError::FloorGas { .. }) => false,
        Err(error) => panic!("{:?} with {} gas: {error}", tx.tx_type(), tx.gas_limit()),
    }
}

#[test]
fn pool_and_revm_demand_the_same_gas_under_every_hardfork() {
    let shapes = TxShape::all();
    for hardfork in Hardfork::all() {
        let config = fixture_network_config(hardfork.name(), TEST_CHAIN_ID).unwrap();
        let chain = ChainSpec::new(&config).unwrap();
        let head = Header { gas_limit: 30_000_000, ..Header::default() };
        let mut rules = TxAdmissionRules::after_head(&chain, &head, &ClusterOptions::default());
        rules.submission_rules.allows_unprotected = true;
        let spec = alloy_evm::spec_by_timestamp_and_block_number(&chain, head.timestamp, 1);
        for (tx_type, _) in TX_TYPES.into_iter().filter(|(_, first)| *first <= hardfork) {
            for shape in shapes.iter().filter(|shape| shape.fits(tx_type)) {
                let needed = shape.revm_gas_limit_min(spec);
                let accepted = [needed - 1, needed]
                    .map(|gas| pool_accepts_gas_limit(&shape.to_transaction(tx_type, gas), &rules));
                assert_eq!(
                    accepted,
                    [false, true],
                    "{hardfork} {tx_type:?} {needed} gas: {shape:?}"
                );
            }
        }
    }
}
