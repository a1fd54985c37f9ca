//! Ethereum's rules for blocks that need neither state nor EVM, from Frontier to Amsterdam.
//!
//! **Public API**: [`validate_header`] compares a header with its parent, [`validate_block_body`] a
//! body with its header, [`validate_ommers`] ommers with the ancestors. [`recover_block_senders`]
//! recovers senders. [`transactions_root`] and [`receipts_root_and_bloom`] compute a header's
//! commitments.
//!
//! **Invariants**: pure: no clock, no randomness, no file, no await. A [`ConsensusError`] names the
//! broken rule. Proof-of-work seals are not checked: test chains are made without them, and mainnet
//! has been merged for years. Nor are the authorization and votes of signers under Clique, IBFT and
//! QBFT.

mod body;
mod difficulty;
mod error;
mod goquorum;
mod header;
mod ommers;
mod roots;
mod sender_recovery;

pub use body::validate_block_body;
pub use difficulty::next_difficulty;
pub use error::ConsensusError;
pub use goquorum::validate_goquorum_block;
pub use header::{HeaderValidationRules, validate_header};
pub use ommers::{AncestorBlock, OMMER_DEPTH_MAX, validate_ommers};
pub use roots::{ReceiptsRootPrefix, receipts_root_and_bloom, transactions_root};
pub use sender_recovery::recover_block_senders;
