//! The cores and the memory of a node, from which its thread pools and caches take their sizes.

use super::system_resources::memory_limit_bytes;
use crate::StoreOptions;
use blockraft_primitives::limits;
use std::{sync::OnceLock, thread::available_parallelism};

/// The number of cores up to which every pool may use all of them.
const UNDIVIDED_CORE_COUNT_MAX: usize = 4;
/// The memory from which caches have their full sizes.
const FULL_CACHES_MEMORY_BYTES: u64 = 4 << 30;
/// The memory that each process of a JavaScript tracer counts as.
const SCRIPT_HOST_MEMORY_BYTES: u64 = 1 << 30;

static INSTALLED: OnceLock<ResourceBudget> = OnceLock::new();

/// The cores and the memory that a process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceBudget {
    /// The number of cores, at least 1.
    pub cores: usize,
    /// The memory in bytes, including the page cache; `u64::MAX` if it is not known.
    pub memory_bytes: u64,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            state_history_blocks: limits::STATE_HISTORY_BLOCK_COUNT_DEFAULT,
            retained_blocks: u64::MAX,
            map_bytes_max: limits::MDBX_MAP_BYTES_MAX,
            is_durable: true,
            row_buffer_bytes: ResourceBudget::current().row_buffer_bytes(),
        }
    }
}

impl ResourceBudget {
    /// The smallest budget of memory, in MiB.
    pub const MEMORY_MIB_MIN: u32 = 128;

    /// Returns the resources of the machine, within the limits of the process's control group.
    pub fn detect() -> Self {
        Self {
            cores: available_parallelism().map_or(1, usize::from),
            memory_bytes: memory_limit_bytes().unwrap_or(u64::MAX),
        }
    }

    /// Returns the installed budget of this process, or else the detected one.
    pub fn current() -> Self {
        INSTALLED.get().copied().unwrap_or_else(Self::detect)
    }

    /// Makes this the budget of the process.
    ///
    /// # Panics
    /// If one is installed already.
    pub fn install(self) {
        INSTALLED.set(self).expect("a process has one budget");
    }

    /// Returns the share of each of `count` nodes. They are seldom all busy at once, so they share
    /// a small number of cores.
    pub fn divided_among(self, count: usize) -> Self {
        let memory_min = self.memory_bytes.min(u64::from(Self::MEMORY_MIB_MIN) << 20);
        let memory_bytes = (self.memory_bytes / count as u64).max(memory_min);
        Self { cores: self.fraction_of_cores(count), memory_bytes }
    }

    /// Returns the number of threads for Raft and the node's other tasks.
    pub fn node_thread_count(self) -> usize {
        self.fraction_of_cores(16)
    }

    /// Returns the number of threads that serve clients' connections.
    pub fn connection_thread_count(self) -> usize {
        self.fraction_of_cores(4)
    }

    /// Returns the number of threads of a forwarder. It shares a small machine with the members,
    /// and one thread relays a request without a context switch.
    pub fn forwarder_thread_count(self) -> usize {
        (self.cores / 4).max(1)
    }

    /// Returns the number of threads that recover senders and verify state roots.
    pub fn compute_thread_count(self) -> usize {
        (self.cores / 2).max(self.cores.min(2 * UNDIVIDED_CORE_COUNT_MAX))
    }

    /// Returns the number of calls, traces and proofs that run at once. A quarter of the cores is
    /// left to Raft and to blocks.
    pub fn call_thread_count(self) -> usize {
        (self.cores * 3 / 4).max(UNDIVIDED_CORE_COUNT_MAX)
    }

    /// Returns the number of reads of one cost class that run at once. They also wait for the disk.
    pub fn read_thread_count(self) -> usize {
        (self.cores / 4).max(2 * UNDIVIDED_CORE_COUNT_MAX)
    }

    /// Returns the number of processes that run JavaScript tracers at once.
    pub fn script_host_count(self) -> usize {
        let affordable = (self.memory_bytes / SCRIPT_HOST_MEMORY_BYTES) as usize;
        affordable.clamp(UNDIVIDED_CORE_COUNT_MAX, self.call_thread_count())
    }

    /// Returns the default memory limit of the state trie.
    pub fn trie_memory_bytes(self) -> usize {
        usize::try_from(self.memory_bytes / 4).unwrap_or(usize::MAX)
    }

    /// Returns the limit on the memory of the state's buffered rows.
    fn row_buffer_bytes(self) -> usize {
        (self.memory_bytes / 10).min(limits::STATE_ROW_BUFFER_BYTES_MAX as u64) as usize
    }

    /// Returns the size of a cache. It shrinks with the memory, down to a quarter of `full_bytes`.
    fn cache_bytes(self, full_bytes: usize) -> usize {
        let memory =
            self.memory_bytes.clamp(FULL_CACHES_MEMORY_BYTES / 4, FULL_CACHES_MEMORY_BYTES);
        (full_bytes as u64 * (memory >> 20) / (FULL_CACHES_MEMORY_BYTES >> 20)) as usize
    }

    fn fraction_of_cores(self, divisor: usize) -> usize {
        (self.cores / divisor).max(self.cores.min(UNDIVIDED_CORE_COUNT_MAX))
    }
}

/// Returns the size of a cache of at most `full_bytes`, within the installed budget.
pub fn budgeted_cache_bytes(full_bytes: usize) -> usize {
    INSTALLED.get().map_or(full_bytes, |budget| budget.cache_bytes(full_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_keep_their_rules_on_every_number_of_cores() {
        for cores in 1..=512 {
            let budget = ResourceBudget { cores, memory_bytes: 8 << 30 };
            let permanent = [
                budget.node_thread_count(),
                budget.connection_thread_count(),
                budget.compute_thread_count(),
            ];
            assert!(permanent.iter().sum::<usize>() <= cores.max(16) + 1, "{cores}");
            assert!(2 * budget.call_thread_count() >= cores, "{cores}");
            assert!((4..=8).contains(&budget.script_host_count()), "{cores}");
            if cores <= 4 {
                assert_eq!(permanent, [cores; 3]);
                assert_eq!((budget.call_thread_count(), budget.read_thread_count()), (4, 8));
            } else {
                assert!(budget.call_thread_count() < cores, "{cores}");
            }
        }
    }

    #[test]
    fn devnet_divides_memory_and_many_cores() {
        let budget = |cores, mib: u64| ResourceBudget { cores, memory_bytes: mib << 20 };
        assert_eq!(budget(96, 6144).divided_among(3), budget(32, 2048));
        assert_eq!(budget(8, 256).divided_among(5), budget(4, 128));
        assert_eq!(budget(2, 512).divided_among(1), budget(2, 512));
    }

    #[test]
    fn caches_shrink_with_the_memory_down_to_a_quarter() {
        for (memory_bytes, mib) in [(1, 16), (1 << 30, 16), (3 << 30, 48), (u64::MAX, 64)] {
            assert_eq!(ResourceBudget { cores: 1, memory_bytes }.cache_bytes(64 << 20), mib << 20);
        }
    }
}
