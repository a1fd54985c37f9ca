//! The known differences between clients in how they execute proof-of-authority (PoA) blocks.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A way in which a client deviates from the default execution of a proof-of-authority (PoA) block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PoaClientDeviation {
    /// No system contract is called, and there are no requests, as in Besu from 26.1 on.
    NoSystemCalls,
    /// A header may lack `parentBeaconBlockRoot`, and EIP-4788 is then skipped, as in Besu before
    /// 26.1.
    OptionalBeaconRoot,
    /// The genesis file's `transitions` from Shanghai on begin at a timestamp, as in Besu.
    TimedTransitions,
    /// The blob base fee is 0, as with Besu's `zeroBaseFee`.
    ZeroBlobFee,
    /// `COINBASE` is the proposer even if a beneficiary gets the fees, as in GoQuorum.
    ProposerCoinbase,
    /// IBFT 1 pays no reward even if a transition names one, as in GoQuorum.
    NoIbftReward,
}

/// A client variant: the set of Besu's or GoQuorum's deviations with which a proof-of-authority
/// block is executed. Blocks without a recorded variant have none.
pub type PoaClientDeviationSet = BTreeSet<PoaClientDeviation>;
