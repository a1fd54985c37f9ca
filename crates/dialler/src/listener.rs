//! Opens the TCP ports on which members and forwarders are dialled.

use socket2::{Domain, Socket, Type};
use std::{
    io,
    net::{SocketAddr, TcpListener},
};

/// The length of the queue of connections that have not been accepted yet, as in `std` and tokio.
const LISTEN_BACKLOG: i32 = 128;

/// Returns a non-blocking listener. `[::]` also accepts IPv4, whatever the host's default is.
pub fn bind_tcp_listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // A restarted process must get its port while the old connections are in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;

    socket.bind(&address.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    Ok(socket.into())
}
