//! Signers' chains: chains that began under Clique, IBFT or QBFT.
//!
//! Such a chain has *foreign* blocks, which its signers made, followed by the cluster's *own*
//! blocks. A header shows which kind it is, so its hash follows from the header and the genesis
//! alone. Its execution also depends on the recorded [`ForeignRules`].

mod config;
mod seal;
mod transitions;
mod variant;

pub(crate) use config::{ENGINE_KEYS, clique_block_times};
pub use seal::SealError;
pub use transitions::Transition;
pub use variant::{Deviation, ForeignRules, Variant};

use alloy_consensus::Header;
use alloy_primitives::Address;
use std::fmt;

/// The longest extra data of an own block. That of every engine is longer.
const OWN_EXTRA_DATA_LEN_MAX: usize = 32;

/// The consensus engine that made a foreign block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignerEngine {
    /// Clique (EIP-225).
    Clique,
    /// GoQuorum's Istanbul BFT.
    Ibft1,
    /// Besu's IBFT 2.0.
    Ibft2,
    /// QBFT, of Besu and GoQuorum.
    Qbft,
}

/// The rules of a chain's foreign blocks, by height.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signers {
    /// Ordered by their first blocks. The first one begins at block 0.
    stages: Vec<SignerRules>,
    /// Whether the genesis is GoQuorum's.
    is_quorum: bool,
    /// The keys of the genesis that cannot be obeyed, each with the reason.
    refused: Vec<(String, &'static str)>,
}

/// The rules of foreign blocks from one height on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignerRules {
    first_block: u64,
    /// Whether Besu reads `first_block` as a timestamp, as it does for transitions from Shanghai
    /// on.
    is_timed: bool,
    /// The engine that makes the blocks.
    pub engine: SignerEngine,
    /// The block reward, in wei.
    pub reward: u128,
    /// Receives the reward and the priority fees in place of the proposer.
    pub beneficiary: Option<Address>,
    /// Milliseconds between blocks, if the genesis names them.
    pub block_time_ms: Option<u64>,
    /// Milliseconds between empty blocks, if the genesis names them.
    pub empty_block_time_ms: Option<u64>,
    /// Milliseconds that validators wait for a proposer before they choose the next one, if the
    /// genesis names them.
    round_timeout_ms: Option<u64>,
}

impl Signers {
    /// Returns the rules of a foreign block at this height.
    pub fn at(&self, number: u64) -> &SignerRules {
        let begun = self.stages.iter().rfind(|stage| stage.first_block <= number);
        begun.expect("the first stage begins at block 0")
    }

    /// Returns the rules of a foreign block if transitions from Shanghai on name timestamps. The
    /// engine depends on the height alone.
    pub fn at_time(&self, number: u64, timestamp: u64) -> SignerRules {
        let has_begun = |stage: &&SignerRules| {
            stage.first_block <= if stage.is_timed { timestamp } else { number }
        };
        let by_height = self.at(number);
        SignerRules {
            engine: by_height.engine,
            ..*self.stages.iter().rfind(has_begun).unwrap_or(by_height)
        }
    }

    /// Returns the milliseconds by which one absent proposer delays a block with these rules.
    pub fn round_timeout_ms(&self, rules: &SignerRules) -> u64 {
        rules.round_timeout_ms.unwrap_or(match rules.engine {
            SignerEngine::Clique => 0,
            // These are the clients' defaults.
            _ if self.is_quorum => 10_000,
            _ => 1000,
        })
    }

    /// Returns whether the genesis is GoQuorum's.
    pub fn is_quorum(&self) -> bool {
        self.is_quorum
    }

    /// Returns whether a transition begins after this block.
    pub fn changes_after(&self, head: &Header) -> bool {
        self.at_time(head.number + 1, head.timestamp).first_block < self.at(u64::MAX).first_block
    }

    /// Returns the rules of a header if it is a foreign block's. Block 0 comes from the genesis
    /// file, and is not foreign.
    pub fn of(&self, header: &Header) -> Option<&SignerRules> {
        let is_foreign = header.number > 0
            && !header.difficulty.is_zero()
            && header.extra_data.len() > OWN_EXTRA_DATA_LEN_MAX;
        is_foreign.then(|| self.at(header.number))
    }

    /// Returns the keys of the genesis that cannot be obeyed, each with the reason.
    pub(crate) fn refused_keys(&self) -> &[(String, &'static str)] {
        &self.refused
    }
}

impl SignerRules {
    /// Returns whether a block may have its parent's timestamp.
    pub fn allows_equal_timestamps(&self) -> bool {
        self.block_time_ms.is_none_or(|time| time < 1000)
    }

    /// Returns the account that receives the priority fees and the reward.
    pub fn fee_recipient(&self, header: &Header) -> Result<Address, SealError> {
        let proposer = self.engine.proposer(header)?;
        Ok(self.beneficiary.unwrap_or(proposer))
    }
}

impl SignerEngine {
    /// Returns whether every block is final, so that the chain never reorganizes.
    pub fn is_final(self) -> bool {
        self != Self::Clique
    }
}

impl fmt::Display for SignerEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Clique => "Clique",
            Self::Ibft1 => "IBFT 1",
            Self::Ibft2 => "IBFT 2.0",
            Self::Qbft => "QBFT",
        })
    }
}
