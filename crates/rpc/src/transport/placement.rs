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
const LOCAL_COUNT_MAX: usize = 2;

/// Selects the tokio runtime that serves each new connection of a port.
pub(super) struct Placement {
    /// The runtime for connections beyond the first few; `None` serves all on the current runtime.
    overflow: Option<Handle>,
    local: Arc<Semaphore>,
}

/// A socket, and the runtime that drives it.
pub(super) struct Placed {
    pub(super) socket: TcpStream,
    pub(super) runtime: Handle,
    /// The permit to use the current runtime, held for as long as the connection is open.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl Placement {
    pub(super) fn new(overflow: Option<Handle>) -> Self {
        Self { overflow, local: Arc::new(Semaphore::new(LOCAL_COUNT_MAX)) }
    }

    /// Keeps a socket on the current runtime if that has room, and otherwise moves it to the other
    /// one.
    pub(super) fn place(&self, socket: TcpStream) -> io::Result<Placed> {
        let permit = self.local.clone().try_acquire_owned().ok();
        let Some(runtime) = self.overflow.clone().filter(|_| permit.is_none()) else {
            return Ok(Placed { socket, runtime: Handle::current(), permit });
        };
        let socket = {
            let _context = runtime.enter();
            TcpStream::from_std(socket.into_std()?)?
        };
        Ok(Placed { socket, runtime, permit })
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
        let placement = Placement::new(Some(overflow.handle().clone()));
        Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let connect = async || {
                let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
                placement.place(socket).unwrap()
            };
            let is_local =
                |it: &Placed| it.runtime.runtime_flavor() == RuntimeFlavor::CurrentThread;
            let open = [connect().await, connect().await, connect().await];
            assert_eq!(open.each_ref().map(is_local), [true, true, false]);
            drop(open);
            assert!(is_local(&connect().await));
        });
    }
}
