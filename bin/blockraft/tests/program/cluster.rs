//! Tests of clusters of real processes, including kills, restarts and invalid input.
#![expect(clippy::disallowed_methods, reason = "tests of real processes read clocks")]

mod address;
mod allowlists;
mod anvil;
mod bad_input;
mod containers;
mod damage;
mod damage_matrix;
mod development;
mod devnet_members;
pub(crate) mod distributed;
mod driven_chains;
mod engine_api;
mod failover;
mod full_disk;
mod guidance;
mod hardfork;
pub(crate) mod harness;
mod health;
mod lifecycle;
mod membership;
mod recovery;
mod repetition;
mod replaced_blocks;
mod replay;
mod retired;
mod second_run;
mod settings;
mod slots;
mod snapshot;
mod timeline;
mod transfer;
mod two_chains;
mod upgrade;
mod wallets;
