//! The compatibility dialect: whether a chain follows geth or anvil where they differ.

use crate::limits::{BLOB_TX_SIZE_MAX, TX_SIZE_MAX};
use serde::{Deserialize, Serialize};

/// Selects whether a chain uses geth's or anvil's rules, limits and responses. It is part of the genesis and applies only to
/// development chains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Dialect {
    /// geth's.
    #[default]
    Geth,
    /// anvil's.
    Anvil(AnvilOptions),
}

/// The flags of anvil that change its responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct AnvilOptions {
    /// Blocks between `latest` and `safe`, and between `safe` and `finalized`.
    pub slots_in_an_epoch: u64,
    /// The suggested price before London, wei a gas.
    pub gas_price: u64,
    /// Whether the suggested price includes a tip.
    pub price_has_tip: bool,
}

impl Default for AnvilOptions {
    fn default() -> Self {
        Self { slots_in_an_epoch: 32, gas_price: 1_875_000_000, price_has_tip: true }
    }
}

impl Dialect {
    /// Returns whether this is geth's.
    pub const fn is_geth(&self) -> bool {
        matches!(self, Self::Geth)
    }

    /// Returns whether this is anvil's.
    pub const fn is_anvil(&self) -> bool {
        !self.is_geth()
    }

    /// Returns the largest raw transaction without blobs, bytes.
    pub const fn tx_size_max(&self) -> usize {
        match self {
            Self::Geth => TX_SIZE_MAX,
            // As much as fits into a log entry.
            Self::Anvil(_) => BLOB_TX_SIZE_MAX,
        }
    }
}
