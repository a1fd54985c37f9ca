//! Tests of the clients' keys, and of what clients may do without one.

mod defaults;
mod every_method;
pub(crate) mod harness;
mod key_lifecycle;
mod limits;
mod restored_protection;
mod tx_command;
