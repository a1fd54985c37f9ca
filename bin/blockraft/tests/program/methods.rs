//! Tests that enumerate the declared RPC methods, in combination with blocks, fields and lists.
//! A new method fails each test that applies to it until that test has parameters for it.

mod blocks;
mod calls;
mod fields;
mod harness;
mod lists;
#[cfg(target_os = "linux")]
mod memory;
