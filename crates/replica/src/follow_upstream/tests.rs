use super::*;

/// A chain whose blocks above a given height belong to a branch.
#[derive(Clone, Copy, Debug)]
struct SyntheticChain {
    head: u64,
    branch_point: u64,
    branch: u8,
    finalized: u64,
    /// The lowest block that is not pruned.
    oldest_retained: u64,
}

fn trunk(head: u64) -> SyntheticChain {
    SyntheticChain { head, branch_point: u64::MAX, branch: 0, finalized: 0, oldest_retained: 0 }
}

fn branch(branch_point: u64, head: u64) -> SyntheticChain {
    SyntheticChain { branch_point, branch: 1, ..trunk(head) }
}

impl SyntheticChain {
    fn block(&self, number: u64) -> BlockNumHash {
        let mut hash = B256::left_padding_from(&number.to_be_bytes());
        hash[0] = 1 + if number > self.branch_point { self.branch } else { 0 };
        BlockNumHash { number, hash }
    }
}

impl FollowerChainView for SyntheticChain {
    fn head(&self) -> BlockNumHash {
        self.block(self.head)
    }

    fn hash_at(&self, number: u64) -> Option<B256> {
        (self.oldest_retained..=self.head).contains(&number).then(|| self.block(number).hash)
    }

    fn finalized_height(&self) -> u64 {
        self.finalized
    }

    fn oldest_state_height(&self) -> u64 {
        0
    }
}

/// Runs a new follower until it has an import whose blocks build on the parent, and describes the
/// result.
fn describe_decision(local: SyntheticChain, sources: &[SyntheticChain]) -> String {
    let mut follower = UpstreamFollower::new(sources.len());
    for (index, upstream_index) in sources.iter().enumerate() {
        follower.on_head(index, Some(upstream_index.head()));
    }
    while let Some(command) = follower.next_command(MonotonicMillis(0), &local) {
        let outcome = match command {
            UpstreamSyncCommand::FetchBlockHash { source: upstream_index, number } => {
                UpstreamSyncOutcome::BlockHash(sources[upstream_index].block(number).hash)
            }
            UpstreamSyncCommand::ImportBlocks(BlockImportRequest {
                upstream_index,
                parent,
                required_height,
                last_height,
            }) => {
                if sources[upstream_index].block(parent.number) == parent {
                    return format!(
                        "{upstream_index}: after {}, {required_height} to {last_height}",
                        parent.number
                    );
                }
                UpstreamSyncOutcome::ParentMismatch
            }
        };
        follower.on_outcome(MonotonicMillis(0), &local, command, outcome);
    }
    match follower.halting_fault() {
        Some((_, UpstreamEndpointFault::Diverged { block, is_final })) => {
            format!("diverged at {}, final: {is_final}", block.number)
        }
        Some((_, UpstreamEndpointFault::Unverifiable { block })) => {
            format!("unknown at {}", block.number)
        }
        _ => "idle".to_owned(),
    }
}

#[test]
fn upstream_sync_chooses_the_next_block_to_import_from_the_local_and_upstream_heads() {
    let with_final = SyntheticChain { finalized: 96, ..trunk(100) };
    for (local, sources, expected) in [
        (trunk(100), vec![trunk(100)], "idle"),
        (trunk(100), vec![trunk(80)], "idle"),
        (trunk(100), vec![trunk(101), trunk(120)], "1: after 100, 101 to 120"),
        (trunk(100), vec![trunk(900)], "0: after 100, 101 to 164"),
        (trunk(100), vec![branch(95, 101)], "0: after 95, 100 to 101"),
        (trunk(100), vec![branch(95, 97)], "0: after 95, 97 to 97"),
        (trunk(100), vec![branch(95, 97), trunk(99)], "idle"),
        (trunk(400), vec![branch(144, 500)], "0: after 144, 400 to 400"),
        (trunk(400), vec![branch(143, 500)], "diverged at 144, final: false"),
        (with_final, vec![branch(96, 101)], "0: after 96, 100 to 101"),
        (with_final, vec![branch(95, 101)], "diverged at 96, final: true"),
        (with_final, vec![branch(95, 110), trunk(101)], "1: after 100, 101 to 101"),
    ] {
        assert_eq!(describe_decision(local, &sources), expected, "{local:?} {sources:?}");
    }
}

#[test]
fn upstream_at_a_pruned_height_neither_confirms_nor_contradicts_the_local_chain() {
    let local = SyntheticChain { oldest_retained: 80, finalized: 100, ..trunk(100) };
    for unknown in [trunk(5), branch(0, 5)] {
        for (sources, expected) in [
            (vec![unknown], "unknown at 5"),
            (vec![unknown, unknown], "unknown at 5"),
            (vec![unknown, trunk(100)], "idle"),
            (vec![unknown, trunk(101)], "1: after 100, 101 to 101"),
        ] {
            assert_eq!(describe_decision(local, &sources), expected, "{sources:?}");
        }
    }
}

#[test]
fn upstream_at_a_pruned_height_counts_again_once_it_can_be_compared() {
    let local = SyntheticChain { oldest_retained: 80, finalized: 100, ..trunk(100) };
    for (later, has_command) in [(trunk(80), false), (trunk(101), true), (branch(0, 80), true)] {
        let mut follower = UpstreamFollower::new(1);
        follower.on_head(0, Some(trunk(5).head()));
        assert_eq!(follower.next_command(MonotonicMillis(0), &local), None);
        assert_eq!(follower.best_endpoint(), None);
        follower.on_head(0, Some(later.head()));
        assert_eq!(
            follower.next_command(MonotonicMillis(0), &local).is_some(),
            has_command,
            "{later:?}"
        );
        assert_eq!(follower.endpoint_fault(0), None, "{later:?}");
    }
}

#[test]
fn upstream_sync_halts_only_if_every_responding_upstream_is_faulty() {
    let local = trunk(10);
    let mut follower = UpstreamFollower::new(2);
    (0..2).for_each(|source| follower.on_head(source, Some(trunk(11).head())));
    for source in 0..2 {
        assert_eq!(follower.halting_fault(), None);
        let command = follower.next_command(MonotonicMillis(0), &local).unwrap();
        assert!(
            matches!(command, UpstreamSyncCommand::ImportBlocks(order) if order.upstream_index == source)
        );
        let outcome =
            UpstreamSyncOutcome::InvalidBlock { block: trunk(11).head(), rule: String::new() };
        follower.on_outcome(MonotonicMillis(0), &local, command, outcome);
    }
    assert!(follower.halting_fault().is_some());
    assert_eq!(follower.next_command(MonotonicMillis(SOURCE_BACKOFF_MS_MAX - 1), &local), None);
    assert!(follower.next_command(MonotonicMillis(SOURCE_BACKOFF_MS_MAX), &local).is_some());
    (0..2).for_each(|source| follower.on_head(source, None));
    assert_eq!(follower.halting_fault(), None);
}

#[test]
fn upstream_sync_halts_when_all_upstream_chains_are_reset() {
    for reset in [branch(0, 3), branch(0, 8), branch(0, 30)] {
        let local = SyntheticChain { finalized: 5, ..trunk(10) };
        let mut follower = UpstreamFollower::new(3);
        follower.current_source = Some(1);
        (0..3).for_each(|source| follower.on_head(source, Some(reset.head())));
        while let Some(command) = follower.next_command(MonotonicMillis(0), &local) {
            let outcome = match command {
                UpstreamSyncCommand::FetchBlockHash { number, .. } => {
                    UpstreamSyncOutcome::BlockHash(reset.block(number).hash)
                }
                UpstreamSyncCommand::ImportBlocks(_) => UpstreamSyncOutcome::ParentMismatch,
            };
            follower.on_outcome(MonotonicMillis(0), &local, command, outcome);
        }
        assert!(follower.halting_fault().is_some(), "{reset:?}");
    }
}

#[test]
fn locally_built_blocks_are_finalized_without_a_finality_record() {
    for (recorded, last_instant, expected) in
        [(None, 0, 36), (None, 90, 90), (None, 100, 100), (Some(10), 0, 10), (Some(10), 100, 100)]
    {
        assert_eq!(last_final_height(100, recorded, |number| number <= last_instant), expected);
    }
}

#[test]
fn finalized_block_is_always_on_the_local_chain() {
    use UpstreamFinalityTag::{Block, Depth, Unknown};
    let chain = trunk(100);
    let other = branch(80, 200);
    for (tag, is_tip_newer, expected) in [
        (Unknown, true, 20),
        (Depth(64), false, 36),
        (Block(chain.block(90)), false, 90),
        (Block(chain.block(10)), false, 20),
        (Block(other.block(90)), true, 20),
        (Block(other.block(150)), false, 20),
        (Block(chain.block(150)), true, 100),
    ] {
        let tags = UpstreamFinalityTags { safe: Unknown, finalized: tag };
        let known = [Some(other.block(95)), Some(chain.block(20))];
        let got =
            next_finality_hashes(tags, 100, is_tip_newer, known, |number| chain.hash_at(number));
        let hash = chain.block(expected).hash;
        assert_eq!((got.safe, got.finalized), (hash, hash), "{tag:?}");
    }
}

#[test]
fn upstream_poll_interval_is_a_quarter_of_the_block_time() {
    for (block_time_ms, expected) in [(100, 50), (1000, 250), (12_000, 2000)] {
        let mut timer = HeadPollTimer::default();
        (0..5)
            .for_each(|number| timer.observe_head(MonotonicMillis(number * block_time_ms), number));
        assert_eq!(timer.interval_ms(MonotonicMillis(4 * block_time_ms), false), expected);
    }
}

#[test]
fn sync_lag_ignores_the_first_block_of_a_long_idle_upstream_unless_it_stays_unimported() {
    let mut timer = SyncLagTracker::default();
    assert_eq!(timer.lag_ms(MonotonicMillis(0), (5, 100), Some((9, 160))), 60_000);
    assert_eq!(timer.lag_ms(MonotonicMillis(10), (9, 160), Some((9, 160))), 0);
    assert_eq!(timer.lag_ms(MonotonicMillis(20), (9, 160), Some((10, 3760))), 0);
    assert_eq!(timer.lag_ms(MonotonicMillis(2000), (9, 160), Some((10, 3760))), 3_600_000);
    assert_eq!(timer.lag_ms(MonotonicMillis(3000), (9, 160), None), 0);
}

#[test]
fn fixed_block_time_is_inferred_only_from_even_spacing_with_an_empty_block() {
    for (timestamps, is_empty, expected) in [
        (&[0, 5, 10, 15][..], true, Some(5000)),
        (&[0, 0, 1, 1, 2], true, Some(1000)),
        (&[0, 5, 10, 15], false, None),
        (&[0, 1, 2, 60], true, None),
        (&[7, 7, 7, 7], true, None),
        (&[0, 5], true, None),
    ] {
        let blocks: Vec<_> = timestamps.iter().map(|timestamp| (*timestamp, is_empty)).collect();
        assert_eq!(poll_timing::regular_block_interval_ms(&blocks), expected, "{timestamps:?}");
    }
}

#[test]
fn upstream_stall_threshold_exceeds_recent_and_configured_block_intervals() {
    for (empty_block_interval_ms, round_timeout_ms, timestamps, expected) in [
        (5000, 0, &[0, 5, 10, 15][..], Some(15_000)),
        (0, 0, &[0, 5, 10, 15], Some(15_000)),
        (1000, 0, &[0, 1, 21, 22], Some(31_000)),
        (1000, 9000, &[0, 1, 2, 3], Some(16_000)),
        (600_000, 1000, &[0, 1, 2, 3], Some(1_800_000)),
        (1000, 0, &[0, u64::MAX], Some(u64::MAX)),
        (0, 1000, &[0, 1, 21, 22], None),
    ] {
        let blocks: Vec<_> = timestamps.iter().map(|timestamp| (*timestamp, true)).collect();
        let configured = ConfiguredBlockIntervals { empty_block_interval_ms, round_timeout_ms };
        assert_eq!(
            chain_stall_threshold_ms(configured, &blocks),
            expected,
            "{configured:?} {timestamps:?}"
        );
    }
}
