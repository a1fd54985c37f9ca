//! Tests of whole members: openraft's storage suite, clusters over loopback and in a simulator, and
//! malformed network input.

mod cluster;
mod harness;
mod hostile;
mod memory;
mod names;
mod retention;
pub(crate) mod runtime;
mod security;
mod sim;
mod suite;
mod transport;
mod writer;

pub(crate) use memory::MemoryLog;
