//! Rules about the results of transactions: sums of gas, and deposits in logs. Those of headers and
//! bodies are in [`blockraft_validation`].

mod deposits;
pub(crate) mod gas;

pub(crate) use deposits::{deposits, may_have_deposits};
