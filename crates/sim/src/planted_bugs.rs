//! The bugs that the chain simulator plants, to show that its invariants find real ones.
//!
//! The product's crates contain none of them. The simulator plants each from outside: it changes
//! the inputs and actions of the producer (`ProducerWithPlantedBug`), the chain that the
//! `replica` crate reads (`MutatedChainView`), or the way in which it executes a decision.

/// A deliberate bug in the production or the application of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainSimulationMutant {
    /// A transaction is acknowledged when its batch is proposed, instead of when it is applied.
    AckBeforeCommit,
    /// A new leader builds blocks before it has applied all committed entries.
    NoBarrier,
    /// A block whose outcome is unknown is treated as not proposed, so another is built on the same
    /// parent.
    SecondBlock,
    /// A block is executed on the head's state, although its parent is an unapplied block.
    StateOfTheHead,
    /// A block is proposed before its parent.
    ChildBeforeParent,
    /// A member restarts with an empty pool.
    PoolNotRestored,
    /// A leader builds blocks with the options of its own genesis file, instead of the replicated
    /// settings.
    OwnSettings,
    /// The block producer compares only heads, and misses a revert that restores the head that it
    /// saw last.
    RevertsIgnored,
    /// A leader builds blocks although the other members contradict its clock.
    FitnessIgnored,
    /// The header of a `Block` entry is not checked against the cluster's replicated settings.
    HeadersUnchecked,
    /// An eviction changes the pool in memory, but not its stored records.
    EvictionNotStored,
    /// The transactions of an account that is removed from an allowlist stay in the pool.
    DeniedStayPooled,
    /// A leader refuses transactions without confirming that it still leads.
    RefusalUnconfirmed,
    /// A leader waits without a deadline for other members' late execution results.
    LateUnitsAwaited,
}
