//! The runtime abstraction: clock, tasks, threads and sockets.
//!
//! Tests use the replacements in `tests/runtime.rs`, which delegate to the simulator on its thread
//! and to [`system`] on any other. A `select!` in this crate is `biased`, because tokio's random
//! choice does not follow the simulator's seed.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

#[cfg(not(test))]
pub(crate) use {
    system::*,
    tokio::time::{timeout, timeout_at},
};

/// Tracks whether a worker thread is busy, and with which job. The counter is incremented at the
/// start and at the end of each job, so it is odd during one.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkerThreadActivity(Arc<AtomicU64>);

impl WorkerThreadActivity {
    /// Marks the beginning or the end of a job.
    pub(crate) fn toggle_busy(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a number that identifies the worker's current job, or `None` while the worker is
    /// idle.
    pub(crate) fn current_job(&self) -> Option<u64> {
        Some(self.0.load(Ordering::Relaxed)).filter(|count| count % 2 == 1)
    }
}

/// The production runtime, backed by tokio.
pub(crate) mod system {
    pub(crate) use openraft::impls::TokioRuntime as Runtime;
    pub(crate) use tokio::{
        net::{TcpListener, TcpStream},
        time::{Instant, sleep},
    };

    use super::WorkerThreadActivity;
    use futures::FutureExt;
    use socket2::{SockRef, TcpKeepalive};
    use std::{io, ops::ControlFlow, time::Duration};
    use tokio::sync::mpsc;
    use tokio_util::task::TaskTracker;

    /// The idle time before the first TCP keepalive probe, and the interval between probes.
    const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

    /// Listens on the first address that `address` resolves to.
    pub(crate) async fn bind_listener(address: &str) -> io::Result<TcpListener> {
        let resolved = tokio::net::lookup_host(address).await?.next();
        let address = resolved.ok_or(io::ErrorKind::AddrNotAvailable)?;
        TcpListener::from_std(blockraft_dialler::bind_tcp_listener(address)?)
    }

    /// Sets `TCP_NODELAY` and keepalive on a connection between members.
    pub(crate) fn configure_peer_socket(stream: &TcpStream) -> io::Result<()> {
        // Requests are small and a caller waits for each.
        stream.set_nodelay(true)?;
        // A machine that loses power closes nothing; its connections would count against the limit
        // for ever.
        let keepalive = TcpKeepalive::new()
            .with_time(TCP_KEEPALIVE_INTERVAL)
            .with_interval(TCP_KEEPALIVE_INTERVAL);
        SockRef::from(stream).set_tcp_keepalive(&keepalive)
    }

    /// Spawns an async task that `tasks` tracks.
    pub(crate) fn spawn(tasks: &TaskTracker, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, so that tokio's task code is compiled once instead of once per task.
        tasks.spawn(task.boxed());
    }

    /// Runs `work` on a thread for blocking work. A panic is an error.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        tasks: &TaskTracker,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        tasks.spawn_blocking(work).await.map_err(io::Error::other)
    }

    /// Starts a thread that calls `step` with the next job and the rest of the queue, until `step`
    /// breaks or the queue closes.
    pub(crate) fn spawn_worker<J: Send + 'static>(
        tasks: &TaskTracker,
        mut jobs: mpsc::Receiver<J>,
        mut step: impl FnMut(J, &mut mpsc::Receiver<J>) -> ControlFlow<()> + Send + 'static,
    ) -> WorkerThreadActivity {
        let activity = WorkerThreadActivity::default();
        let worker_activity = activity.clone();
        tasks.spawn_blocking(move || {
            while let Some(job) = jobs.blocking_recv() {
                worker_activity.toggle_busy();
                let flow = step(job, &mut jobs);
                worker_activity.toggle_busy();
                if flow.is_break() {
                    return;
                }
            }
        });
        activity
    }
}

#[cfg(test)]
pub(crate) use crate::tests::runtime::*;

#[cfg(test)]
mod tests {
    use super::system::*;

    #[tokio::test]
    async fn idle_peer_connections_use_tcp_keepalive() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        configure_peer_socket(&stream).unwrap();
        let socket = socket2::SockRef::from(&stream);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap().as_secs(), 10);
    }
}
