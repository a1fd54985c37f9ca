//! Requests to other members, beside Raft.

pub(crate) mod data_plane;
pub(crate) mod member_calls;
