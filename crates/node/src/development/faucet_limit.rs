//! The faucet's rate limit. The leader applies it, so that callers at all members share it, and a
//! refusal costs no log entry.

use blockraft_primitives::limits::{FAUCET_PAYMENT_BURST_MAX, FAUCET_PAYMENT_INTERVAL_MS};
use parking_lot::Mutex;

/// A token bucket of faucet payments.
#[derive(Debug, Default)]
pub(crate) struct FaucetRateLimit {
    /// The time at which the bucket is full again, in milliseconds.
    full_at_ms: Mutex<u64>,
}

impl FaucetRateLimit {
    /// Takes the token for one payment, or returns the refusal.
    pub(super) fn acquire(&self, now_ms: u64) -> Result<(), String> {
        let mut full_at_ms = self.full_at_ms.lock();
        let after_ms = now_ms.max(*full_at_ms) + FAUCET_PAYMENT_INTERVAL_MS;
        let allowed_ms = now_ms + FAUCET_PAYMENT_BURST_MAX * FAUCET_PAYMENT_INTERVAL_MS;
        if after_ms > allowed_ms {
            let seconds = (after_ms - allowed_ms).div_ceil(1000);
            return Err(format!("the faucet has had too many requests: try again in {seconds} s"));
        }
        *full_at_ms = after_ms;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faucet_pays_a_burst_and_then_at_its_rate() {
        let limit = FaucetRateLimit::default();
        let paid_at = |now_ms| (0..1000).filter(|_| limit.acquire(now_ms).is_ok()).count() as u64;
        let times = [0, 1, 3, 1_000_000].map(|count| count * FAUCET_PAYMENT_INTERVAL_MS);
        assert_eq!(times.map(paid_at), [FAUCET_PAYMENT_BURST_MAX, 1, 2, FAUCET_PAYMENT_BURST_MAX]);
    }
}
