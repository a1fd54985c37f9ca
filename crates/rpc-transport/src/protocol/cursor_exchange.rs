//! The filter cursors that a forwarded request brings, and those that its response returns.

use super::FilterCursor;
use alloy_primitives::U128;
use http::HeaderName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The response header with [`ReturnedCursors`].
pub const CURSORS_HEADER: HeaderName = HeaderName::from_static("x-blockraft-cursors");

/// The filters that a request may poll, each with the forwarder's cursor if it has one. A filter
/// that another request is polling is not listed.
pub type GrantedPolls = BTreeMap<U128, Option<FilterCursor>>;
/// The cursors that a client has reached once it has a response.
pub type ReturnedCursors = BTreeMap<U128, FilterCursor>;
/// The forwarder's records of the filters that a request names.
pub type ForwardedFilters = BTreeMap<U128, ForwardedFilter>;

/// The forwarder's record of a log or block filter, which outlives the members' records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardedFilter {
    /// A member that lacks the filter installs it again.
    Active {
        /// The events that the filter selects.
        criteria: FilterCriteria,
        /// A cursor that the client has certainly reached.
        checkpoint: FilterCursor,
    },
    /// The filter is active, but this request has no room for its criteria. A later one has.
    Omitted,
    /// The filter was uninstalled, or belongs to a chain that the forwarder no longer serves.
    Ended,
}

/// The events that a filter selects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FilterCriteria {
    /// The hashes of all blocks.
    Blocks,
    /// The logs that match these JSON parameters of `eth_newFilter`.
    Logs(String),
}
