//! Simulates a cluster that starts with imported blocks, and whose upstream is replaced by a chain
//! with other final blocks.

use super::{Cluster, MEMBER_COUNT, SETTLE_STEP_COUNT};
use crate::{
    chain::{Chain, Failure},
    store::Disk,
};
use blockraft_replica::{FINALITY_DEPTH, LocalChain};

/// Simulates, from one seed, a following cluster whose upstream replaces finalized blocks. The
/// cluster must keep its chain and halt; the error describes what it did instead.
pub fn run_upstream_reset(seed: u64) -> Result<(), String> {
    let run = || -> Result<(), Failure> {
        let mut cluster = Cluster::new(seed)?;
        let last_final = cluster.import()?;
        // Otherwise the URLs are wrong from the start, before the log has a finalized block.
        if cluster.rng.chance(500) {
            cluster.upstream.grow(&mut cluster.rng)?;
            for url in 0..cluster.upstream.urls.len() {
                cluster.upstream.refresh(url, false, &mut cluster.rng);
            }
            (0..SETTLE_STEP_COUNT).try_for_each(|_| cluster.step())?;
        }
        cluster.reset_upstream(last_final)
    };
    run().map_err(|error| error.to_string())
}

impl Cluster {
    /// Gives every member the upstream's first blocks without log entries, and returns the height
    /// of the last final one.
    fn import(&mut self) -> Result<u64, Failure> {
        self.upstream.is_cluster = self.rng.chance(700);
        let last_final = self.rng.within(1..=8);
        let depth = if self.upstream.is_cluster { 0 } else { FINALITY_DEPTH };
        (0..last_final + depth).try_for_each(|_| self.upstream.grow(&mut self.rng))?;
        for member in &mut self.members {
            let disk = Disk { ledger: self.upstream.ledger.clone(), ..member.disk.clone() };
            *member = Chain::open(member.config.clone(), disk)?;
        }
        Ok(last_final)
    }

    fn reset_upstream(&mut self, last_final: u64) -> Result<(), Failure> {
        self.catch_up(0)?;
        let head = LocalChain::head(&self.members[0]);
        let ancestor = self.rng.within(0..=last_final - 1);
        let count = self.rng.within(1..=head.number + 4);
        self.upstream.reset(ancestor, count, &mut self.rng)?;
        for _ in 0..SETTLE_STEP_COUNT {
            self.disturb_cluster()?;
            self.step()?;
        }
        (0..SETTLE_STEP_COUNT).try_for_each(|_| self.step())?;
        (0..MEMBER_COUNT).try_for_each(|member| self.catch_up(member))?;
        if self.members.iter().any(|member| LocalChain::head(member) != head) {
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
