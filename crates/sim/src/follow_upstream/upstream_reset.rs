//! Simulates a cluster that starts with imported blocks, and whose upstream is replaced by a chain
//! with other final blocks.

use super::{FollowingClusterSimulation, MEMBER_COUNT, SETTLE_STEP_COUNT};
use crate::{
    simulated_chain::{FatalNodeError, SimulatedChain},
    simulated_storage::SimulatedDisk,
};
use blockraft_replica::{FALLBACK_FINALITY_DEPTH, FollowerChainView};

/// Simulates, from one seed, a cluster that follows an upstream chain which replaces finalized
/// blocks. The cluster must keep its chain and halt; the error describes what it did instead.
pub fn run_upstream_reset_simulation(seed: u64) -> Result<(), String> {
    let run = || -> Result<(), FatalNodeError> {
        let mut cluster = FollowingClusterSimulation::new(seed)?;
        let last_final = cluster.import_initial_blocks()?;
        // Otherwise the URLs are wrong from the start, before the log has a finalized block.
        if cluster.rng.chance_permille(500) {
            cluster.upstream.mine_block(&mut cluster.rng)?;
            for url in 0..cluster.upstream.urls.len() {
                cluster.upstream.refresh_url(url, false, &mut cluster.rng);
            }
            (0..SETTLE_STEP_COUNT).try_for_each(|_| cluster.step())?;
        }
        cluster.reset_upstream(last_final)
    };
    run().map_err(|error| error.to_string())
}

impl FollowingClusterSimulation {
    /// Gives every member the upstream's first blocks without log entries, and returns the height
    /// of the last final one.
    fn import_initial_blocks(&mut self) -> Result<u64, FatalNodeError> {
        self.upstream.builds_cluster_blocks = self.rng.chance_permille(700);
        let last_final = self.rng.next_in_range(1..=8);
        let depth = if self.upstream.builds_cluster_blocks { 0 } else { FALLBACK_FINALITY_DEPTH };
        (0..last_final + depth).try_for_each(|_| self.upstream.mine_block(&mut self.rng))?;
        for member in &mut self.members {
            let disk =
                SimulatedDisk { ledger: self.upstream.ledger.clone(), ..member.disk.clone() };
            *member = SimulatedChain::open(member.config.clone(), disk)?;
        }
        Ok(last_final)
    }

    fn reset_upstream(&mut self, last_final: u64) -> Result<(), FatalNodeError> {
        self.apply_remaining_log(0)?;
        let head = FollowerChainView::head(&self.members[0]);
        let ancestor = self.rng.next_in_range(0..=last_final - 1);
        let count = self.rng.next_in_range(1..=head.number + 4);
        self.upstream.reset(ancestor, count, &mut self.rng)?;
        for _ in 0..SETTLE_STEP_COUNT {
            self.inject_cluster_faults()?;
            self.step()?;
        }
        (0..SETTLE_STEP_COUNT).try_for_each(|_| self.step())?;
        (0..MEMBER_COUNT).try_for_each(|member| self.apply_remaining_log(member))?;
        if self.members.iter().any(|member| FollowerChainView::head(member) != head) {
            return Err(format!(
                "a branch from block {ancestor} replaces final block {last_final}"
            )
            .into());
        }
        if self.leader.as_ref().is_some_and(|(_, leader)| leader.is_halted()) {
            Ok(())
        } else {
            Err("the cluster does not halt".into())
        }
    }
}
