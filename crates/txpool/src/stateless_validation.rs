//! Stateless validation of raw transactions.
//!
//! [`decode_raw_transaction`] performs all checks. [`parse_raw_transaction`] is the cheap half (1
//! µs) and [`recover_transaction`] the expensive one (50 µs), for shells that recover on worker
//! threads.

mod blobs;
mod oversized_fees;

pub use blobs::load_kzg_trusted_setup;
pub(crate) use blobs::max_blob_cost;
pub use oversized_fees::{UnpayableTransaction, validate_unpayable_transaction};

use crate::{
    PoolError,
    intrinsic_gas::{
        IntrinsicGasInput, IntrinsicGasRules, TxRecipientKind, amsterdam_intrinsic_and_floor_gas,
        calldata_floor_gas, intrinsic_gas,
    },
};
use alloy_consensus::{
    Header, Signed, Transaction as _, TxEnvelope, TxLegacy, TxType, Typed2718,
    transaction::{Recovered, SignerRecoverable},
};
use alloy_eips::{
    eip2718::{Decodable2718, Eip2718Error, Encodable2718},
    eip7825::MAX_TX_GAS_LIMIT_OSAKA,
};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, U256, address, keccak256};
use blockraft_primitives::{
    Allowlist, Allowlists, ChainRules, ChainSpec, ClusterOptions, ClusterVersion, Hardfork,
    Transaction, impersonated_sender, limits, with_cached_tx_hash,
};
use std::sync::Arc;

/// Maximum size of init code in bytes (EIP-3860, from Shanghai).
const INIT_CODE_SIZE_MAX: usize = 49_152;
/// Maximum size of init code from Amsterdam on (EIP-7954).
const INIT_CODE_SIZE_MAX_AMSTERDAM: usize = 131_072;
/// The highest gas limit of a transaction from Amsterdam on.
const TX_GAS_LIMIT_MAX_AMSTERDAM: u64 = u32::MAX as u64;

/// The deterministic deployment proxy, through which `forge script` creates contracts.
pub(crate) const CREATE2_DEPLOYER: Address = address!("0x4e59b44847b379578588920cA78FbF26c0B4956C");

/// The rules that a transaction must meet to enter the pool on top of a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxAdmissionRules {
    /// EIP-155 chain id.
    pub chain_id: u64,
    /// The block gas limit.
    pub block_gas_limit: u64,
    /// The local transaction rules, such as the fee cap, of the node that receives the transaction
    /// from a client.
    pub submission_rules: LocalTxSubmissionRules,
    /// The minimum priority fee, in wei per gas.
    pub min_priority_fee: u128,
    /// The base fee in wei per gas below which a fee cap is rejected immediately. If `None`, any
    /// cap above zero may wait in the pool.
    pub base_fee: Option<u64>,
    /// The chain's transaction rules that do not depend on the hardfork.
    pub chain_rules: ChainRules,
    /// The version of the replicated protocol, which selects the pool's rules. It is the latest
    /// until the caller sets it.
    pub cluster_version: ClusterVersion,
    /// The accounts that may send transactions and deploy contracts. All may, until the caller sets
    /// the cluster's allowlists.
    pub allowlists: Allowlists,
    /// Whether blocks have a base fee, which is never zero.
    has_base_fee: bool,
    /// The maximum code size of a new contract in bytes, if a setting overrides the hardfork's
    /// limit.
    code_size_limit: Option<usize>,
    hardforks: ActiveHardforks,
}

/// A node's own rules for transactions that clients send to it. They are not consensus rules, and
/// may differ between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalTxSubmissionRules {
    /// The maximum total gas fee of a transaction in wei, or `None` for no limit.
    pub fee_cap: Option<U256>,
    /// Whether legacy transactions without a chain id are accepted (EIP-155).
    pub allows_unprotected: bool,
    /// Whether to accept a transaction with a zero gas price on a chain that has a base fee. It
    /// would never run, and would block its sender's later transactions.
    pub allows_zero_gas_price: bool,
}

impl Default for LocalTxSubmissionRules {
    /// geth's defaults: fees up to one ether, and only protected transactions with a tip.
    fn default() -> Self {
        Self {
            fee_cap: Some(U256::from(WEI_PER_ETHER)),
            allows_unprotected: false,
            allows_zero_gas_price: false,
        }
    }
}

/// The number of wei in one ether.
const WEI_PER_ETHER: u128 = 1_000_000_000_000_000_000;

// A new hardfork may change the types, the intrinsic gas or the limits of transactions.
const _: () = Hardfork::Amsterdam.assert_is_newest_supported();

/// Activation flags of the hardforks that change which transactions the pool accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ActiveHardforks {
    homestead: bool,
    spurious_dragon: bool,
    istanbul: bool,
    berlin: bool,
    london: bool,
    shanghai: bool,
    cancun: bool,
    prague: bool,
    osaka: bool,
    amsterdam: bool,
}

impl TxAdmissionRules {
    /// Returns the pool's transaction rules for the block after `head`, whose settings are
    /// `options`.
    pub fn after_head(spec: &ChainSpec, head: &Header, options: &ClusterOptions) -> Self {
        let number = head.number + 1;
        let time = head.timestamp;
        Self {
            chain_id: spec.chain_id,
            block_gas_limit: options.gas_limit.unwrap_or(head.gas_limit),
            submission_rules: LocalTxSubmissionRules::default(),
            min_priority_fee: options.min_priority_fee.into(),
            base_fee: None,
            chain_rules: spec.rules(),
            cluster_version: ClusterVersion::LATEST,
            allowlists: Allowlists::default(),
            has_base_fee: spec.is_london_active_at_block(number) && !options.gasless,
            code_size_limit: spec.code_size_limit(number),
            hardforks: ActiveHardforks {
                homestead: spec.is_homestead_active_at_block(number),
                spurious_dragon: spec.is_spurious_dragon_active_at_block(number),
                istanbul: spec.is_istanbul_active_at_block(number),
                berlin: spec.is_berlin_active_at_block(number),
                london: spec.is_london_active_at_block(number),
                shanghai: spec.is_shanghai_active_at_timestamp(time),
                cancun: spec.is_cancun_active_at_timestamp(time),
                prague: spec.is_prague_active_at_timestamp(time),
                osaka: spec.is_osaka_active_at_timestamp(time),
                amsterdam: spec.is_amsterdam_active_at_timestamp(time),
            },
        }
    }

    /// Returns the pool's transaction rules for the block at `timestamp` on `parent`, if that block
    /// activates a hardfork that changes them. The block gas limit is a setting, so these rules
    /// leave it unbounded.
    pub fn for_new_hardfork(spec: &ChainSpec, parent: &Header, timestamp: u64) -> Option<Self> {
        let options = ClusterOptions { gas_limit: Some(u64::MAX), ..ClusterOptions::default() };
        let rules = Self::after_head(spec, &Header { timestamp, ..parent.clone() }, &options);
        (rules.hardforks != Self::after_head(spec, parent, &options).hardforks).then_some(rules)
    }

    /// Returns whether the current hardfork allows a transaction that was admitted under an earlier
    /// one.
    pub(crate) fn still_allows(&self, tx: &Transaction) -> bool {
        let has_gas = || check_amsterdam_gas(tx, recipient_kind(tx, tx.signer())).is_ok();
        check_hardfork_rules(tx, self).is_ok() && (!self.hardforks.amsterdam || has_gas())
    }
}

/// Decodes and checks a raw transaction and recovers its sender.
pub fn decode_raw_transaction(
    raw: &[u8],
    rules: &TxAdmissionRules,
) -> Result<Transaction, PoolError> {
    recover_transaction(parse_raw_transaction(raw, rules)?, rules)
}

/// Checks a raw transaction against the allowlists, without the other rules of admission.
pub fn check_raw_tx_allowlists(raw: &[u8], rules: &TxAdmissionRules) -> Result<(), PoolError> {
    let tx = recover_transaction(decode_envelope(raw, rules.chain_rules.tx_bytes_max)?, rules)?;
    check_allowlists(&tx, &rules.allowlists)
}

/// Refuses a transaction that the allowlists of senders and deployers forbid.
pub fn check_allowlists(tx: &Transaction, lists: &Allowlists) -> Result<(), PoolError> {
    let denies =
        |list: &Option<Allowlist>| list.as_ref().is_some_and(|list| !list.contains(&tx.signer()));
    if denies(&lists.senders) {
        return Err(PoolError::SenderNotAuthorized);
    }
    if tx.to().is_none_or(|to| to == CREATE2_DEPLOYER) && denies(&lists.deployers) {
        return Err(PoolError::DeploymentNotAllowed);
    }
    Ok(())
}

/// Decodes a raw transaction and checks all but its signature and its blobs.
pub fn parse_raw_transaction(
    raw: &[u8],
    rules: &TxAdmissionRules,
) -> Result<TxEnvelope, PoolError> {
    let tx = match decode_envelope(raw, rules.chain_rules.tx_bytes_max) {
        Ok(tx) => tx,
        Err(error) => return Err(oversized_fees::oversized_fee_error(raw, rules).unwrap_or(error)),
    };
    // The checks that geth makes in its RPC layer, before the pool, in the same order.
    let fee = U256::from(tx.max_fee_per_gas()).saturating_mul(U256::from(tx.gas_limit()));
    check_fee_cap(fee, rules.submission_rules)?;
    check_replay_protection(&tx, rules.submission_rules)?;
    check_tx_type(&tx, rules)?;
    check_chain_id(&tx, rules)?;
    check_field_limits(&tx, rules)?;
    check_gas_limit(&tx, rules)?;
    check_base_fee(&tx, rules)?;
    check_priority_fee(&tx, rules)?;
    if fee > U256::from(u128::MAX) {
        return Err(PoolError::FeeOverflow { fee });
    }
    Ok(tx)
}

/// Checks a transaction against the next block's hardfork and gas limit. The leader repeats this,
/// because the member that received the transaction may lag.
pub(crate) fn check_hardfork_rules(
    tx: &TxEnvelope,
    rules: &TxAdmissionRules,
) -> Result<(), PoolError> {
    check_tx_type(tx, rules)?;
    check_field_limits(tx, rules)?;
    check_gas_limit(tx, rules)
}

/// Recovers the sender (from Homestead on a high s is invalid, EIP-2), computes the hash, and
/// checks the proofs of blobs.
pub fn recover_transaction(
    tx: TxEnvelope,
    rules: &TxAdmissionRules,
) -> Result<Transaction, PoolError> {
    if let Some(sender) = allowed_impersonated_sender(&tx, rules) {
        return finish_sender_recovery(tx, sender, rules);
    }
    let sender =
        if rules.hardforks.homestead { tx.recover_signer() } else { tx.recover_signer_unchecked() };
    let sender = sender.map_err(|_| PoolError::Signature)?;
    finish_sender_recovery(tx, sender, rules)
}

/// Returns the sender of an impersonated transaction, if the chain accepts such transactions.
pub fn allowed_impersonated_sender(tx: &TxEnvelope, rules: &TxAdmissionRules) -> Option<Address> {
    rules.chain_rules.skips_sender_checks.then(|| impersonated_sender(tx.signature())).flatten()
}

/// Performs the steps of [`recover_transaction`] that follow sender recovery, for a sender that is
/// already known, such as one that another member recovered.
pub fn finish_sender_recovery(
    tx: TxEnvelope,
    sender: Address,
    rules: &TxAdmissionRules,
) -> Result<Transaction, PoolError> {
    if rules.hardforks.amsterdam {
        check_amsterdam_gas(&tx, recipient_kind(&tx, sender))?;
    }
    let may_lack_blobs = rules.chain_rules.allows_impersonation_without_blobs
        && allowed_impersonated_sender(&tx, rules).is_some();
    let tx = match tx {
        // Rollup tests impersonate a batch poster without having its blobs.
        TxEnvelope::Eip4844(signed) if may_lack_blobs && signed.tx().sidecar().is_none() => {
            blobs::check_blob_count(signed.tx().tx().blob_versioned_hashes.len() as u64)?;
            TxEnvelope::Eip4844(signed)
        }
        TxEnvelope::Eip4844(signed) => {
            TxEnvelope::Eip4844(blobs::verify_and_convert_sidecar(signed, rules.hardforks.osaka)?)
        }
        tx => tx,
    };
    // Compute the hash now, on the caller's thread; the envelope caches it.
    tx.tx_hash();
    Ok(Arc::new(Recovered::new_unchecked(tx, sender)))
}

/// Returns whether a signature with a high `s` is invalid (EIP-2).
pub const fn rejects_high_s(rules: &TxAdmissionRules) -> bool {
    rules.hardforks.homestead
}

/// Returns the hash of a raw transaction. A blob transaction's hash does not cover its blobs; bytes
/// that do not decode are hashed as they are.
pub fn raw_transaction_hash(raw: &[u8]) -> B256 {
    if raw.first() == Some(&(TxType::Eip4844 as u8))
        && let Ok(tx) = TxEnvelope::decode_2718(&mut &*raw)
    {
        return *tx.tx_hash();
    }
    keccak256(raw)
}

/// Decodes canonical encodings only, so that the hash of the client's bytes is the hash in the
/// chain.
fn decode_envelope(raw: &[u8], size_max: usize) -> Result<TxEnvelope, PoolError> {
    let is_blob = raw.first() == Some(&(TxType::Eip4844 as u8));
    let limit = if is_blob { limits::BLOB_TX_SIZE_MAX } else { size_max };
    if raw.len() > limit {
        let size = raw.len() as u64;
        let limit = limit as u64;
        return Err(PoolError::Oversized { size, limit });
    }
    let mut rest = raw;
    let decoded = match raw {
        [] | [0..=0x7f] => return Err(PoolError::TooShort),
        [tx_type @ 0..=0x7f, ..] => {
            if *tx_type == 0 || TxType::try_from(*tx_type).is_err() {
                return Err(PoolError::UnknownType);
            }
            TxEnvelope::decode_2718(&mut rest)
        }
        // The envelope's own fallback hides which error the legacy decoder met.
        _ => Signed::<TxLegacy>::fallback_decode(&mut rest).map(TxEnvelope::Legacy),
    };
    let tx = decoded.map_err(rlp_error)?;
    if !rest.is_empty() {
        return Err(PoolError::Rlp("input contains more than one value".to_owned()));
    }
    if tx.encoded_2718() != raw {
        return Err(PoolError::Rlp("non-canonical transaction encoding".to_owned()));
    }
    Ok(if is_blob { tx } else { with_cached_tx_hash(tx, keccak256(raw)) })
}

/// Converts a decoding error to a pool error, with geth's message if geth has the same error.
fn rlp_error(error: Eip2718Error) -> PoolError {
    use alloy_rlp::Error as E;
    let error = match error {
        Eip2718Error::RlpError(error) => error,
        _ => return PoolError::UnknownType,
    };
    let text = match error {
        E::Overflow => "input string too long for integer".to_owned(),
        E::LeadingZero => "non-canonical integer (leading zero bytes)".to_owned(),
        E::InputTooShort => "value size exceeds available input length".to_owned(),
        E::NonCanonicalSingleByte | E::NonCanonicalSize => {
            "non-canonical size information".to_owned()
        }
        E::UnexpectedString => "expected input list".to_owned(),
        E::UnexpectedList => "expected input string or byte".to_owned(),
        other => other.to_string(),
    };
    PoolError::Rlp(text)
}

fn check_tx_type(tx: &TxEnvelope, rules: &TxAdmissionRules) -> Result<(), PoolError> {
    let hardforks = &rules.hardforks;
    let missing_hardfork = match tx.tx_type() {
        TxType::Legacy => None,
        TxType::Eip2930 => (!hardforks.berlin).then_some("Berlin"),
        TxType::Eip1559 => (!hardforks.london).then_some("London"),
        TxType::Eip4844 => (!hardforks.cancun).then_some("Cancun"),
        TxType::Eip7702 => (!hardforks.prague).then_some("Prague"),
    };
    missing_hardfork.map_or(Ok(()), |fork| {
        Err(PoolError::TypeBeforeFork { tx_type: tx.ty(), fork: fork.to_owned() })
    })
}

fn check_fee_cap(fee: U256, rules: LocalTxSubmissionRules) -> Result<(), PoolError> {
    match rules.fee_cap {
        Some(cap) if fee > cap => Err(PoolError::FeeCap { fee, cap }),
        _ => Ok(()),
    }
}

fn check_base_fee(tx: &TxEnvelope, rules: &TxAdmissionRules) -> Result<(), PoolError> {
    let fee_cap = tx.max_fee_per_gas();
    match rules.base_fee {
        Some(base_fee) if fee_cap < base_fee.into() => {
            Err(PoolError::BelowBaseFee { fee_cap, base_fee })
        }
        None if fee_cap == 0
            && rules.has_base_fee
            && !rules.submission_rules.allows_zero_gas_price =>
        {
            Err(PoolError::Underpriced)
        }
        _ => Ok(()),
    }
}

fn check_replay_protection(
    tx: &TxEnvelope,
    rules: LocalTxSubmissionRules,
) -> Result<(), PoolError> {
    let is_unprotected = tx.is_legacy() && tx.chain_id().is_none();
    if is_unprotected && !rules.allows_unprotected { Err(PoolError::Unprotected) } else { Ok(()) }
}

fn check_chain_id(tx: &TxEnvelope, rules: &TxAdmissionRules) -> Result<(), PoolError> {
    let want = rules.chain_id;
    match tx.chain_id() {
        Some(have) if have != want => Err(PoolError::ChainId { have, want }),
        Some(_) if tx.is_legacy() && !rules.hardforks.spurious_dragon => Err(PoolError::Signature),
        _ => Ok(()),
    }
}

fn check_field_limits(tx: &TxEnvelope, rules: &TxAdmissionRules) -> Result<(), PoolError> {
    let size = tx.input().len();
    let limit = match (&rules.hardforks, rules.code_size_limit) {
        (ActiveHardforks { shanghai: false, .. }, _) => usize::MAX,
        (_, Some(code_size_limit)) => code_size_limit.saturating_mul(2),
        (ActiveHardforks { amsterdam: true, .. }, None) => INIT_CODE_SIZE_MAX_AMSTERDAM,
        (_, None) => INIT_CODE_SIZE_MAX,
    };
    if tx.is_create() && size > limit {
        return Err(PoolError::InitCode { size: size as u64, limit: limit as u64 });
    }
    if tx.max_priority_fee_per_gas().is_some_and(|tip| tip > tx.max_fee_per_gas()) {
        return Err(PoolError::TipAboveFeeCap);
    }
    if tx.nonce() == u64::MAX {
        return Err(PoolError::NonceMax);
    }
    if tx.authorization_list().is_some_and(<[_]>::is_empty) {
        return Err(PoolError::NoAuthorization);
    }
    Ok(())
}

fn check_gas_limit(tx: &TxEnvelope, rules: &TxAdmissionRules) -> Result<(), PoolError> {
    let gas = tx.gas_limit();
    let hardforks = &rules.hardforks;
    let has_cap = hardforks.osaka && !hardforks.amsterdam && !rules.chain_rules.ignores_tx_gas_cap;
    if has_cap && gas > MAX_TX_GAS_LIMIT_OSAKA {
        return Err(PoolError::GasCap { cap: MAX_TX_GAS_LIMIT_OSAKA, gas });
    }
    check_block_gas_limit(tx, rules)?;
    if hardforks.amsterdam {
        // The part that depends on the sender is checked after sender recovery.
        return check_amsterdam_gas(tx, TxRecipientKind::Sender);
    }
    let input = intrinsic_input(tx);
    let rules = IntrinsicGasRules {
        homestead: hardforks.homestead,
        istanbul: hardforks.istanbul,
        shanghai: hardforks.shanghai,
    };
    let needed = intrinsic_gas(input, rules);
    if gas < needed {
        return Err(PoolError::IntrinsicGas { gas, needed });
    }
    let needed = calldata_floor_gas(tx.input());
    if hardforks.prague && gas < needed {
        return Err(PoolError::FloorGas { gas, needed });
    }
    Ok(())
}

/// Checks the minimum priority fee. This is repeated when the transaction enters the pool, because
/// the setting may have changed.
pub(crate) fn check_priority_fee(
    tx: &TxEnvelope,
    rules: &TxAdmissionRules,
) -> Result<(), PoolError> {
    let tip = tx.max_priority_fee_per_gas().unwrap_or_else(|| tx.max_fee_per_gas());
    let needed = rules.min_priority_fee;
    if tip < needed { Err(PoolError::PriorityFee { tip, needed }) } else { Ok(()) }
}

/// The fields of a transaction that determine its intrinsic gas.
fn intrinsic_input(tx: &TxEnvelope) -> IntrinsicGasInput<'_> {
    IntrinsicGasInput {
        data: tx.input(),
        is_create: tx.is_create(),
        access_list: tx.access_list(),
        authorization_count: tx.authorization_count().unwrap_or(0),
    }
}

fn recipient_kind(tx: &TxEnvelope, sender: Address) -> TxRecipientKind {
    match tx.to() {
        None => TxRecipientKind::NewContract,
        Some(to) if to == sender => TxRecipientKind::Sender,
        Some(_) => TxRecipientKind::Other { receives_value: !tx.value().is_zero() },
    }
}

/// Checks the gas limit under Amsterdam's rules (EIP-2780, EIP-7976, EIP-7981). The cap of EIP-7825
/// applies to the intrinsic gas, not to the gas limit.
fn check_amsterdam_gas(tx: &TxEnvelope, recipient: TxRecipientKind) -> Result<(), PoolError> {
    let gas = tx.gas_limit();
    let (intrinsic, floor) = amsterdam_intrinsic_and_floor_gas(intrinsic_input(tx), recipient);
    if gas > TX_GAS_LIMIT_MAX_AMSTERDAM {
        return Err(PoolError::GasCap { cap: TX_GAS_LIMIT_MAX_AMSTERDAM, gas });
    }
    if gas < intrinsic {
        return Err(PoolError::IntrinsicGas { gas, needed: intrinsic });
    }
    if gas < floor {
        return Err(PoolError::FloorGas { gas, needed: floor });
    }
    let gas = intrinsic.max(floor);
    if gas > MAX_TX_GAS_LIMIT_OSAKA {
        return Err(PoolError::GasCap { cap: MAX_TX_GAS_LIMIT_OSAKA, gas });
    }
    Ok(())
}

/// Checks the gas limit against the block's. This is repeated when the transaction enters the pool,
/// because the limit may have changed.
pub(crate) fn check_block_gas_limit(
    tx: &TxEnvelope,
    rules: &TxAdmissionRules,
) -> Result<(), PoolError> {
    if tx.gas_limit() > rules.block_gas_limit { Err(PoolError::BlockGasLimit) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
