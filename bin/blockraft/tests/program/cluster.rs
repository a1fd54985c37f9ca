//! Tests of clusters of real processes, including kills, restarts and invalid input.
#![expect(clippy::disallowed_methods, reason = "tests of real processes read clocks")]

mod allowlists;
mod anvil;
mod backups;
mod bad_input;
mod cluster_address;
mod consensus_client;
mod containers;
mod damage_matrix;
mod devnet_supervisor;
mod disk_corruption;
pub(crate) mod distributed_execution;
mod engine_api;
mod engine_driven_chains;
mod execution_audit;
mod failover;
mod full_disk;
mod hardfork_activation;
pub(crate) mod harness;
mod health;
mod lagging_members;
mod lifecycle;
mod membership;
mod operator_messages;
mod repeated_commands;
mod replaced_blocks;
mod restart_flags;
mod retired_generations;
mod sender_recovery;
mod serial_reexecution;
mod settings;
mod split_brain;
mod state_transfer;
mod submission_patterns;
mod test_methods;
mod transaction_timeline;
mod upgrade;
