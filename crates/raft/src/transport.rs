//! Node-to-node transport: framed TCP with many requests in flight.
//!
//! A connection serves one [`PeerTrafficClass`] in one direction: the dialling side sends requests,
//! the accepting side responds. It opens with a [`handshake`], then carries [`frame`]s.
//! [`outbound_link`] is the dialling side (one task for each peer and plane, connects on demand),
//! [`server`] the accepting side. [`tls`] encrypts the connection, with the [`credentials`] of this
//! member. [`CachingDnsResolver`] looks up host names.

mod certificate_verifier;
mod client;
mod config;
mod credentials;
mod error;
mod frame;
mod handshake;
mod handshake_error;
mod outbound_link;
mod peer_outages;
mod server;
mod tls;

pub use blockraft_dialler::CachingDnsResolver;
pub use client::PeerTransport;
pub use config::PeerTransportConfig;
pub use credentials::PeerTlsOptions;
pub use error::PeerTransportError;
pub(crate) use frame::FRAME_PAYLOAD_BYTES_MAX;
pub use handshake::{PEER_PROTOCOL_VERSION, PeerTrafficClass};
pub use handshake_error::HandshakeRejection;
pub use server::{PeerHandlerError, PeerRequestHandler};
pub use tls::TransportSecurity;

use crate::runtime_abstraction;
use futures::future::BoxFuture;
use std::{future::Future, sync::Arc};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Spawns and tracks tasks and threads, so that the node can stop them and wait for them.
#[derive(Clone, Debug, Default)]
pub struct TaskSpawner {
    /// The tracker on which every task and blocking thread is spawned, from within the runtime.
    pub tasks: TaskTracker,
    /// Cancelled when the node stops: connections close, the transport's tasks end.
    pub shutdown: CancellationToken,
    /// The name of the first critical task that exited prematurely.
    exited_task: Arc<watch::Sender<Option<&'static str>>>,
}

impl TaskSpawner {
    /// Spawns a tracked task that has no result.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        runtime_abstraction::spawn(&self.tasks, task);
    }

    /// Spawns a task that must run until the node stops. If it exits earlier, by a panic or
    /// otherwise, [`Self::wait_for_critical_exit`] completes.
    pub fn spawn_critical(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_critical_boxed(name, Box::pin(task));
    }

    /// Implements [`Self::spawn_critical`]. It is not generic, so tokio's task code is compiled
    /// once instead of once per task.
    fn spawn_critical_boxed(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let guard = TaskExitGuard { name, is_critical: true, spawner: self.clone() };
        runtime_abstraction::spawn(&self.tasks, async move {
            // The guard distinguishes a shutdown from a premature exit.
            let _ = guard.spawner.shutdown.run_until_cancelled(task).await;
        });
    }

    /// Returns a guard to hold during work that others wait for. If the work panics,
    /// [`Self::wait_for_critical_exit`] completes.
    pub fn panic_guard(&self, name: &'static str) -> TaskExitGuard {
        TaskExitGuard { name, is_critical: false, spawner: self.clone() }
    }

    /// Waits until a critical task exits prematurely, and returns its name.
    pub async fn wait_for_critical_exit(&self) -> &'static str {
        let mut ended = self.exited_task.subscribe();
        let name = ended.wait_for(Option::is_some).await.expect("the sender is part of self");
        name.expect("that was waited for")
    }
}

/// A drop guard that reports a task's panic or premature exit. See [`TaskSpawner::panic_guard`].
#[derive(Debug)]
pub struct TaskExitGuard {
    name: &'static str,
    /// Whether the task must run until shutdown, so that a normal exit is reported as well as a
    /// panic.
    is_critical: bool,
    spawner: TaskSpawner,
}

impl Drop for TaskExitGuard {
    fn drop(&mut self) {
        let is_early = self.is_critical && !self.spawner.shutdown.is_cancelled();
        if is_early || std::thread::panicking() {
            self.spawner.exited_task.send_if_modified(|first| first.replace(self.name).is_none());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn exit_of_a_critical_task_is_detected() {
        let panics =
            |spawner: &TaskSpawner| spawner.spawn_critical("panicking", async { panic!("!") });
        let returns = |spawner: &TaskSpawner| spawner.spawn_critical("returning", async {});
        let work = |spawner: &TaskSpawner| {
            let guard = spawner.panic_guard("work");
            spawner.tasks.spawn_blocking(move || {
                let _guard = guard;
                panic!("!")
            });
        };
        for (spawn, name) in
            [(&panics as &dyn Fn(&_), "panicking"), (&returns, "returning"), (&work, "work")]
        {
            let spawner = TaskSpawner::default();
            spawner.spawn_critical("lasting", std::future::pending());
            drop(spawner.panic_guard("done"));
            spawn(&spawner);
            assert_eq!(spawner.wait_for_critical_exit().await, name);
        }
    }

    #[tokio::test]
    async fn task_exit_during_shutdown_is_not_a_failure() {
        let spawner = TaskSpawner::default();
        spawner.spawn_critical("lasting", std::future::pending());
        spawner.shutdown.cancel();
        spawner.tasks.close();
        spawner.tasks.wait().await;
        assert_eq!(spawner.wait_for_critical_exit().now_or_never(), None);
    }
}
