//! The kind of a chain, according to the log and according to one member's flags.
//!
//! The two are separate types, because the effect of a log entry must not depend on a flag. Code
//! that applies entries can reach only [`LoggedChainKind`].

use crate::{ClusterOptions, ReplicatedBlockSource};

/// The kind of chain that the log records. It is the same on every member at one log index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoggedChainKind {
    /// Whether the cluster follows another chain, or has taken one over.
    pub source: ReplicatedBlockSource,
    /// Whether test methods may change accounts, time and block production.
    pub is_development: bool,
}

impl LoggedChainKind {
    /// Returns whether blocks come from another chain. The cluster then builds none.
    pub fn is_following(self) -> bool {
        self.source == ReplicatedBlockSource::Following
    }

    /// Returns the height of the last block imported from a followed chain, if the cluster has
    /// since taken over building its blocks.
    pub fn taken_over_at(self) -> Option<u64> {
        self.source.taken_over_at()
    }

    /// Returns whether the cluster follows another chain, or has taken one over.
    pub fn has_followed(self) -> bool {
        !self.source.is_unrecorded()
    }
}

/// The flags of a member that select a kind of chain.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChainKindFlags {
    /// Whether the member serves the Engine API.
    pub serves_engine_api: bool,
    /// Whether the member is a development node, as with `dev` and `anvil`.
    pub serves_test_methods: bool,
    /// Whether the member has a URL to follow.
    pub has_upstream: bool,
}

/// The kind of chain that a member runs, decided once at its start. It selects the member's tasks
/// and what it proposes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberChainKind {
    /// The source of blocks at the member's start.
    pub mode: MemberMode,
    /// Whether the member has a URL to follow, and the chain has not been taken over.
    pub has_upstream: bool,
    /// Whether the member turns its chain into a development chain. A genesis file alone must not:
    /// a replacement member with another file would open the test methods of a running cluster.
    pub enables_development: bool,
}

/// The source of a member's blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberMode {
    /// The leader builds blocks from the pool.
    #[default]
    Cluster,
    /// The leader builds blocks from the pool, and test methods change accounts, time and block
    /// production.
    Development,
    /// A consensus client supplies blocks through the Engine API.
    ConsensusClient,
    /// Blocks come from another chain until that is taken over. The leader then builds them from
    /// the pool.
    Follower,
    /// The chain was imported and is served for reading.
    ReadOnly,
}

impl MemberChainKind {
    /// Decides the kind from a member's flags, the options of its genesis file, and its log.
    /// `has_imported_head` says that the last block was imported from another network.
    pub fn new(
        flags: ChainKindFlags,
        genesis: &ClusterOptions,
        logged: LoggedChainKind,
        has_imported_head: bool,
    ) -> Self {
        let has_upstream = flags.has_upstream && logged.taken_over_at().is_none();
        let mode = if flags.serves_engine_api || genesis.engine {
            MemberMode::ConsensusClient
        } else if logged.is_following() || has_upstream {
            MemberMode::Follower
        } else if has_imported_head && !logged.has_followed() {
            MemberMode::ReadOnly
        } else if flags.serves_test_methods || genesis.development {
            MemberMode::Development
        } else {
            MemberMode::Cluster
        };

        let enables_development = mode == MemberMode::Development && flags.serves_test_methods;
        Self { mode, has_upstream, enables_development }
    }

    /// Returns whether the leader builds every block from the pool.
    pub fn builds_all_blocks(self) -> bool {
        matches!(self.mode, MemberMode::Cluster | MemberMode::Development)
    }

    /// Returns whether the leader builds blocks from the pool, now or after a take-over.
    pub fn may_build_blocks(self) -> bool {
        self.builds_all_blocks() || self.mode == MemberMode::Follower
    }

    /// Returns whether blocks are expected from an upstream, so that this member must not build
    /// any: the cluster follows another chain, or the member has an upstream and the log records no
    /// source yet.
    pub fn expects_upstream_blocks(self, logged: LoggedChainKind) -> bool {
        logged.is_following() || (self.has_upstream && !logged.has_followed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LastFollowedBlock;
    use MemberMode::{Cluster, ConsensusClient, Development, Follower, ReadOnly};
    use ReplicatedBlockSource::{Following, TakenOver, Unrecorded};

    const TAKEN_OVER: ReplicatedBlockSource =
        TakenOver(LastFollowedBlock { number: 7, hash: alloy_primitives::B256::ZERO });

    /// The logged source, `--follow` and an imported head; then the mode without and with test
    /// methods, and whether the member expects blocks from an upstream.
    const TRUTH_TABLE: [(ReplicatedBlockSource, bool, bool, [MemberMode; 2], bool); 12] = [
        (Unrecorded, false, false, [Cluster, Development], false),
        (Unrecorded, false, true, [ReadOnly, ReadOnly], false),
        (Unrecorded, true, false, [Follower, Follower], true),
        (Unrecorded, true, true, [Follower, Follower], true),
        (Following, false, false, [Follower, Follower], true),
        (Following, false, true, [Follower, Follower], true),
        (Following, true, false, [Follower, Follower], true),
        (Following, true, true, [Follower, Follower], true),
        (TAKEN_OVER, false, false, [Cluster, Development], false),
        (TAKEN_OVER, false, true, [Cluster, Development], false),
        (TAKEN_OVER, true, false, [Cluster, Development], false),
        (TAKEN_OVER, true, true, [Cluster, Development], false),
    ];

    #[test]
    fn member_kind_follows_its_truth_table() {
        for (source, has_upstream, has_imported_head, modes, expects_upstream) in TRUTH_TABLE {
            for bits in 0..32 {
                let [serves_engine_api, serves_test_methods, engine, development, is_development] =
                    std::array::from_fn(|bit| bits & (1 << bit) != 0);
                let flags = ChainKindFlags { serves_engine_api, serves_test_methods, has_upstream };
                let genesis = ClusterOptions { engine, development, ..ClusterOptions::default() };
                let logged = LoggedChainKind { source, is_development };
                let kind = MemberChainKind::new(flags, &genesis, logged, has_imported_head);

                let expected = if serves_engine_api || engine {
                    ConsensusClient
                } else {
                    modes[usize::from(serves_test_methods || development)]
                };
                let row = format!("{flags:?}, {logged:?}, {has_imported_head}, {bits:05b}");
                assert_eq!(kind.mode, expected, "{row}");
                assert_eq!(kind.expects_upstream_blocks(logged), expects_upstream, "{row}");
                assert_eq!(
                    kind.enables_development,
                    expected == Development && serves_test_methods,
                    "{row}"
                );
            }
        }
    }

    #[test]
    fn member_with_an_upstream_builds_blocks_only_after_the_take_over() {
        let flags = ChainKindFlags { has_upstream: true, ..ChainKindFlags::default() };
        let genesis = ClusterOptions::default();
        let kind = MemberChainKind::new(flags, &genesis, LoggedChainKind::default(), false);

        let expects_upstream = [Unrecorded, Following, TAKEN_OVER].map(|source| {
            kind.expects_upstream_blocks(LoggedChainKind { source, is_development: false })
        });
        assert_eq!(expects_upstream, [true, true, false]);
        assert!(kind.may_build_blocks());
        assert!(!kind.builds_all_blocks());
    }
}
