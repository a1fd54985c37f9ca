//! The filter cursors that a forwarded request brings, and those that its response returns.

use super::FilterCursor;
use alloy_primitives::U128;
use http::HeaderName;
use std::collections::BTreeMap;

/// The response header with [`ReturnedCursors`].
pub const CURSORS_HEADER: HeaderName = HeaderName::from_static("x-blockraft-cursors");

/// The filters that a request may poll, each with the forwarder's cursor if it has one. A filter
/// that another request is polling is not listed.
pub type GrantedPolls = BTreeMap<U128, Option<FilterCursor>>;
/// The cursors that a client has reached once it has a response.
pub type ReturnedCursors = BTreeMap<U128, FilterCursor>;
