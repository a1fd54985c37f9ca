//! The kind bytes of Raft's messages.

// Message kinds on the control and replication planes.
pub(crate) const APPEND_REQUEST_KIND: u8 = 1;
pub(crate) const VOTE_REQUEST_KIND: u8 = 2;
pub(crate) const PRE_VOTE_REQUEST_KIND: u8 = 3;
pub(crate) const LEADERSHIP_TRANSFER_KIND: u8 = 4;
/// A health probe. The request is empty, and the response is a
/// [`HealthProbeResponse`](crate::network::HealthProbeResponse).
pub(crate) const HEALTH_PROBE_KIND: u8 = 16;
/// A log comparison. The request holds ids of committed entries, and the response is a
/// [`RaftLogComparison`](blockraft_membership::RaftLogComparison).
pub(crate) const LOG_COMPARISON_KIND: u8 = 17;

// Message kinds on the snapshot plane. 1 to 4 are reserved: releases 850412d and 86d84a7 sent
// snapshot files with them.
/// A leader's snapshot offer. The request is a
/// [`SnapshotOffer`](crate::state_transfer::snapshot_offer::SnapshotOffer).
pub(crate) const SNAPSHOT_OFFER_KIND: u8 = 5;
/// A request to retain the log. It holds the position after which the sender needs the log
/// retained.
pub(crate) const LOG_HOLD_KIND: u8 = 6;
/// A request for the application's state.
pub(crate) const STATE_PULL_KIND: u8 = 7;
