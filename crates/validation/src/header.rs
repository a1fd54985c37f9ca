//! Validates a header against its parent.

use crate::{ConsensusError, next_difficulty};
use alloy_consensus::{EMPTY_OMMER_ROOT_HASH, Header, Sealed};
use alloy_eips::{
    eip1559::{BaseFeeParams, INITIAL_BASE_FEE},
    eip4844::DATA_GAS_PER_BLOB,
};
use alloy_hardforks::{EthereumHardfork, EthereumHardforks, ForkCondition};
use alloy_primitives::{B64, U256};
use blockraft_primitives::{ChainSpec, Hardfork, PoaBlockRules, PoaEngine, PoaExtraDataError};

// A new hardfork may add header fields, or rules for headers and bodies.
const _: () = Hardfork::Amsterdam.assert_is_newest_supported();

/// The ways in which a cluster's own chain deviates from Ethereum's header rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeaderValidationRules {
    /// Whether a block may have the same timestamp as its parent, as when blocks are less than a
    /// second apart.
    pub allows_equal_timestamps: bool,
    /// Whether the base fee is fixed at zero.
    pub gasless: bool,
    /// The genesis file's `baseFeePerGas`. If London activates after genesis, Besu also uses it as
    /// the base fee of the first London block.
    pub genesis_base_fee: Option<u128>,
}

const EXTRA_DATA_LEN_MAX: usize = 32;
const GAS_LIMIT_MIN: u64 = 5000;
const GAS_LIMIT_MAX: u64 = i64::MAX as u64;
const GAS_LIMIT_STEP_DIVISOR: u64 = 1024;
const DAO_EXTRA_DATA: &[u8] = b"dao-hard-fork";
const DAO_EXTRA_DATA_BLOCKS: u64 = 10;

/// Validates `header` against its parent. Proof-of-work seals and the authorization of signers are
/// not checked.
pub fn validate_header(
    spec: &ChainSpec,
    rules: HeaderValidationRules,
    parent: &Sealed<Header>,
    header: &Header,
) -> Result<(), ConsensusError> {
    let is_merged = spec.must_be_post_merge(parent, header);
    let signers = spec
        .poa_schedule()
        .filter(|_| !is_merged)
        .map(|signers| signers.rules_at_height(header.number));
    let equal_timestamps = match signers {
        Some(by_height) => {
            let by_time = spec
                .poa_schedule()
                .map(|it| it.rules_at_timestamp(header.number, header.timestamp));
            by_time.iter().chain([by_height]).any(PoaBlockRules::allows_equal_timestamps)
        }
        // Without Paris, only a cluster makes blocks with the rules of the merge.
        None => {
            rules.allows_equal_timestamps
                || (is_merged && !spec.is_paris_active_at_block(header.number))
        }
    };
    validate_parent_link(equal_timestamps, parent, header)?;
    match signers {
        Some(signers) => validate_poa_fields(signers, header)?,
        None if spec.poa_rules(header).is_some() => {
            return Err(ConsensusError::PoaBlockAfterTransition);
        }
        None => validate_extra_data(spec, header)?,
    }
    validate_gas_limit(spec, parent, header)?;
    validate_base_fee(spec, rules, parent, header)?;
    if signers.is_none() {
        validate_pow_fields(spec, is_merged, parent, header)?;
    }
    validate_hardfork_fields(spec, header)?;
    validate_header_blob_gas(spec, parent, header)
}

/// Checks the header fields that Clique, IBFT and QBFT use in their own way.
fn validate_poa_fields(signers: &PoaBlockRules, header: &Header) -> Result<(), ConsensusError> {
    let engine = signers.engine;
    let got = header.difficulty;
    signers.fee_recipient(header)?;
    if header.extra_data.len() <= EXTRA_DATA_LEN_MAX {
        return Err(PoaExtraDataError::InvalidLayout(engine).into());
    }
    // A Clique signer that is in turn uses 2 (EIP-225).
    if got != U256::ONE && (engine != PoaEngine::Clique || got != U256::from(2)) {
        return Err(ConsensusError::InvalidPoaDifficulty { got, engine });
    }
    if header.ommers_hash != EMPTY_OMMER_ROOT_HASH {
        return Err(ConsensusError::OmmersInPoaBlock);
    }
    Ok(())
}

fn validate_parent_link(
    equal_timestamps: bool,
    parent: &Sealed<Header>,
    header: &Header,
) -> Result<(), ConsensusError> {
    if header.parent_hash != parent.hash() {
        let got = header.parent_hash;
        return Err(ConsensusError::ParentHashMismatch { got, expected: parent.hash() });
    }
    if Some(header.number) != parent.number.checked_add(1) {
        let expected = parent.number.saturating_add(1);
        return Err(ConsensusError::BlockNumberMismatch { got: header.number, expected });
    }
    let earliest = parent.timestamp.saturating_add(u64::from(!equal_timestamps));
    if header.timestamp < earliest {
        let got = header.timestamp;
        return Err(ConsensusError::TimestampTooEarly { got, parent: parent.timestamp });
    }
    Ok(())
}

fn validate_extra_data(spec: &ChainSpec, header: &Header) -> Result<(), ConsensusError> {
    if header.extra_data.len() > EXTRA_DATA_LEN_MAX {
        return Err(ConsensusError::ExtraDataTooLong { got: header.extra_data.len() });
    }
    if let ForkCondition::Block(dao) = spec.ethereum_fork_activation(EthereumHardfork::Dao)
        && (dao..dao + DAO_EXTRA_DATA_BLOCKS).contains(&header.number)
        && *header.extra_data != *DAO_EXTRA_DATA
    {
        return Err(ConsensusError::DaoExtraDataMissing);
    }
    Ok(())
}

fn validate_gas_limit(
    spec: &ChainSpec,
    parent: &Header,
    header: &Header,
) -> Result<(), ConsensusError> {
    let got = header.gas_limit;
    if !(GAS_LIMIT_MIN..=GAS_LIMIT_MAX).contains(&got) {
        return Err(ConsensusError::GasLimitOutOfRange { got });
    }
    if header.gas_used > got {
        return Err(ConsensusError::GasUsedExceedsLimit { got: header.gas_used, limit: got });
    }
    // GoQuorum's engines do not bound the change, and its miner raises a low limit in one step.
    if spec
        .poa_schedule()
        .is_some_and(|signers| signers.is_goquorum() && signers.rules_for_header(header).is_some())
    {
        return Ok(());
    }
    let london = spec.is_london_active_at_block(header.number);
    let parent_limit = if london && !spec.is_london_active_at_block(parent.number) {
        let elasticity = BaseFeeParams::ethereum().elasticity_multiplier as u64;
        parent.gas_limit.saturating_mul(elasticity).min(GAS_LIMIT_MAX)
    } else {
        parent.gas_limit
    };
    if got.abs_diff(parent_limit) >= parent_limit / GAS_LIMIT_STEP_DIVISOR {
        return Err(ConsensusError::GasLimitChangeTooLarge { got, parent: parent_limit });
    }
    Ok(())
}

fn validate_base_fee(
    spec: &ChainSpec,
    rules: HeaderValidationRules,
    parent: &Header,
    header: &Header,
) -> Result<(), ConsensusError> {
    let expected = if !spec.is_london_active_at_block(header.number) {
        None
    } else if rules.gasless {
        Some(0)
    } else if !spec.is_london_active_at_block(parent.number) {
        Some(INITIAL_BASE_FEE)
    } else {
        parent.next_block_base_fee(BaseFeeParams::ethereum())
    };
    // Besu's `zeroBaseFee` turns the check off, because it may be added to a chain that has had
    // base fees.
    let is_valid_in_besu = |fee: u64| {
        let is_first = !spec.is_london_active_at_block(parent.number);
        expected.is_some()
            && spec.poa_rules(header).is_some()
            && (rules.gasless || (is_first && rules.genesis_base_fee == Some(fee.into())))
    };
    if header.base_fee_per_gas != expected && !header.base_fee_per_gas.is_some_and(is_valid_in_besu)
    {
        return Err(ConsensusError::BaseFeeMismatch { got: header.base_fee_per_gas, expected });
    }
    Ok(())
}

fn validate_pow_fields(
    spec: &ChainSpec,
    is_merged: bool,
    parent: &Header,
    header: &Header,
) -> Result<(), ConsensusError> {
    let expected =
        if is_merged { U256::ZERO } else { next_difficulty(spec, parent, header.timestamp) };
    if header.difficulty != expected {
        return Err(ConsensusError::DifficultyMismatch { got: header.difficulty, expected });
    }
    if is_merged && header.nonce != B64::ZERO {
        return Err(ConsensusError::NonceNotZero);
    }
    if is_merged && header.ommers_hash != EMPTY_OMMER_ROOT_HASH {
        return Err(ConsensusError::OmmersAfterMerge);
    }
    Ok(())
}

/// Checks that each hardfork-specific field is present exactly if its hardfork is active.
fn validate_hardfork_fields(spec: &ChainSpec, header: &Header) -> Result<(), ConsensusError> {
    let time = header.timestamp;
    let shanghai = spec.is_shanghai_active_at_timestamp(time);
    let cancun = spec.is_cancun_active_at_timestamp(time);
    let prague = spec.is_prague_active_at_timestamp(time);
    let amsterdam = spec.is_amsterdam_active_at_timestamp(time);
    // Some releases of Besu leave the withdrawals out of a proof-of-authority block.
    let omits_withdrawals = header.withdrawals_root.is_none() && spec.poa_rules(header).is_some();
    // Before 26.1 Besu omits the beacon root, and its encoding of the header ends there.
    let is_short = header.parent_beacon_block_root.is_none() && spec.poa_rules(header).is_some();
    let fields = [
        ("withdrawalsRoot", header.withdrawals_root.is_some(), shanghai && !omits_withdrawals),
        ("blobGasUsed", header.blob_gas_used.is_some(), cancun),
        ("excessBlobGas", header.excess_blob_gas.is_some(), cancun),
        ("parentBeaconBlockRoot", header.parent_beacon_block_root.is_some(), cancun && !is_short),
        ("requestsHash", header.requests_hash.is_some(), prague && !is_short),
        ("blockAccessListHash", header.block_access_list_hash.is_some(), amsterdam),
        ("slotNumber", header.slot_number.is_some(), amsterdam),
    ];
    match fields.into_iter().find(|(_, present, is_required)| present != is_required) {
        Some((field, present, _)) => Err(ConsensusError::HardforkFieldMismatch { field, present }),
        None => Ok(()),
    }
}

fn validate_header_blob_gas(
    spec: &ChainSpec,
    parent: &Header,
    header: &Header,
) -> Result<(), ConsensusError> {
    let Some(params) = spec.blob_params(header.timestamp) else { return Ok(()) };
    let expected = parent.next_block_excess_blob_gas(params).unwrap_or_default();
    let got = header.excess_blob_gas.unwrap_or_default();
    if got != expected {
        return Err(ConsensusError::ExcessBlobGasMismatch { got, expected });
    }
    let used = header.blob_gas_used.unwrap_or_default();
    let limit = params.max_blob_count * DATA_GAS_PER_BLOB;
    if used > limit || !used.is_multiple_of(DATA_GAS_PER_BLOB) {
        return Err(ConsensusError::BlobGasOutOfRange { got: used, limit });
    }
    Ok(())
}
