//! Starts clusters of real processes on this machine, and loads them with transactions. The
//! benchmarks and the chaos checker are built on it.
//!
//! **Public API**: [`local_cluster`] and [`node_launcher`] start nodes, and [`cluster_harness`]
//! runs a scenario on them. [`workload_generator`] signs transactions for the chains of
//! [`genesis`], and [`workload_sender`] submits them. [`rpc`] is the client. [`cpu_time`],
//! [`stats`], [`text_table`] and [`stdout`] serve the reports.
//!
//! **Invariants**: a seed determines a workload. A process is killed when its handle is dropped.
//! Only [`stdout`] writes to standard output.
//!
//! **Terms**: a *workload* is a list of signed transactions: a setup, and a measured part. A
//! *scenario* is a run on a cluster that ends with a report, and passes or fails.

#![expect(
    clippy::disallowed_methods,
    reason = "a load generator reads clocks and starts processes"
)]

pub mod chain_agreement;
pub mod child_process;
pub mod cluster_harness;
pub mod cpu_time;
pub mod funded_accounts;
pub mod genesis;
pub mod http_client;
pub mod local_cluster;
pub mod node_launcher;
pub mod predeploys;
pub mod rpc;
pub mod slot_counter;
pub mod stats;
pub mod stdout;
pub mod text_table;
pub mod workload_file;
pub mod workload_generator;
pub mod workload_sender;
