//! Checks the ports of a development chain before it starts, so that an error can name the flag.

use anyhow::bail;
use blockraft_dialler::bind_tcp_listener;
use blockraft_host::ports::explain_bind_error;
use blockraft_member::engine_api::engine_api_address;
use blockraft_options::AuthRpcArgs;
use std::{io::ErrorKind, net::SocketAddr};

/// A listen address, and the flag that sets its port.
pub(crate) type FlaggedAddress = (SocketAddr, &'static str);

/// Returns the address of the Engine API, if it is enabled.
pub(crate) fn engine_api(args: &AuthRpcArgs) -> Option<FlaggedAddress> {
    args.is_enabled().then(|| (engine_api_address(args), "--authrpc.port"))
}

/// Fails unless all of `addresses` can be bound at the same time.
pub(crate) fn check_all_are_free(addresses: &[FlaggedAddress]) -> anyhow::Result<()> {
    let mut listeners = Vec::new();
    for (index, &(address, flag)) in addresses.iter().enumerate() {
        let port = address.port();
        let earlier = addresses[..index].iter().find(|(other, _)| other.port() == port);
        match (bind_tcp_listener(address), earlier) {
            (Ok(listener), _) => listeners.push(listener),
            (Err(error), Some((_, earlier_flag))) if error.kind() == ErrorKind::AddrInUse => bail!(
                "{earlier_flag} and {flag} both need port {port}; choose ports that do not overlap \
                 (in a devnet, each further node uses the next port)"
            ),
            (Err(error), _) => return Err(explain_bind_error(error, address, flag)),
        }
    }
    Ok(())
}

// Other systems have only one loopback address.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use blockraft_host::ports::find_free_loopback_address;

    #[test]
    fn two_addresses_may_share_a_port() {
        let raft = find_free_loopback_address(&[]).unwrap();
        let rpc = SocketAddr::from(([127, 0, 0, 2], raft.port()));
        check_all_are_free(&[(rpc, "--port"), (raft, "--raft-port")]).unwrap();
    }
}
