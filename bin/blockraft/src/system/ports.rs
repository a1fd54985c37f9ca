//! Ports of this machine: what they are called, and whether they are free.

use anyhow::Context;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

/// The loopback address at `base + offset`.
pub(crate) fn loopback(base: u16, offset: u16) -> anyhow::Result<SocketAddr> {
    let port = base.checked_add(offset).context("port numbers end at 65535")?;
    Ok((Ipv4Addr::LOCALHOST, port).into())
}

/// Fails if an address is in use, and names the flag to change.
pub(crate) fn check_free(address: SocketAddr, flag: &str) -> anyhow::Result<()> {
    TcpListener::bind(address)
        .map(drop)
        .with_context(|| format!("{address} is not free; choose another with {flag}"))
}

/// A free loopback address with another port than `rpc_port`, which is not bound yet. Tools find that one in the same way.
pub(crate) fn any_free(rpc_port: u16) -> anyhow::Result<SocketAddr> {
    loop {
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("no free loopback port")?;
        let address = free.local_addr()?;
        if address.port() != rpc_port {
            return Ok(address);
        }
    }
}

/// The address of a port of this machine.
pub(crate) fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    let local = text.strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}"));
    let address = local.as_deref().unwrap_or(text).parse();
    address.map_err(|_| "an address and a port are needed, as 127.0.0.1:8545".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_named_with_an_address() {
        assert_eq!(parse_listen("localhost:8545"), Ok(([127, 0, 0, 1], 8545).into()));
        assert_eq!(
            parse_listen("[::1]:8545"),
            Ok(SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, 8545)))
        );
        for wrong in ["8545", ":8545", "localhost", "node1:8545"] {
            assert!(parse_listen(wrong).is_err(), "{wrong}");
        }
    }
}
