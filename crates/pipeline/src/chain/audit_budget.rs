//! The CPU time that the sampling execution audit may use.

use std::time::Duration;

/// The audit earns one part in this many of the process's CPU time.
const CPU_SHARE_DIVISOR: u32 = 100;
/// The most unused CPU time that the audit saves up. It also starts with this much, so that a
/// chain with few transactions has all of them audited.
const CREDIT_MAX: Duration = Duration::from_millis(10);

/// A token bucket of CPU time that fills as the process works, so an idle node earns nothing.
#[derive(Debug, Default)]
pub(crate) struct AuditCpuBudget {
    /// The process's CPU time at which the bucket is full again.
    full_at: Duration,
}

impl AuditCpuBudget {
    /// Returns whether the audit may run, given the process's CPU time.
    pub(crate) fn has_credit(&self, process_cpu: Duration) -> bool {
        self.full_at.saturating_sub(process_cpu) < CREDIT_MAX * CPU_SHARE_DIVISOR
    }

    /// Deducts CPU time that the audit has used. The balance may become negative.
    pub(crate) fn charge(&mut self, used: Duration, process_cpu: Duration) {
        self.full_at = self.full_at.max(process_cpu) + used * CPU_SHARE_DIVISOR;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audits_use_one_percent_of_the_cpu_time_whatever_a_block_costs() {
        for block_cost in [30, 1_000, 400_000].map(Duration::from_micros) {
            let mut budget = AuditCpuBudget::default();
            // Time that passed without audits is not saved up.
            let start = Duration::from_secs(10_000);
            let (mut process_cpu, mut used) = (start, Duration::ZERO);
            while process_cpu < start + Duration::from_secs(100).max(block_cost * 10_000) {
                process_cpu += 3 * block_cost;
                if budget.has_credit(process_cpu) {
                    process_cpu += block_cost;
                    used += block_cost;
                    budget.charge(block_cost, process_cpu);
                }
            }
            let share = used.as_secs_f64() / (process_cpu - start).as_secs_f64();
            assert!((0.009..0.011).contains(&share), "{share} with blocks of {block_cost:?}");
        }
    }
}
