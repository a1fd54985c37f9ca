//! The values of `--workloads`.

use crate::{
    stdout::BenchOutputFormat,
    workload_generator::{
        FUNDED_ACCOUNT_COUNT, GenerateWorkloadArgs, WorkloadKind, generate_workload,
        realistic_traffic::{GeneratedTraffic, TxTrafficKind},
    },
};
use anyhow::ensure;
use clap::{ValueEnum, builder::PossibleValue};
use std::{collections::BTreeMap, fmt, sync::LazyLock};

/// A transaction workload of the cluster scaling benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterScalingWorkload {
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

impl ClusterScalingWorkload {
    /// Signs `count` transactions, or 30% as many if they are expensive to execute.
    pub(super) fn generate(
        self,
        count: u64,
        accounts: usize,
        format: BenchOutputFormat,
    ) -> anyhow::Result<GeneratedTraffic> {
        let is_heavy = match self {
            Self::Synthetic(kind) => kind.is_heavy(),
            Self::Real(traffic) => traffic != TxTrafficKind::Token,
        };
        let count = if is_heavy { count * 3 / 10 } else { count };
        match self {
            Self::Synthetic(kind) => {
                let accounts = accounts.min(count.max(1) as usize);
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
