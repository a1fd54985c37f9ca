//! The flat state in shards, with its history.

pub(crate) mod history_index;
pub(crate) mod overlay;
pub(crate) mod reverse_diff;
mod row_buffer;
pub(crate) mod shard;
