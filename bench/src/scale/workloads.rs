//! The values of `--workloads`.

use crate::{
    generate::{
        ACCOUNT_COUNT_MAX, GenArgs, Kind, generate,
        traffic::{GeneratedTraffic, Traffic},
    },
    output::Format,
};
use anyhow::ensure;
use clap::{ValueEnum, builder::PossibleValue};
use std::{collections::BTreeMap, fmt, sync::LazyLock};

/// A workload of the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkloadKind {
    /// A workload of `gen`.
    Synthetic(Kind),
    /// Calls of real contracts, whose code comes from npm packages.
    Real(Traffic),
}

/// One value of `--workloads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkloadChoice {
    One(WorkloadKind),
    AllReal,
}

impl WorkloadKind {
    /// Signs `count` transactions, or three tenths as many if they are heavy.
    pub(super) fn generate(
        self,
        count: u64,
        accounts: usize,
        format: Format,
    ) -> anyhow::Result<GeneratedTraffic> {
        let is_heavy = match self {
            Self::Synthetic(kind) => kind.is_heavy(),
            Self::Real(traffic) => traffic != Traffic::Token,
        };
        let count = if is_heavy { count * 3 / 10 } else { count };
        match self {
            Self::Synthetic(kind) => {
                let accounts = accounts.min(count.max(1) as usize);
                let workload = generate(&GenArgs { count, accounts, ..GenArgs::of(kind) })?;
                Ok(GeneratedTraffic { workload, contracts: BTreeMap::new() })
            }
            Self::Real(traffic) => {
                ensure!(
                    (1..=ACCOUNT_COUNT_MAX).contains(&accounts),
                    "--accounts must be from 1 to {ACCOUNT_COUNT_MAX}, the number that the genesis funds"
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

impl fmt::Display for WorkloadKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.possible_value().expect("no workload is hidden").get_name())
    }
}

impl WorkloadChoice {
    /// Returns the workloads that the value stands for.
    pub(super) fn kinds(self) -> Vec<WorkloadKind> {
        match self {
            Self::One(kind) => vec![kind],
            Self::AllReal => {
                Traffic::value_variants().iter().copied().map(WorkloadKind::Real).collect()
            }
        }
    }
}

impl ValueEnum for WorkloadChoice {
    fn value_variants<'a>() -> &'a [Self] {
        static ALL: LazyLock<Vec<WorkloadChoice>> = LazyLock::new(|| {
            let synthetic = Kind::value_variants().iter().copied().map(WorkloadKind::Synthetic);
            let kinds = synthetic.chain(WorkloadChoice::AllReal.kinds());
            kinds.map(WorkloadChoice::One).chain([WorkloadChoice::AllReal]).collect()
        });
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Self::One(kind) => kind.possible_value(),
            Self::AllReal => Some(
                PossibleValue::new("real")
                    .help("The workloads from `token` to `mix`, with contracts from npm"),
            ),
        }
    }
}
