//! What this crate takes from the system: clock, tasks, threads, sockets and files.
//!
//! Tests get the twins of `tests/runtime.rs`, which pass to the simulator on its thread and to [`system`] on any other.
//! A `select!` in this crate is `biased`, because tokio's random choice does not follow the simulator's seed.

#[cfg(not(test))]
pub(crate) use {
    system::*,
    tokio::time::{timeout, timeout_at},
};

/// tokio.
pub(crate) mod system {
    pub(crate) use openraft::impls::TokioRuntime as Runtime;
    pub(crate) use tokio::{
        fs::File,
        net::{TcpListener, TcpStream},
        time::{Instant, sleep},
    };

    use socket2::{SockRef, TcpKeepalive};
    use std::{io, ops::ControlFlow, time::Duration};
    use tokio::sync::mpsc;
    use tokio_util::task::TaskTracker;

    /// Silence on a connection after which the system probes the peer, and the time between its probes.
    const KEEPALIVE: Duration = Duration::from_secs(10);

    /// Sets the options of a connection between members.
    pub(crate) fn configure(stream: &TcpStream) -> io::Result<()> {
        // Requests are small and a caller waits for each.
        stream.set_nodelay(true)?;
        // A machine that loses power closes nothing; its connections would count against the limit for ever.
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
        SockRef::from(stream).set_tcp_keepalive(&keepalive)
    }

    /// Starts a task.
    pub(crate) fn spawn(tasks: &TaskTracker, task: impl Future<Output = ()> + Send + 'static) {
        tasks.spawn(task);
    }

    /// Runs `work` on a thread for blocking work. A panic is an error.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        tasks: &TaskTracker,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        tasks.spawn_blocking(work).await.map_err(io::Error::other)
    }

    /// Starts a thread that calls `step` with the next job and the rest of the queue, until `step` breaks or the queue closes.
    pub(crate) fn spawn_worker<J: Send + 'static>(
        tasks: &TaskTracker,
        mut jobs: mpsc::Receiver<J>,
        mut step: impl FnMut(J, &mut mpsc::Receiver<J>) -> ControlFlow<()> + Send + 'static,
    ) {
        tasks.spawn_blocking(move || {
            while let Some(job) = jobs.blocking_recv() {
                if step(job, &mut jobs).is_break() {
                    return;
                }
            }
        });
    }
}

#[cfg(test)]
pub(crate) use crate::tests::runtime::*;

#[cfg(test)]
mod tests {
    use super::system::*;

    #[tokio::test]
    async fn a_silent_peer_is_probed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        configure(&stream).unwrap();
        let socket = socket2::SockRef::from(&stream);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap().as_secs(), 10);
    }
}
