//! Consensus rules for the results of transactions: gas accounting, and deposit requests in logs.
//! The rules for headers and bodies are in [`blockraft_validation`].

mod deposits;
pub(crate) mod gas;

pub(crate) use deposits::{may_have_deposits, parse_deposit_requests};
