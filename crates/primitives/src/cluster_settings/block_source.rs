//! The replicated record of where a chain's blocks come from: the cluster itself, or another chain
//! that it follows.

use crate::{
    ClusterOptions, PoaClientDeviationSet, PoaGenesisTransition, SettingsChange, SettingsError,
    StoredClusterSettings,
};
use alloy_consensus::Header;
use alloy_primitives::B256;
use serde::{Deserialize, Serialize};

/// Whether the cluster imports its blocks from another chain's node or builds them, as the
/// replicated settings record it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ReplicatedBlockSource {
    /// The log records no block source, so the genesis file and the node's configuration decide.
    #[default]
    Unrecorded,
    /// Blocks come from another chain's node, and the cluster builds none.
    Following,
    /// The cluster has stopped following another chain, and builds the blocks above this one
    /// itself.
    TakenOver(LastFollowedBlock),
}

/// The last block that the cluster imported from another chain's node before it began to build that
/// chain's blocks itself (the take-over).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LastFollowedBlock {
    /// The height of the last block imported from the followed chain.
    pub number: u64,
    /// The hash of the last block imported from the followed chain.
    pub hash: B256,
}

/// A settings change that concerns importing another chain's blocks (following), or switching to
/// building them (take-over).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BlockSourceChange {
    /// Starts importing blocks from another chain's node. It has no effect after a take-over.
    Follow,
    /// Replaces the settings with those of the followed BlockRaFT chain.
    Adopt {
        /// The options that the followed chain's members have agreed on.
        genesis: Option<Box<ClusterOptions>>,
        /// The followed chain's settings changes.
        changes: Vec<SettingsChange>,
        /// The height after which the followed cluster began to build its own blocks, if it once
        /// followed a chain itself.
        taken_over_at: Option<u64>,
    },
    /// Stops importing blocks, so that the cluster builds those after this one. It has no effect
    /// unless this block is the head.
    TakeOver(LastFollowedBlock),
    /// Sets which deviations of Besu or GoQuorum apply to the execution of proof-of-authority
    /// blocks from this height on.
    Variant(u64, PoaClientDeviationSet),
    /// Adds proof-of-authority transitions to those of the genesis. It has no effect if one of them
    /// is already active.
    Transitions(Vec<PoaGenesisTransition>),
}

impl ReplicatedBlockSource {
    /// Returns whether the log records no block source, which is the default and is omitted when
    /// serialized.
    pub fn is_unrecorded(&self) -> bool {
        *self == Self::Unrecorded
    }

    /// Returns the height of the last block imported from a followed chain, if the cluster has
    /// since taken over building its blocks.
    pub(crate) fn taken_over_at(&self) -> Option<u64> {
        match self {
            Self::TakenOver(last) => Some(last.number),
            Self::Unrecorded | Self::Following => None,
        }
    }
}

impl StoredClusterSettings {
    /// Returns the height above which a BlockRaFT cluster built the chain's blocks: this cluster,
    /// or one whose blocks it has imported.
    pub fn first_take_over_height(&self) -> Option<u64> {
        self.adopted_take_over.or_else(|| self.source.taken_over_at())
    }
}

impl BlockSourceChange {
    /// Applies this change of the block source to the settings `record`, on top of the block
    /// `head`. The caller compares the head's hash with that of a take-over.
    pub(crate) fn apply(
        &self,
        record: &mut StoredClusterSettings,
        head: &Header,
    ) -> Result<(), SettingsError> {
        match (self, record.source) {
            (_, ReplicatedBlockSource::TakenOver(last)) => {
                return Err(SettingsError::AlreadyTakenOver { number: last.number });
            }
            (Self::Follow, _) => record.source = ReplicatedBlockSource::Following,
            (
                Self::Adopt { .. } | Self::Variant(..) | Self::Transitions(_),
                ReplicatedBlockSource::Unrecorded,
            ) => return Err(SettingsError::Outdated),
            (Self::Adopt { genesis, changes, taken_over_at }, ReplicatedBlockSource::Following) => {
                record.genesis = genesis.as_deref().cloned().or_else(|| record.genesis.take());
                record.changes.clone_from(changes);
                record.adopted_take_over = *taken_over_at;
            }
            (Self::Variant(first_block, variant), ReplicatedBlockSource::Following) => {
                record.foreign.set_variant(*first_block, variant.clone());
            }
            (Self::Transitions(added), ReplicatedBlockSource::Following) => {
                record.foreign.transitions.extend_from_slice(added);
            }
            (Self::TakeOver(last), _) if last.number != head.number => {
                return Err(SettingsError::TakeOverNotAtHead);
            }
            (Self::TakeOver(last), _) => record.source = ReplicatedBlockSource::TakenOver(*last),
        }
        Ok(())
    }
}
