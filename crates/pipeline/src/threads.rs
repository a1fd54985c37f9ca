//! The thread pools of the steps.

pub(crate) mod block_threads;
pub(crate) mod lazy_thread_pool;
