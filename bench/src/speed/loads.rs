//! The measurements that send a workload through the load generator, which checks that every
//! transaction is included.

use super::{
    Bench,
    nodes::{BLOCK_TIME, Program, Role},
    report::Sample,
};
use crate::{
    accounts::DEV_ACCOUNT_COUNT,
    compare::{self, Sending},
    generate::{GenArgs, Kind, generate},
    launcher::RunningNode,
    scenario::metrics,
    send::{SendOptions, drive, report::Report},
    workload::{SignedTx, Workload},
};
use anyhow::ensure;
use std::{collections::BTreeMap, path::Path};

/// Name of the metric that counts the time a node spends in mutually exclusive stages.
const SERIAL_SECONDS: &str = "blockraft_serial_seconds_total";
/// The connection count and batch size of the loads that are sent in batches.
pub(super) const IN_BATCHES: Sending = Sending { connections: 8, batch: 100 };
/// Number of receipts that are fetched after a load. The other transactions are looked up in their
/// blocks.
const RECEIPT_SAMPLE: usize = 20;

impl Bench<'_> {
    /// Returns the serial time of a transaction in microseconds, with its stages.
    pub(super) async fn serial_time(
        &mut self,
        program: &Program,
        dir: &Path,
        kind: Kind,
    ) -> anyhow::Result<Sample> {
        let count = self.args.count;
        let senders = self.args.accounts.into();
        let Workload { setup, measured } = self.workload(kind, count, senders)?;
        let node = self.start_dev(program, &dir.join("data"), BLOCK_TIME).await?;
        send(&node, setup, IN_BATCHES).await?;
        let before = serial_us(&node).await?;
        send(&node, measured, IN_BATCHES).await?;
        let mut stages = serial_us(&node).await?;
        for (stage, us) in &mut stages {
            *us = (*us - before.get(stage).unwrap_or(&0.0)) / count as f64;
        }
        let value = stages.values().sum();
        ensure!(value > 0.0, "the node does not export the metric {SERIAL_SECONDS}");
        Ok(Sample { value, stages })
    }

    /// Returns the CPU time of a transfer in batches, in microseconds.
    pub(super) async fn batch_cpu(&mut self, program: &Program, dir: &Path) -> anyhow::Result<f64> {
        let workload = self.workload(Kind::Transfer, self.args.count, self.args.accounts.into())?;
        let node = self.start_dev(program, &dir.join("data"), BLOCK_TIME).await?;
        Ok(compare::cpu(&send(&node, workload.measured, IN_BATCHES).await?) * 1e3)
    }

    /// Returns the transfers per second that are included when one connection sends them one by
    /// one.
    pub(super) async fn one_connection_rate(
        &mut self,
        program: &Program,
        dir: &Path,
    ) -> anyhow::Result<f64> {
        let workload = self.workload(Kind::Transfer, self.anvil_requests(), DEV_ACCOUNT_COUNT)?;
        let node = if program.role == Role::Anvil {
            let arguments = ["--block-time", &BLOCK_TIME.to_string(), "--gas-limit", "1000000000"];
            self.start_anvil(program, dir, &arguments).await?
        } else {
            self.start_dev(program, &dir.join("data"), BLOCK_TIME).await?
        };
        let report = send(&node, workload.measured, Sending { connections: 1, batch: 1 }).await?;
        node.stop()?;
        Ok(report.included_per_s)
    }

    /// Returns the number of requests in the comparisons with anvil, whose requests are the
    /// cheapest.
    pub(super) const fn anvil_requests(&self) -> u64 {
        5 * self.args.requests
    }

    /// Returns a workload, which is signed on its first use.
    pub(super) fn workload(
        &mut self,
        kind: Kind,
        count: u64,
        accounts: usize,
    ) -> anyhow::Result<Workload> {
        let key = (kind, count, accounts);
        if let Some((_, workload)) = self.workloads.iter().find(|(known, _)| *known == key) {
            return Ok(workload.clone());
        }
        let workload = generate(&GenArgs { count, accounts, ..GenArgs::of(kind) })?;
        self.workloads.push((key, workload.clone()));
        Ok(workload)
    }
}

/// Sends transactions, and fails unless each is included once.
pub(super) async fn send(
    node: &RunningNode,
    transactions: Vec<SignedTx>,
    sending: Sending,
) -> anyhow::Result<Report> {
    let Sending { connections, batch } = sending;
    let sample = Some(RECEIPT_SAMPLE);
    let options = SendOptions { connections, batch, tps: None, timeout: 120, sample, poll_ms: 20 };
    let workload = Workload { setup: Vec::new(), measured: transactions };
    let report = drive(workload, &node.endpoints, &options, &node.server_pids()?).await?;
    ensure!(report.is_clean(), "the load test did not succeed:\n{report}");
    Ok(report)
}

async fn serial_us(node: &RunningNode) -> anyhow::Result<BTreeMap<String, f64>> {
    let seconds = metrics::read(node.client.endpoint()).await?.by_label(SERIAL_SECONDS, "stage");
    Ok(seconds.into_iter().map(|(stage, seconds)| (stage, seconds * 1e6)).collect())
}
