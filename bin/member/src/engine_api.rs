//! The Engine API's settings, and the JWT secret that the node shares with its consensus client.

use alloy_primitives::B256;
use anyhow::Context;
use blockraft_host::{ports, text_file};
use blockraft_launch::EngineApiConfig;
use blockraft_options::AuthRpcArgs;
use blockraft_rpc::JwtSecret;
use blockraft_storage::{AtomicFileWriter, create_dirs_durably};
use blockraft_terminal::terminal_output;
use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

/// The Engine API's default port, as given by its specification.
const ENGINE_API_PORT_DEFAULT: u16 = 8551;
/// File name of the JWT secret in a data directory.
const JWT_SECRET_FILE: &str = "jwtsecret";

/// Returns the Engine API's configuration, or `None` if no flag enables it. Generates the JWT
/// secret if it is missing.
pub fn load_engine_api_config(
    args: &AuthRpcArgs,
    datadir: &Path,
) -> anyhow::Result<Option<EngineApiConfig>> {
    if !args.is_enabled() {
        return Ok(None);
    }
    let path = jwt_secret_path(args, datadir);
    // An earlier release did not sync the secret that it generated, so a power cut may have
    // emptied it. A file that the user has named may be an unfilled mount, and is never replaced.
    if args.jwtsecret.is_none() && fs::read(&path).is_ok_and(|bytes| bytes.iter().all(|b| *b == 0))
    {
        blockraft_storage::remove_file_if_exists(&path)?;
    }
    let secret = read_or_create_jwt_secret(&path)?;
    Ok(Some(EngineApiConfig {
        listen: engine_api_address(args),
        secret,
        virtual_hosts: args.vhosts.clone().unwrap_or_default(),
        git_commit: format!("0x{:0<8}", blockraft_host::version::git_commit()),
    }))
}

/// Returns the address that the Engine API listens on.
pub fn engine_api_address(args: &AuthRpcArgs) -> SocketAddr {
    SocketAddr::new(
        args.addr.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        args.port.unwrap_or(ENGINE_API_PORT_DEFAULT),
    )
}

/// Returns the Engine API's address and the flag that sets its port, if the API is enabled.
pub fn engine_api_listener(args: &AuthRpcArgs) -> Option<(SocketAddr, &'static str)> {
    args.is_enabled().then(|| (engine_api_address(args), "--authrpc.port"))
}

/// Returns the path of the JWT secret file.
pub fn jwt_secret_path(args: &AuthRpcArgs, datadir: &Path) -> PathBuf {
    args.jwtsecret.clone().unwrap_or_else(|| datadir.join(JWT_SECRET_FILE))
}

/// Returns the Engine API arguments that all nodes of the devnet in `root` share. They name one JWT
/// secret, which is generated if it is missing.
pub fn shared_devnet_authrpc_args(args: &AuthRpcArgs, root: &Path) -> anyhow::Result<AuthRpcArgs> {
    let Some(config) = load_engine_api_config(args, root)? else {
        return Ok(AuthRpcArgs::default());
    };
    Ok(AuthRpcArgs {
        port: Some(config.listen.port()),
        jwtsecret: Some(jwt_secret_path(args, root)),
        ..args.clone()
    })
}

/// Returns the Engine API arguments of one node of a development chain. Its port is the shared one
/// plus `offset`, or a free one if the shared one is 0.
pub fn authrpc_args_for_node(shared: &AuthRpcArgs, offset: u16) -> anyhow::Result<AuthRpcArgs> {
    let port = shared.port.map(|port| match port {
        0 => ports::find_free_loopback_address(&[]).map(|address| address.port()),
        _ => port.checked_add(offset).context(
            "--authrpc.port is too high to give each node its own port: choose a lower one",
        ),
    });
    Ok(AuthRpcArgs { port: port.transpose()?, ..shared.clone() })
}

/// Reads the JWT secret, or generates it if the file does not exist.
fn read_or_create_jwt_secret(path: &Path) -> anyhow::Result<JwtSecret> {
    match text_file::read_text_file(path) {
        Ok(text) => JwtSecret::from_hex(&text).with_context(|| path.display().to_string()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => create_jwt_secret(path),
        Err(error) => {
            Err(error).with_context(|| format!("cannot read the JWT secret {}", path.display()))
        }
    }
}

fn create_jwt_secret(path: &Path) -> anyhow::Result<JwtSecret> {
    let secret = JwtSecret::new(B256::random().0);
    if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
        create_dirs_durably(folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
    }
    AtomicFileWriter::create_with_mode(path, 0o600)
        .and_then(|file| file.with_content(secret.to_hex().as_bytes())?.publish_new())
        .with_context(|| format!("cannot write the JWT secret {}", path.display()))?;
    terminal_output::print_progress(&format!(
        "generated a JWT secret for the Engine API: {}",
        path.display()
    ));
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jwt_secret_is_generated_once_and_reused() {
        let datadir = tempfile::tempdir().unwrap();
        assert!(load_engine_api_config(&AuthRpcArgs::default(), datadir.path()).unwrap().is_none());
        let args = AuthRpcArgs { port: Some(8552), ..AuthRpcArgs::default() };
        let generated = load_engine_api_config(&args, datadir.path()).unwrap().unwrap();
        assert_eq!(generated.listen, "127.0.0.1:8552".parse().unwrap());
        let read = load_engine_api_config(&args, datadir.path()).unwrap().unwrap();
        assert_eq!(generated.secret, read.secret);
        let path = datadir.path().join(JWT_SECRET_FILE);
        assert_eq!(fs::read_to_string(&path).unwrap(), generated.secret.to_hex());

        fs::write(&path, format!("\u{feff}{}\r\n", generated.secret.to_hex())).unwrap();
        assert_eq!(
            load_engine_api_config(&args, datadir.path()).unwrap().unwrap().secret,
            generated.secret
        );

        fs::write(&path, "").unwrap();
        let named = AuthRpcArgs { jwtsecret: Some(path.clone()), ..args.clone() };
        assert!(load_engine_api_config(&named, datadir.path()).is_err());
        assert_ne!(
            load_engine_api_config(&args, datadir.path()).unwrap().unwrap().secret,
            generated.secret
        );

        fs::write(&path, "0x12").unwrap();
        let refused = load_engine_api_config(&args, datadir.path()).unwrap_err();
        assert!(format!("{refused:#}").contains("invalid JWT secret"), "{refused:#}");
        let elsewhere = AuthRpcArgs { jwtsecret: Some(datadir.path().join("a/b")), ..args };
        assert_ne!(
            load_engine_api_config(&elsewhere, datadir.path()).unwrap().unwrap().secret,
            generated.secret
        );
    }

    #[test]
    fn devnet_nodes_share_a_jwt_secret_and_use_distinct_engine_ports() {
        let root = tempfile::tempdir().unwrap();
        assert!(
            !shared_devnet_authrpc_args(&AuthRpcArgs::default(), root.path()).unwrap().is_enabled()
        );
        let args = AuthRpcArgs { port: Some(9000), ..AuthRpcArgs::default() };
        let shared = shared_devnet_authrpc_args(&args, root.path()).unwrap();
        let nodes = [0, 2].map(|offset| authrpc_args_for_node(&shared, offset).unwrap());
        assert_eq!(nodes.clone().map(|node| node.port), [Some(9000), Some(9002)]);
        assert!(nodes[1].jwtsecret.as_ref().is_some_and(|path| path.exists()));
        assert!(authrpc_args_for_node(&AuthRpcArgs { port: Some(u16::MAX), ..shared }, 1).is_err());
    }
}
