//! Tests that enumerate the declared RPC methods, in combination with blocks, fields and lists.
//! A new method that one of them concerns fails it until the test has parameters for it.

mod blocks;
mod calls;
mod fields;
mod harness;
mod lists;
#[cfg(target_os = "linux")]
mod memory;
