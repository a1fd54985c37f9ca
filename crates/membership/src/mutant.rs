//! Bugs that a simulator can plant in this crate, to show that its invariants find real ones.

/// A deliberate bug. The node never selects one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Only admissions count as use of a chain, so instant blocks do not.
    InstantBlocksUnused,
    /// A leader counts followers that refused its block as confirming it, and they abandon their
    /// chains on its word.
    LeaderOpinionTrusted,
    /// The head of a half-applied entry is reported as the result of the previous entry.
    HalfAppliedIsExact,
    /// A head that is the same before and after a state transfer is assumed not to have moved in
    /// between.
    TransferKeepsHead,
    /// A state transfer verifies only the root of its head.
    DisputesIgnored,
    /// A cluster is founded without the initial members that do not respond.
    SilentFoundersIgnored,
}
