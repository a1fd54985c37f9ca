//! Measures a node whose state is larger than the memory of its control group.

use super::{
    ChainAgeBenchmark, chain_filler,
    measured_node::{MeasuredNodeConfig, TransactionLoadCost, measure_load},
    report::{ChainAgeBenchThreshold, ChainAgeReport},
};
use crate::page_cache;
use alloy_primitives::{Address, U256, keccak256};
use anyhow::{Context, ensure};
use blockraft_harness::{
    cluster_harness::cgroup::CgroupTree, genesis::CHAIN_ID, workload_file::SignedTx,
    workload_generator,
};
use rayon::prelude::*;
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    io::{BufWriter, Write},
    path::Path,
};

/// The number of slots for each MiB of memory. They take about 1.4 MiB of disk.
const SLOTS_PER_MIB: u64 = 16_000;
/// A contract that adds 1 to the two slots in its calldata.
const COUNTER_CONTRACT: Address = Address::repeat_byte(0x72);
const COUNTER_CODE: &str = "0x5f35805460010190556020358054600101905500";
const COUNTER_GAS_LIMIT: u64 = 40_000;

impl ChainAgeBenchmark<'_> {
    /// Returns the control groups for the measurement, or the reason why it cannot run.
    pub(super) fn memory_cgroups(&self) -> anyhow::Result<CgroupTree> {
        let is_on_disk = page_cache::can_evict_page_cache(&self.dir)?;
        ensure!(is_on_disk, "it needs Linux, and a TMPDIR on a disk");
        CgroupTree::with_controller("memory", "pass --memory-limit 0")
    }

    /// Adds the rows that compare a state beyond the memory limit with one a tenth as large.
    pub(super) async fn measure_beyond_memory(
        &self,
        mut cgroups: CgroupTree,
        report: &mut ChainAgeReport,
    ) -> anyhow::Result<()> {
        let mib = u64::from(self.args.memory_limit);
        let slots = mib * SLOTS_PER_MIB;
        let small = self.measure_slot_updates(&mut cgroups, slots / 10).await?;
        let large = self.measure_slot_updates(&mut cgroups, slots).await?;

        for (description, small, large) in [
            ("calls a second", small.txs_per_second, large.txs_per_second),
            ("CPU for a call, µs", small.cpu_us_per_tx, large.cpu_us_per_tx),
        ] {
            let what = format!("{slots} slots in {mib} MiB of memory: {description}");
            report.add_row(what, Some(small), large, ChainAgeBenchThreshold::None);
        }
        Ok(())
    }

    async fn measure_slot_updates(
        &self,
        cgroups: &mut CgroupTree,
        slots: u64,
    ) -> anyhow::Result<TransactionLoadCost> {
        let name = format!("{slots}-slots");
        let genesis = self.dir.join(format!("{name}.json"));
        write_genesis(&genesis, slots)?;
        let config = self.init_datadir_from(&name, &genesis)?;
        self.format.print_progress(format_args!("  the first start builds the on-disk state trie"));
        config.start().await?.stop()?;

        let cgroup = cgroups.create_child(&name)?;
        cgroup.set_memory_limit(self.args.memory_limit.into())?;
        // Pages that another group has read would not count against the limit.
        page_cache::evict_folder(&config.datadir)?;
        let config = MeasuredNodeConfig { cgroup: Some(cgroup), ..config };
        let mut node = config.start().await?;
        let cost = measure_load(&mut node, self.sign_slot_updates(slots)).await?;
        node.stop()?;
        fs::remove_dir_all(&config.datadir)?;
        Ok(cost)
    }

    /// Signs calls that each update two random slots, as a token transfer between old holders does.
    fn sign_slot_updates(&self, slots: u64) -> Vec<SignedTx> {
        let senders = self.signers.len() as u64;
        let random_slot = |seed: u64| {
            let random = U256::from_be_bytes(keccak256(seed.to_be_bytes()).0);
            (random % U256::from(slots) + U256::ONE).to_be_bytes::<32>()
        };
        let call = |number: u64| {
            workload_generator::sign_contract_call(
                &self.signers[(number % senders) as usize],
                CHAIN_ID,
                number / senders,
                COUNTER_CONTRACT,
                [2 * number, 2 * number + 1].map(random_slot).concat().into(),
                COUNTER_GAS_LIMIT,
            )
        };
        (0..self.args.count).into_par_iter().map(call).collect()
    }
}

/// Writes a genesis file whose counter has the slots from 1 to `slots`. Blocks would take far
/// longer, because each batch of them rewrites much of the table.
fn write_genesis(path: &Path, slots: u64) -> anyhow::Result<()> {
    let mut genesis: Value = serde_json::from_str(&chain_filler::genesis_text()?)?;
    genesis["alloc"][COUNTER_CONTRACT.to_string()] =
        json!({"balance": "0x0", "code": COUNTER_CODE, "storage": "SLOTS"});
    let text = genesis.to_string();
    let (before, after) = text.split_once(r#""SLOTS""#).context("the placeholder is missing")?;

    let mut file = BufWriter::new(File::create(path)?);
    write!(file, "{before}")?;
    for slot in 1..=slots {
        let separator = if slot == 1 { '{' } else { ',' };
        write!(file, r#"{separator}"{slot:#012x}":"0x0de0b6b3a7640000""#)?;
    }
    write!(file, "}}{after}")?;
    Ok(file.flush()?)
}
