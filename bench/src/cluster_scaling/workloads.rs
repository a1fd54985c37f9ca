//! The values of `--workloads`.

use anyhow::ensure;
use blockraft_harness::{
    cluster_harness::sealing::{SIZE_SAMPLE_TX_COUNT, StoredTxSize},
    stdout::BenchOutputFormat,
    workload_generator::{
        FUNDED_ACCOUNT_COUNT, GenerateWorkloadArgs, WorkloadKind, generate_workload,
        realistic_traffic::{GeneratedTraffic, TxTrafficKind},
    },
};
use clap::{ValueEnum, builder::PossibleValue};
use std::{collections::BTreeMap, fmt, sync::LazyLock};

/// A transaction workload of the cluster scaling benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterScalingWorkload {
    /// A synthetic workload, as `blockraft-bench gen` generates it.
    Synthetic(WorkloadKind),
    /// Calls of real contracts, whose code comes from npm packages.
    Real(TxTrafficKind),
}

/// One value of `--workloads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkloadChoice {
    Single(ClusterScalingWorkload),
    AllReal,
}

/// The signed transactions of a run.
#[derive(Debug)]
pub(crate) struct PreparedWorkload {
    pub(crate) traffic: GeneratedTraffic,
    /// Whether the transactions are enough to make a node seal its blocks.
    pub(crate) fills_segment: bool,
}

impl ClusterScalingWorkload {
    /// Returns `count`, or 30% of it if the transactions are expensive to execute.
    pub(super) fn scaled_count(self, count: u64) -> u64 {
        let is_heavy = match self {
            Self::Synthetic(kind) => kind.is_heavy(),
            Self::Real(traffic) => traffic != TxTrafficKind::Token,
        };
        if is_heavy { count * 3 / 10 } else { count }
    }

    /// Signs `count` transactions. Without a count, it signs enough to fill a segment.
    pub(crate) fn prepare(
        self,
        count: Option<u64>,
        accounts: usize,
        format: BenchOutputFormat,
    ) -> anyhow::Result<PreparedWorkload> {
        ensure!(count != Some(0), "--count is too small to send a transaction of {self}");
        let traffic = self.generate(count.unwrap_or(SIZE_SAMPLE_TX_COUNT), accounts, format)?;
        let size = StoredTxSize::estimate(&traffic)?;
        if let Some(count) = count {
            return Ok(PreparedWorkload { traffic, fills_segment: size.fills_segment(count) });
        }

        let count = size.run_tx_count();
        format.print_progress(format_args!("signing {count} transactions of {self}"));
        let traffic = self.generate(count, accounts, format)?;
        Ok(PreparedWorkload { traffic, fills_segment: true })
    }

    fn generate(
        self,
        count: u64,
        accounts: usize,
        format: BenchOutputFormat,
    ) -> anyhow::Result<GeneratedTraffic> {
        match self {
            Self::Synthetic(kind) => {
                let accounts = accounts.min(count as usize);
                let workload = generate_workload(&GenerateWorkloadArgs {
                    count,
                    accounts,
                    ..GenerateWorkloadArgs::with_defaults(kind)
                })?;
                Ok(GeneratedTraffic { workload, contracts: BTreeMap::new() })
            }
            Self::Real(traffic) => {
                ensure!(
                    (1..=FUNDED_ACCOUNT_COUNT).contains(&accounts),
                    "--accounts must be from 1 to {FUNDED_ACCOUNT_COUNT}, because the genesis funds only that many"
                );
                traffic.generate(count, accounts, format)
            }
        }
    }

    fn possible_value(self) -> Option<PossibleValue> {
        match self {
            Self::Synthetic(kind) => kind.to_possible_value(),
            Self::Real(traffic) => traffic.to_possible_value(),
        }
    }
}

impl fmt::Display for ClusterScalingWorkload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.possible_value().expect("no workload is hidden").get_name())
    }
}

impl WorkloadChoice {
    /// Returns the workloads that this `--workloads` value selects.
    pub(super) fn workload_kinds(self) -> Vec<ClusterScalingWorkload> {
        match self {
            Self::Single(kind) => vec![kind],
            Self::AllReal => TxTrafficKind::value_variants()
                .iter()
                .copied()
                .map(ClusterScalingWorkload::Real)
                .collect(),
        }
    }
}

impl ValueEnum for WorkloadChoice {
    fn value_variants<'a>() -> &'a [Self] {
        static ALL: LazyLock<Vec<WorkloadChoice>> = LazyLock::new(|| {
            let synthetic = WorkloadKind::value_variants()
                .iter()
                .copied()
                .map(ClusterScalingWorkload::Synthetic);
            let kinds = synthetic.chain(WorkloadChoice::AllReal.workload_kinds());
            kinds.map(WorkloadChoice::Single).chain([WorkloadChoice::AllReal]).collect()
        });
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Self::Single(kind) => kind.possible_value(),
            Self::AllReal => Some(PossibleValue::new("real").help(
                "All workloads from `token` to `mix`; their contracts are installed from npm",
            )),
        }
    }
}
