//! Chooses the runtime of a new connection.
//!
//! A development node runs its own tasks on one thread. A client that is served on the same thread
//! gets its response without a context switch, which halves the cost of a small request. Further
//! clients are served in parallel on another runtime.

use std::{io, sync::Arc};
use tokio::{
    net::TcpStream,
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
};

/// The maximum number of connections served on the node's thread: enough for a test runner's HTTP
/// connection and its WebSocket.
const LOCAL_RUNTIME_CONNECTIONS_MAX: usize = 2;

/// Selects the tokio runtime that serves each new connection of a port.
pub(super) struct TokioRuntimeSelector {
    /// The runtime for connections beyond the first few; `None` serves all on the current runtime.
    overflow_runtime: Option<Handle>,
    local_permits: Arc<Semaphore>,
}

/// A socket, and the runtime that drives it.
pub(super) struct SocketWithRuntime {
    pub(super) socket: TcpStream,
    pub(super) runtime: Handle,
    /// The permit to use the current runtime, held for as long as the connection is open.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl TokioRuntimeSelector {
    pub(super) fn new(overflow_runtime: Option<Handle>) -> Self {
        Self {
            overflow_runtime,
            local_permits: Arc::new(Semaphore::new(LOCAL_RUNTIME_CONNECTIONS_MAX)),
        }
    }

    /// Keeps a socket on the current runtime if that has room, and otherwise moves it to the
    /// overflow runtime.
    pub(super) fn assign(&self, socket: TcpStream) -> io::Result<SocketWithRuntime> {
        let permit = self.local_permits.clone().try_acquire_owned().ok();
        let Some(runtime) = self.overflow_runtime.clone().filter(|_| permit.is_none()) else {
            return Ok(SocketWithRuntime { socket, runtime: Handle::current(), permit });
        };
        let socket = {
            let _context = runtime.enter();
            TcpStream::from_std(socket.into_std()?)?
        };
        Ok(SocketWithRuntime { socket, runtime, permit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{
        net::TcpListener,
        runtime::{Builder, RuntimeFlavor},
    };

    #[test]
    fn connections_beyond_a_threshold_move_to_a_separate_runtime() {
        let overflow = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let placement = TokioRuntimeSelector::new(Some(overflow.handle().clone()));
        Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let connect = async || {
                let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
                placement.assign(socket).unwrap()
            };
            let is_local = |it: &SocketWithRuntime| {
                it.runtime.runtime_flavor() == RuntimeFlavor::CurrentThread
            };
            let open = [connect().await, connect().await, connect().await];
            assert_eq!(open.each_ref().map(is_local), [true, true, false]);
            drop(open);
            assert!(is_local(&connect().await));
        });
    }
}
