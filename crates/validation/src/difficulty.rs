//! The difficulty of proof-of-work blocks.

use alloy_consensus::Header;
use alloy_hardforks::{EthereumHardfork, EthereumHardforks};
use alloy_primitives::U256;
use blockraft_primitives::ChainSpec;

/// The minimum difficulty of a proof-of-work block.
const DIFFICULTY_MIN: u64 = 131_072;
/// The divisor of the parent's difficulty that gives the step of the proof-of-work difficulty
/// adjustment.
const DIFFICULTY_STEP_DIVISOR: u64 = 2048;
/// Number of blocks after which the difficulty bomb doubles.
const BOMB_PERIOD_BLOCKS: u64 = 100_000;
/// The minimum factor of the proof-of-work difficulty adjustment (EIP-2).
const ADJUSTMENT_FACTOR_MIN: i64 = -99;

/// Computes the difficulty of the proof-of-work block at `timestamp` that follows `parent` (yellow
/// paper, EIP-2, EIP-100, and the delays of the bomb).
pub fn next_difficulty(spec: &ChainSpec, parent: &Header, timestamp: u64) -> U256 {
    let number = parent.number + 1;
    let elapsed = timestamp.saturating_sub(parent.timestamp);
    let step = parent.difficulty / U256::from(DIFFICULTY_STEP_DIVISOR);
    let factor = adjustment_factor(spec, parent, number, elapsed);
    let change = step.saturating_mul(U256::from(factor.unsigned_abs()));
    let adjusted = if factor < 0 {
        parent.difficulty.saturating_sub(change)
    } else {
        parent.difficulty.saturating_add(change)
    };
    let floor = adjusted.max(U256::from(DIFFICULTY_MIN));
    let with_bomb = floor.saturating_add(difficulty_bomb(spec, number));
    with_bomb.max(U256::from(DIFFICULTY_MIN))
}

fn adjustment_factor(spec: &ChainSpec, parent: &Header, number: u64, elapsed: u64) -> i64 {
    let elapsed = i64::try_from(elapsed).unwrap_or(i64::MAX);
    if spec.is_byzantium_active_at_block(number) {
        let base = if parent.ommers_hash_is_empty() { 1 } else { 2 };
        (base - elapsed / 9).max(ADJUSTMENT_FACTOR_MIN)
    } else if spec.is_homestead_active_at_block(number) {
        (1 - elapsed / 10).max(ADJUSTMENT_FACTOR_MIN)
    } else if elapsed < 13 {
        1
    } else {
        -1
    }
}

/// Returns the difficulty bomb's term, which doubles every 100,000 blocks after a delay that
/// depends on the hardfork.
fn difficulty_bomb(spec: &ChainSpec, number: u64) -> U256 {
    let delays = [
        (EthereumHardfork::GrayGlacier, 11_400_000),
        (EthereumHardfork::ArrowGlacier, 10_700_000),
        (EthereumHardfork::London, 9_700_000),
        (EthereumHardfork::MuirGlacier, 9_000_000),
        (EthereumHardfork::Constantinople, 5_000_000),
        (EthereumHardfork::Byzantium, 3_000_000),
    ];
    let active = |hardfork| spec.ethereum_fork_activation(hardfork).active_at_block(number);
    let delay =
        delays.iter().find(|(hardfork, _)| active(*hardfork)).map_or(0, |(_, delay)| *delay);
    let periods = number.saturating_sub(delay) / BOMB_PERIOD_BLOCKS;
    match periods.checked_sub(2) {
        Some(exponent) => U256::ONE << usize::try_from(exponent.min(255)).expect("at most 255"),
        None => U256::ZERO,
    }
}
