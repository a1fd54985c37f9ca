//! `blockraft forward`: serves one RPC address that forwards to separately started members, as in
//! Docker Compose.

use crate::{
    cli::ForwardArgs,
    commands::node::standalone_runtime,
    system::{
        logging::start_logging,
        ports::{bind_error, reachable},
        signals,
    },
};
use anyhow::ensure;
use std::{net::SocketAddr, process::ExitCode};
use tokio::net::TcpListener;

pub(crate) fn run(args: ForwardArgs) -> anyhow::Result<ExitCode> {
    start_logging(false);
    let address = SocketAddr::new(args.host, args.cluster_port);
    let local_addresses = [reachable(address).to_string(), format!("localhost:{}", address.port())];
    ensure!(
        !args.members.iter().any(|member| local_addresses.contains(member)),
        "{address} is both the cluster address and a member's address; choose another port with --cluster-port"
    );
    standalone_runtime()?.block_on(async {
        let stop = signals::stop_requested(false);
        let listener = TcpListener::bind(address).await;
        let listener = listener.map_err(|error| bind_error(error, address, "--cluster-port"))?;
        tracing::info!(
            address = %listener.local_addr()?, members = ?args.members,
            "forwarding JSON-RPC requests from the cluster address to the members"
        );
        tokio::select! {
            stop = stop => stop?,
            never = blockraft_rpc::forward(listener, args.members) => match never {},
        }
        Ok(ExitCode::SUCCESS)
    })
}
