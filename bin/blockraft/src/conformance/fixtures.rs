//! Shared code of `blocktest` and `statetest`: finding and parsing the public suites' fixtures,
//! mapping their network and exception names, and running them.

mod exceptions;
mod runner;
mod transaction;

pub(crate) use blockraft_fixtures::{Alloc, BlockTest, Number, TestBlock, TestConfig, network};
pub(crate) use exceptions::{is_expected, label};
pub(crate) use runner::{Job, Verdict, run};
pub(crate) use transaction::{Indexes, TestTransaction};
