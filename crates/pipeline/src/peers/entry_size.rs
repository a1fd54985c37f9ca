//! The size limit of the log entries that test methods can enlarge.

use blockraft_primitives::limits::PEER_FRAME_BYTES_MAX;
use blockraft_raft::RaftNode;

/// The part of a frame that is left for the headers around a log entry.
const HEADER_RESERVE_BYTES: usize = 4096;

/// Returns whether an entry can reach all other members. One that exceeds a frame would block all
/// later entries for ever. A member that is added after such an entry pulls the state instead.
pub fn can_replicate(raft: &RaftNode, entry_bytes: usize) -> bool {
    entry_bytes <= PEER_FRAME_BYTES_MAX - HEADER_RESERVE_BYTES
        || raft.status().borrow().members.len() == 1
}
