//! The pace of blocks on a chain whose time is ahead of the leader's clock.

use super::*;
use blockraft_primitives::{DevelopmentControlChange, MemberChainKind, MonotonicMillis};
use blockraft_replica::{
    BlockProducer, BlockProducerAction, BlockProducerInput, ClockReading, LocalBlockOptions,
};

const HOUR_MS: u64 = 3_600_000;

/// Elects a leader whose clock is behind the head by each of `lags_ms` in turn. Returns the time
/// from the head to its next empty block.
fn empty_block_interval_ms(chain: &SimulatedChain, block_time_ms: u64, lags_ms: &[u64]) -> u64 {
    let clock = |lag_ms: u64| ClockReading {
        monotonic: MonotonicMillis(0),
        unix_ms: chain.head().timestamp * 1000 - lag_ms,
    };
    let options = LocalBlockOptions { block_time_ms: Some(block_time_ms), ..Default::default() };
    let mut producer =
        BlockProducer::<()>::new(chain, clock(lags_ms[0]), 1, options, MemberChainKind::default());
    for lag_ms in lags_ms {
        producer.step(chain, clock(*lag_ms), BlockProducerInput::Tick);
    }

    let mut now = clock(*lags_ms.last().unwrap());
    producer.step(chain, now, BlockProducerInput::ServingClients);
    producer.step(chain, now, BlockProducerInput::RoleChanged { term: Some(1), leader: Some(1) });
    let mut input = BlockProducerInput::CaughtUp { term: 1, is_fit: true };
    loop {
        let action = producer.step(chain, now, input).into_iter().next().unwrap();
        input = match action {
            BlockProducerAction::SetTimer(at) => {
                now.monotonic = at;
                BlockProducerInput::TimerFired
            }
            BlockProducerAction::BuildBlock(id, request) => {
                BlockProducerInput::BuildFinished(id, chain.build_block(&request, None).ok())
            }
            // The first build only looks for transactions.
            BlockProducerAction::DiscardBlock(_) => BlockProducerInput::TimerFired,
            BlockProducerAction::ProposeEntry { .. } => return now.monotonic.0,
            other => panic!("{other:?}"),
        };
    }
}

#[test]
fn blocks_slow_down_only_while_the_head_is_ahead_of_the_clock() {
    let (chain, _) = chain_with_one_block();
    for (block_time_ms, lag_ms, expected_ms) in [
        (1_000, 0, 1_000),
        (1_000, 5_000, 1_000),
        (1_000, 8 * HOUR_MS, 5_000),
        (12_000, 8 * HOUR_MS, 12_000),
        (250, 8 * HOUR_MS, 250),
    ] {
        let interval_ms = empty_block_interval_ms(&chain, block_time_ms, &[lag_ms]);
        assert_eq!(interval_ms, expected_ms, "{block_time_ms} ms, {lag_ms} ms behind");
    }
}

#[test]
fn lead_after_a_test_method_stays_unless_the_clock_was_set_back() {
    let (mut chain, _) = chain_with_one_block();
    apply_with_crashes(&mut chain, |chain| {
        chain.development_command_entry(DevelopmentCommand::Snapshot)
    });
    assert_eq!(empty_block_interval_ms(&chain, 1_000, &[HOUR_MS]), 1_000);
    assert_eq!(empty_block_interval_ms(&chain, 1_000, &[0, HOUR_MS, HOUR_MS]), 5_000);

    // The chain's own clock counts, not the leader's.
    apply_with_crashes(&mut chain, |chain| {
        let change = DevelopmentControlChange::IncreaseTime(3_600);
        chain.development_command_entry(DevelopmentCommand::Set(change))
    });
    assert_eq!(empty_block_interval_ms(&chain, 1_000, &[0, HOUR_MS]), 1_000);
}

#[test]
fn lead_of_a_genesis_stays() {
    let mut genesis = ClusterGenesis::clone(&single_account_genesis(false));
    genesis.header = Sealed::new(Header { timestamp: 1 << 33, ..Header::clone(&genesis.header) });
    let disk = SimulatedDisk::new(&genesis);
    let config = SimulatedChainConfig { genesis: genesis.into(), pool_capacity: 32, mutant: None };
    let mut chain = SimulatedChain::open(config, disk).unwrap();
    apply_with_crashes(&mut chain, |chain| chain.block_entry(TEST_PROPOSER, None, None).unwrap());

    assert_eq!(empty_block_interval_ms(&chain, 1_000, &[0, HOUR_MS]), 1_000);
}
