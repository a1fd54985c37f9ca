//! Tests of whole members: openraft's storage suite, clusters over loopback and in a simulator, and
//! malformed network input.

mod apply_backlog;
mod cluster;
mod dns_resolution;
mod harness;
mod in_memory;
mod log_compaction;
mod log_writer;
mod malformed_input;
mod mutual_tls;
mod openraft_suite;
pub(crate) mod runtime;
mod sim;
mod transport;

pub(crate) use in_memory::MemoryLog;
