//! Keeps the members of a cluster together, and each of them healthy.
//!
//! **Public API**: the tasks and services of these folders, which `blockraft_node` starts. Each
//! folder imports only those before it.
//!
//! - [`health`] probes the members, compares their chains, and decides readiness, fitness to lead
//!   and the cause of stopped writes.
//! - [`membership`] bootstraps a cluster, joins one, and changes its members.
//! - [`settings`] changes the replicated settings, and raises the cluster version.
//! - [`state_sync`] receives a state transfer, or abandons a minority's chain.
//! - [`maintenance`] scrubs the state, audits execution, and seals and repairs stored blocks.
//!
//! **Invariants**: a member is ready only if its chain is its leader's. A Raft id belongs to one
//! log. A chain that the cluster is not proven to continue is retired, never deleted.
//!
//! **Terms**: a *probe* asks a member for its state; the *scrub* looks for damage on disk.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

pub mod health;
pub mod maintenance;
pub mod membership;
pub mod settings;
pub mod state_sync;
