//! The state that methods read, and the threads that they run on.

pub(crate) mod api;
pub(crate) mod block_id;
pub(crate) mod convert;
pub(crate) mod members;
pub(crate) mod node;
pub(crate) mod search;
pub(crate) mod senders;
pub(crate) mod workers;
