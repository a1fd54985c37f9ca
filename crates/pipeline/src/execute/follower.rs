//! The follower's side of execution: it waits until it has the parent and the transactions of a
//! share, executes them, and returns their outcomes.

pub(crate) mod work_unit;
pub(crate) mod worker;
