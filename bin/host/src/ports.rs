//! Parses and selects local listen addresses, and checks that their ports are free.

use anyhow::{Context, bail};
use blockraft_dialler::bind_tcp_listener;
use nix::errno::Errno;
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

const RESERVATION_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns the loopback address with port `base + offset`.
pub fn loopback_address(base: u16, offset: u16) -> anyhow::Result<SocketAddr> {
    let port = base
        .checked_add(offset)
        .context("the port range extends beyond 65535: choose a lower port")?;
    Ok((Ipv4Addr::LOCALHOST, port).into())
}

/// Fails if an address is in use, and names the flag to change.
pub fn check_port_is_free(address: SocketAddr, flag: &str) -> anyhow::Result<()> {
    bind_tcp_listener(address).map(drop).map_err(|error| explain_bind_error(error, address, flag))
}

/// Fails if one of `listeners` is in use, or if two overlap. Each has the flag that sets its port.
pub fn check_ports_are_free(listeners: &[(SocketAddr, &str)]) -> anyhow::Result<()> {
    ensure_no_overlap(listeners)?;
    listeners.iter().try_for_each(|&(address, flag)| check_port_is_free(address, flag))
}

/// Fails if two of `listeners` cannot be bound at the same time, and names their flags.
pub fn ensure_no_overlap(listeners: &[(SocketAddr, &str)]) -> anyhow::Result<()> {
    for (index, &(address, flag)) in listeners.iter().enumerate() {
        let earlier = listeners[..index].iter().find(|(other, _)| overlap(*other, address));
        if let Some((_, earlier_flag)) = earlier {
            let port = address.port();
            bail!(
                "{earlier_flag} and {flag} both need port {port}; choose ports that do not overlap"
            );
        }
    }
    Ok(())
}

fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    // `[::]` also accepts IPv4.
    let covers = |outer: IpAddr, inner: IpAddr| {
        outer == inner || (outer.is_unspecified() && (outer.is_ipv6() || inner.is_ipv4()))
    };
    let (a_ip, b_ip) = (a.ip().to_canonical(), b.ip().to_canonical());
    a.port() != 0 && a.port() == b.port() && (covers(a_ip, b_ip) || covers(b_ip, a_ip))
}

/// Adds advice to a failure to bind `address`. `flag` is the command-line flag that sets its port.
pub fn explain_bind_error(error: io::Error, address: SocketAddr, flag: &str) -> anyhow::Error {
    let context = match error.kind() {
        io::ErrorKind::AddrInUse => {
            format!("{address} is not free; choose another port with {flag}")
        }
        _ => format!("cannot listen on {address}; check the host address, and {flag}"),
    };
    anyhow::Error::new(error).context(context)
}

/// Returns a free loopback address whose port is not in `chosen`. Those ports are not bound yet,
/// and tools pick them in the same way, so the kernel could return one again.
pub fn find_free_loopback_address(chosen: &[u16]) -> anyhow::Result<SocketAddr> {
    loop {
        let address =
            reserve_loopback_port().context("cannot find a free port on the loopback interface")?;
        if !chosen.contains(&address.port()) {
            return Ok(address);
        }
    }
}

/// Leaves a free port in the state `TIME_WAIT`. For about a minute, the kernel then assigns it to
/// no other socket, but a listener can still ask for it.
fn reserve_loopback_port() -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    // A firewall may drop the connection. The port is then free, but not reserved.
    if let Ok(_client) = TcpStream::connect_timeout(&address, RESERVATION_TIMEOUT) {
        // The end that closes first enters that state.
        drop(listener.accept()?);
    }
    Ok(address)
}

/// Returns `0.0.0.0` for `[::]` on a kernel without IPv6, so that one setting listens on all
/// addresses of any host.
pub fn with_ipv4_fallback(address: SocketAddr) -> SocketAddr {
    let lacks_ipv6 = || {
        let error = TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).err();
        error.and_then(|error| error.raw_os_error()) == Some(Errno::EAFNOSUPPORT as i32)
    };
    if address.ip() == Ipv6Addr::UNSPECIFIED && lacks_ipv6() {
        (Ipv4Addr::UNSPECIFIED, address.port()).into()
    } else {
        address
    }
}

/// Returns the address at which this machine reaches a port that listens on `address`. `[::]` also
/// accepts IPv4, and a container may have no `::1`.
pub fn locally_reachable_address(address: SocketAddr) -> SocketAddr {
    let ip: IpAddr = match address.ip() {
        ip if !ip.is_unspecified() => ip,
        IpAddr::V6(_) if TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() => {
            Ipv6Addr::LOCALHOST.into()
        }
        _ => Ipv4Addr::LOCALHOST.into(),
    };
    (ip, address.port()).into()
}

/// Parses a listen address: an IP address or `localhost`, and a port.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    let local = text.strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}"));
    let address = local.as_deref().unwrap_or(text).parse();
    address.map_err(|_| "expected an address and a port, such as 127.0.0.1:8545".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_port_selection_skips_already_chosen_ports() {
        let chosen: Vec<u16> = (0..=u16::MAX).filter(|port| port % 16 > 1).collect();
        (0..20)
            .for_each(|_| assert!(find_free_loopback_address(&chosen).unwrap().port() % 16 <= 1));
    }

    #[test]
    fn free_port_is_given_to_nobody_else_and_can_be_bound() {
        let addresses: std::collections::BTreeSet<_> =
            (0..500).map(|_| find_free_loopback_address(&[]).unwrap()).collect();
        assert_eq!(addresses.len(), 500);
        for address in addresses {
            bind_tcp_listener(address).unwrap();
        }
    }

    #[test]
    fn listeners_overlap_if_they_share_a_port_and_an_address() {
        for (a, b, expected) in [
            ("127.0.0.1:1", "127.0.0.1:1", true),
            ("0.0.0.0:1", "127.0.0.1:1", true),
            ("[::]:1", "127.0.0.1:1", true),
            ("[::]:1", "[::1]:1", true),
            ("[::ffff:127.0.0.1]:1", "127.0.0.1:1", true),
            ("0.0.0.0:1", "[::1]:1", false),
            ("127.0.0.1:1", "127.0.0.2:1", false),
            ("127.0.0.1:1", "127.0.0.1:2", false),
            ("127.0.0.1:0", "127.0.0.1:0", false),
        ] {
            let (a, b) = (a.parse().unwrap(), b.parse().unwrap());
            assert_eq!([overlap(a, b), overlap(b, a)], [expected; 2], "{a} and {b}");
        }
    }

    #[test]
    fn listen_address_requires_an_ip_or_localhost_and_a_port() {
        assert_eq!(parse_listen_address("localhost:8545"), Ok(([127, 0, 0, 1], 8545).into()));
        assert_eq!(
            parse_listen_address("[::1]:8545"),
            Ok(SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, 8545)))
        );
        for wrong in ["8545", ":8545", "localhost", "node1:8545"] {
            assert!(parse_listen_address(wrong).is_err(), "{wrong}");
        }
    }
}
