use super::*;
use crate::testing::{BLOCK_GAS_LIMIT, osaka, rules, rules_of};
use alloy_consensus::{
    SignableTransaction, TxEip1559, TxEip2930, TxEip7702, crypto::SECP256K1N_HALF,
};
use alloy_eips::eip7702::Authorization;
use alloy_genesis::ChainConfig;
use alloy_primitives::{Address, B256, Bytes, Signature, TxKind, U256, address, b256, hex};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use blockraft_test_support::TEST_CHAIN_ID;

mod blobs;

/// The first account of the `test ... junk` mnemonic.
const KEY: B256 = b256!("ac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80");

fn signer() -> PrivateKeySigner {
    PrivateKeySigner::from_bytes(&KEY).unwrap()
}

fn sign<T: SignableTransaction<Signature>>(tx: T) -> TxEnvelope
where
    TxEnvelope: From<Signed<T>>,
{
    let signature = signer().sign_hash_sync(&tx.signature_hash()).unwrap();
    tx.into_signed(signature).into()
}

fn legacy() -> TxLegacy {
    TxLegacy {
        chain_id: Some(TEST_CHAIN_ID),
        gas_price: 1,
        gas_limit: 21_000,
        to: TxKind::Call(Address::ZERO),
        ..TxLegacy::default()
    }
}

fn eip1559() -> TxEip1559 {
    TxEip1559 {
        chain_id: TEST_CHAIN_ID,
        gas_limit: 21_000,
        max_fee_per_gas: 2,
        max_priority_fee_per_gas: 1,
        to: TxKind::Call(Address::ZERO),
        ..TxEip1559::default()
    }
}

fn eip7702() -> TxEip7702 {
    let authorization = Authorization { chain_id: U256::ZERO, address: Address::ZERO, nonce: 0 };
    let signature = signer().sign_hash_sync(&authorization.signature_hash()).unwrap();
    TxEip7702 {
        chain_id: TEST_CHAIN_ID,
        gas_limit: 46_000,
        max_fee_per_gas: 1,
        authorization_list: vec![authorization.into_signed(signature)],
        ..TxEip7702::default()
    }
}

fn verdict(tx: impl Into<TxEnvelope>, rules: &TxAdmissionRules) -> Result<(), PoolError> {
    decode_raw_transaction(&tx.into().encoded_2718(), rules).map(|_| ())
}

#[track_caller]
fn assert_refusal(tx: TxEnvelope, text: &str) {
    assert_eq!(verdict(tx, &rules()).unwrap_err().to_string(), text);
}

#[track_caller]
fn assert_decode_error(raw: &[u8], text: &str) {
    assert_eq!(decode_raw_transaction(raw, &rules()).unwrap_err().to_string(), text);
}

#[test]
fn every_transaction_type_decodes_and_recovers_its_sender() {
    let eip2930 = TxEip2930 { chain_id: TEST_CHAIN_ID, gas_price: 1, ..TxEip2930::default() };
    let eip2930 = TxEip2930 { gas_limit: 21_000, to: TxKind::Call(Address::ZERO), ..eip2930 };
    for tx in [sign(legacy()), sign(eip2930), sign(eip1559()), sign(eip7702())] {
        let decoded = decode_raw_transaction(&tx.encoded_2718(), &rules()).unwrap();
        assert_eq!((decoded.inner(), decoded.signer()), (&tx, signer().address()));
    }
}

#[test]
fn undecodable_transaction_bytes_are_rejected() {
    assert_decode_error(&[], "typed transaction too short");
    assert_decode_error(&[0x02], "typed transaction too short");
    assert_decode_error(&[0x00, 0xc0], "transaction type not supported");
    assert_decode_error(&[0x05, 0xc0], "transaction type not supported");
    assert_decode_error(&[0x7f, 0xc0], "transaction type not supported");
    assert_decode_error(&[0x02, 0x80], "rlp: expected input list");
    assert_decode_error(&[0x02, 0xc1, 0x80], "rlp: value size exceeds available input length");
    assert_decode_error(&[0xc0], "rlp: value size exceeds available input length");
    assert_decode_error(&[0x80], "rlp: expected input list");
    assert_decode_error(&[0xf8, 0xff, 0x01], "rlp: value size exceeds available input length");
    assert_decode_error(
        &vec![0xc0; limits::TX_SIZE_MAX + 1],
        "oversized data: transaction size 131073, limit 131072",
    );
    let mut raw = sign(eip1559()).encoded_2718();
    raw.push(0);
    assert_decode_error(&raw, "rlp: input contains more than one value");
    raw.truncate(raw.len() - 2);
    assert!(matches!(decode_raw_transaction(&raw, &rules()), Err(PoolError::Rlp(_))));
}

/// Every truncation is refused, every corrupted byte is refused or yields another transaction, and
/// nothing panics.
#[test]
fn corrupted_bytes_never_decode_to_the_original_transaction() {
    for tx in [sign(legacy()), sign(eip1559()), sign(eip7702())] {
        let raw = tx.encoded_2718();
        for len in 0..raw.len() {
            assert!(parse_raw_transaction(&raw[..len], &rules()).is_err());
        }
        for at in 0..raw.len() {
            for flip in [0x01, 0x80, 0xff] {
                let mut damaged = raw.clone();
                damaged[at] ^= flip;
                if let Ok(other) = parse_raw_transaction(&damaged, &rules()) {
                    assert_ne!(other.tx_hash(), tx.tx_hash());
                    assert_eq!(other.encoded_2718(), damaged);
                }
            }
        }
    }
}

#[test]
fn a_transaction_must_be_signed_for_this_chain() {
    assert_refusal(
        sign(TxLegacy { chain_id: None, ..legacy() }),
        "only replay-protected (EIP-155) transactions allowed over RPC",
    );
    let mut lenient = rules();
    lenient.submission_rules.allows_unprotected = true;
    assert_eq!(verdict(sign(TxLegacy { chain_id: None, ..legacy() }), &lenient), Ok(()));
    let text = "invalid sender: invalid chain id for signer: have 1 want 1337";
    assert_refusal(sign(TxLegacy { chain_id: Some(1), ..legacy() }), text);
    assert_refusal(sign(TxEip1559 { chain_id: 1, ..eip1559() }), text);
}

#[test]
fn invalid_signatures_are_rejected() {
    let text = "invalid sender: invalid transaction v, r, s values";
    let with = |signature| TxEnvelope::from(eip1559().into_signed(signature));
    assert_refusal(with(Signature::new(U256::ZERO, U256::from(1), false)), text);
    assert_refusal(with(Signature::new(U256::from(1), U256::ZERO, false)), text);
    assert_refusal(with(Signature::new(U256::MAX, U256::from(1), false)), text);

    // EIP-2: the same signature with s mirrored recovers the same sender and is refused.
    let signed = sign(eip1559());
    let order = SECP256K1N_HALF * U256::from(2) + U256::from(1);
    let good = *signed.signature();
    let high = Signature::new(good.r(), order - good.s(), !good.v());
    assert_eq!(with(high).recover_signer_unchecked().unwrap(), signer().address());
    assert_refusal(with(high), text);
}

#[test]
fn transaction_fee_above_the_node_cap_is_rejected() {
    let tx =
        |max_fee_per_gas| sign(TxEip1559 { gas_limit: 1_000_000, max_fee_per_gas, ..eip1559() });
    let ether = 1_000_000_000_000_000_000;
    assert_eq!(verdict(tx(ether / 1_000_000), &rules()), Ok(()));
    let text = "tx fee (1.00 ether) exceeds the configured cap (1.00 ether)";
    assert_refusal(tx(ether / 1_000_000 + 1), text);
    let text = "tx fee (12.35 ether) exceeds the configured cap (1.00 ether)";
    assert_refusal(tx(12_345_678_901_234), text);
    assert_refusal(
        sign(TxLegacy { gas_price: ether, ..legacy() }),
        &text.replace("12.35", "21000.00"),
    );
    let mut lenient = rules();
    lenient.submission_rules.fee_cap = None;
    assert_eq!(verdict(tx(ether), &lenient), Ok(()));
}

/// A transaction for chain 1 with a 242-bit gas price.
const OVERSIZED_FEE_TX: [u8; 128] = hex!(
    "f87e809f031eea408f8e1799cb883da2927b1336521d73c2c14accfebb70d5c5ae46698252089409"
    "5e7baea6a6c7c4c2dfeb977efac326af552d87808026a098ff921201554726367d2be8c804a7ff89"
    "ccf285ebc57dff8ae4c44b9c19ac4aa01887321be575c8095f789dd4c743dfe42c1820f9231f98a9"
    "62b210e3ac2452a3"
);

#[test]
fn unpayable_transaction_reports_fee_cap_or_insufficient_funds() {
    let mut rules = TxAdmissionRules { chain_id: 1, ..rules() };
    let text = |raw: &[u8], rules: &TxAdmissionRules| {
        decode_raw_transaction(raw, rules).unwrap_err().to_string()
    };
    let capped = text(&OVERSIZED_FEE_TX, &rules);
    assert!(capped.starts_with("tx fee ("), "{capped}");
    assert!(capped.ends_with(" ether) exceeds the configured cap (1.00 ether)"), "{capped}");
    rules.submission_rules.fee_cap = None;
    let unpaid = text(&OVERSIZED_FEE_TX, &rules);
    assert!(unpaid.starts_with("insufficient funds for gas * price + value: tx cost "), "{unpaid}");
    let elsewhere = TxAdmissionRules { chain_id: 7, ..rules.clone() };
    let expected = "invalid sender: invalid chain id for signer: have 1 want 7";
    assert_eq!(text(&OVERSIZED_FEE_TX, &elsewhere), expected);
    let UnpayableTransaction { hash, sender, .. } =
        validate_unpayable_transaction(&OVERSIZED_FEE_TX, &rules).unwrap().unwrap();
    assert_eq!(hash, keccak256(OVERSIZED_FEE_TX));
    assert_eq!(sender, address!("9da8eb227a1fe47eaf51fee029673adeae485006"));

    // Two more bytes make the gas price wider than 256 bits.
    let mut wider = OVERSIZED_FEE_TX.to_vec();
    wider.splice(3..4, [0xa0 + 1, 1, 1]);
    wider[1] += 2;
    assert_eq!(text(&wider, &rules), "max fee per gas higher than 2^256-1");
    // Bytes that would not decode with a lower fee either keep their decoding error.
    let cut = &OVERSIZED_FEE_TX[..OVERSIZED_FEE_TX.len() - 1];
    assert_eq!(validate_unpayable_transaction(cut, &rules), None);
    assert_eq!(text(cut, &rules), "rlp: value size exceeds available input length");
}

#[test]
fn gas_limit_must_cover_intrinsic_gas() {
    let tx = |gas_limit, input: &[u8]| {
        sign(TxEip1559 { gas_limit, input: Bytes::copy_from_slice(input), ..eip1559() })
    };
    assert_refusal(tx(20_999, &[]), "intrinsic gas too low: gas 20999, minimum needed 21000");
    assert_refusal(
        tx(21_399, &[1; 10]),
        "insufficient gas for floor data gas cost: gas 21399, minimum needed 21400",
    );
    assert_eq!(verdict(tx(21_400, &[1; 10]), &rules()), Ok(()));
    assert_refusal(
        sign(TxEip7702 { gas_limit: 45_999, ..eip7702() }),
        "intrinsic gas too low: gas 45999, minimum needed 46000",
    );
}

#[test]
fn zero_fee_transaction_is_rejected_unless_gas_is_free() {
    let tx = || sign(TxEip1559 { max_fee_per_gas: 0, max_priority_fee_per_gas: 0, ..eip1559() });
    assert_refusal(tx(), "transaction underpriced");
    let spec = ChainSpec::new(&osaka()).unwrap();
    let head = Header { gas_limit: BLOCK_GAS_LIMIT, ..Header::default() };
    let gasless = ClusterOptions { gasless: true, ..ClusterOptions::default() };
    assert_eq!(verdict(tx(), &TxAdmissionRules::after_head(&spec, &head, &gasless)), Ok(()));
}

#[test]
fn gas_limit_must_not_exceed_transaction_and_block_caps() {
    let tx = |gas_limit| sign(TxEip1559 { gas_limit, ..eip1559() });
    assert_refusal(tx(16_777_217), "transaction gas limit too high (cap: 16777216, tx: 16777217)");
    assert_eq!(verdict(tx(16_777_216), &rules()), Ok(()));

    let prague = rules_of(&ChainConfig { osaka_time: None, ..osaka() });
    assert_eq!(verdict(tx(BLOCK_GAS_LIMIT), &prague), Ok(()));
    assert_eq!(verdict(tx(BLOCK_GAS_LIMIT + 1), &prague), Err(PoolError::BlockGasLimit));
}

#[test]
fn transaction_field_limits_are_enforced() {
    assert_refusal(
        sign(TxEip1559 { max_fee_per_gas: 1, max_priority_fee_per_gas: 2, ..eip1559() }),
        "max priority fee per gas higher than max fee per gas",
    );
    assert_refusal(sign(TxEip1559 { nonce: u64::MAX, ..eip1559() }), "nonce has max value");
    assert_refusal(
        sign(TxEip7702 { authorization_list: Vec::new(), ..eip7702() }),
        "set code tx must have at least one authorization tuple",
    );
    let create = |len| {
        let to = TxKind::Create;
        let input = vec![0; len].into();
        sign(TxEip1559 { to, input, gas_limit: 10_000_000, ..eip1559() })
    };
    assert_refusal(create(49_153), "max initcode size exceeded: code size 49153, limit 49152");
    assert_eq!(verdict(create(49_152), &rules()), Ok(()));
    let paris = ChainConfig {
        shanghai_time: None,
        cancun_time: None,
        prague_time: None,
        osaka_time: None,
        ..osaka()
    };
    assert_eq!(verdict(create(49_153), &rules_of(&paris)), Ok(()));
}

#[test]
fn transaction_type_is_rejected_before_its_hardfork() {
    let prague = ChainConfig { prague_time: None, osaka_time: None, ..osaka() };
    let text = |error: Result<(), PoolError>| error.unwrap_err().to_string();
    assert_eq!(
        text(verdict(sign(eip7702()), &rules_of(&prague))),
        "transaction type not supported: type 4 rejected, pool not yet in Prague"
    );
    let istanbul = ChainConfig {
        chain_id: TEST_CHAIN_ID,
        homestead_block: Some(0),
        eip150_block: Some(0),
        eip158_block: Some(0),
        byzantium_block: Some(0),
        constantinople_block: Some(0),
        istanbul_block: Some(0),
        ..ChainConfig::default()
    };
    assert_eq!(
        text(verdict(sign(eip1559()), &rules_of(&istanbul))),
        "transaction type not supported: type 2 rejected, pool not yet in London"
    );
    assert_eq!(verdict(sign(legacy()), &rules_of(&istanbul)), Ok(()));
}

#[test]
fn amsterdam_intrinsic_gas_depends_on_recipient_and_value() {
    let amsterdam = rules_of(&ChainConfig { amsterdam_time: Some(0), ..osaka() });
    let tx = |gas_limit| sign(TxEip1559 { gas_limit, ..eip1559() });
    let to = |to, value, gas_limit| {
        let to = TxKind::Call(to);
        let value = U256::from(value);
        verdict(sign(TxEip1559 { to, value, gas_limit, ..eip1559() }), &amsterdam)
    };
    let lacks = |gas, needed| Err(PoolError::IntrinsicGas { gas, needed });
    assert_eq!(verdict(tx(20_000_000), &amsterdam), Ok(()));
    assert_eq!(verdict(tx(BLOCK_GAS_LIMIT + 1), &amsterdam), Err(PoolError::BlockGasLimit));
    let own = signer().address();
    let other = Address::repeat_byte(9);
    assert_eq!([to(own, 1, 12_000), to(own, 1, 11_999)], [Ok(()), lacks(11_999, 12_000)]);
    assert_eq!([to(other, 0, 15_000), to(other, 0, 14_999)], [Ok(()), lacks(14_999, 15_000)]);
    assert_eq!([to(other, 1, 21_000), to(other, 1, 20_999)], [Ok(()), lacks(20_999, 21_000)]);
    let create = |len| {
        let to = TxKind::Create;
        let input = vec![0; len].into();
        verdict(sign(TxEip1559 { to, input, gas_limit: 10_000_000, ..eip1559() }), &amsterdam)
    };
    assert_eq!(create(60_000), Ok(()));
}

#[test]
fn gas_limit_times_fee_cap_must_fit_into_128_bits() {
    let mut rules = rules();
    rules.submission_rules.fee_cap = None;
    let highest = u128::MAX / 21_000;
    for price in [highest, highest + 1, u128::MAX] {
        let fee = U256::from(price) * U256::from(21_000);
        let expected = (price > highest).then_some(PoolError::FeeOverflow { fee });
        let typed = TxEip1559 { gas_limit: 21_000, max_fee_per_gas: price, ..eip1559() };
        for tx in [sign(TxLegacy { gas_price: price, ..legacy() }), sign(typed)] {
            assert_eq!(decode_raw_transaction(&tx.encoded_2718(), &rules).err(), expected);
        }
    }
}
