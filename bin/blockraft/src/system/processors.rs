//! The number of threads for work that keeps processors busy.

use std::thread::available_parallelism;

/// One thread for each processor that this process may use, or fewer if asked for. More would take turns on the processors, and
/// one that waits for its turn may hold what the others need.
pub(crate) fn threads(wanted: Option<usize>) -> usize {
    let processors = available_parallelism().map_or(1, usize::from);
    wanted.map_or(processors, |wanted| wanted.min(processors))
}
