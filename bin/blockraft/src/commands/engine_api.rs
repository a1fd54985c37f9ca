//! The Engine API's settings, and the JWT secret that the node shares with its consensus client.

use crate::{
    cli::AuthRpcArgs,
    system::{output, text_file},
};
use alloy_primitives::B256;
use anyhow::Context;
use blockraft_launch::EngineApiConfig;
use blockraft_rpc::JwtSecret;
use blockraft_storage::{PendingFile, create_dirs};
use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

/// The Engine API's default port, as given by its specification.
const PORT: u16 = 8551;
/// File name of the JWT secret in a data directory.
const SECRET_FILE: &str = "jwtsecret";

/// Returns the Engine API's configuration, or `None` if no flag enables it. Generates the JWT
/// secret if it is missing.
pub(crate) fn config(
    args: &AuthRpcArgs,
    datadir: &Path,
) -> anyhow::Result<Option<EngineApiConfig>> {
    if !args.is_on() {
        return Ok(None);
    }
    let path = secret_file(args, datadir);
    // An earlier release did not sync the secret that it generated, so a power cut may have
    // emptied it. A file that the user has named may be an unfilled mount, and is never replaced.
    if args.jwtsecret.is_none() && fs::read(&path).is_ok_and(|bytes| bytes.iter().all(|b| *b == 0))
    {
        blockraft_storage::remove_file(&path)?;
    }
    let secret = secret(&path)?;
    Ok(Some(EngineApiConfig {
        listen: address(args),
        secret,
        virtual_hosts: args.vhosts.clone().unwrap_or_default(),
        commit: format!("0x{:0<8}", env!("BLOCKRAFT_COMMIT")),
    }))
}

/// Returns the address that the Engine API listens on.
pub(crate) fn address(args: &AuthRpcArgs) -> SocketAddr {
    SocketAddr::new(args.addr.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), args.port.unwrap_or(PORT))
}

/// Returns the path of the JWT secret file.
pub(crate) fn secret_file(args: &AuthRpcArgs, datadir: &Path) -> PathBuf {
    args.jwtsecret.clone().unwrap_or_else(|| datadir.join(SECRET_FILE))
}

/// Returns the Engine API arguments that all nodes of the devnet in `root` share. They name one JWT
/// secret, which is generated if it is missing.
pub(crate) fn shared(args: &AuthRpcArgs, root: &Path) -> anyhow::Result<AuthRpcArgs> {
    let Some(config) = config(args, root)? else { return Ok(AuthRpcArgs::default()) };
    Ok(AuthRpcArgs {
        port: Some(config.listen.port()),
        jwtsecret: Some(secret_file(args, root)),
        ..args.clone()
    })
}

/// Returns the Engine API arguments of one devnet node, whose port is the shared one plus `offset`.
pub(crate) fn of_node(shared: &AuthRpcArgs, offset: u16) -> anyhow::Result<AuthRpcArgs> {
    let port = shared.port.map(|port| {
        port.checked_add(offset).context(
            "--authrpc.port is too high to give each node its own port: choose a lower one",
        )
    });
    Ok(AuthRpcArgs { port: port.transpose()?, ..shared.clone() })
}

/// Reads the JWT secret, or generates it if the file does not exist.
fn secret(path: &Path) -> anyhow::Result<JwtSecret> {
    match text_file::read(path) {
        Ok(text) => JwtSecret::from_hex(&text).with_context(|| path.display().to_string()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => make_secret(path),
        Err(error) => {
            Err(error).with_context(|| format!("cannot read the JWT secret {}", path.display()))
        }
    }
}

fn make_secret(path: &Path) -> anyhow::Result<JwtSecret> {
    let secret = JwtSecret::new(B256::random().0);
    if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
        create_dirs(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    }
    PendingFile::create_with_mode(path, 0o600)
        .and_then(|file| file.with_content(secret.to_hex().as_bytes())?.publish_new())
        .with_context(|| format!("cannot write the JWT secret {}", path.display()))?;
    output::progress(&format!("generated a JWT secret for the Engine API: {}", path.display()));
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jwt_secret_is_generated_once_and_reused() {
        let datadir = tempfile::tempdir().unwrap();
        assert!(config(&AuthRpcArgs::default(), datadir.path()).unwrap().is_none());
        let args = AuthRpcArgs { port: Some(8552), ..AuthRpcArgs::default() };
        let generated = config(&args, datadir.path()).unwrap().unwrap();
        assert_eq!(generated.listen, "127.0.0.1:8552".parse().unwrap());
        let read = config(&args, datadir.path()).unwrap().unwrap();
        assert_eq!(generated.secret, read.secret);
        let path = datadir.path().join(SECRET_FILE);
        assert_eq!(fs::read_to_string(&path).unwrap(), generated.secret.to_hex());

        fs::write(&path, format!("\u{feff}{}\r\n", generated.secret.to_hex())).unwrap();
        assert_eq!(config(&args, datadir.path()).unwrap().unwrap().secret, generated.secret);

        fs::write(&path, "").unwrap();
        let named = AuthRpcArgs { jwtsecret: Some(path.clone()), ..args.clone() };
        assert!(config(&named, datadir.path()).is_err());
        assert_ne!(config(&args, datadir.path()).unwrap().unwrap().secret, generated.secret);

        fs::write(&path, "0x12").unwrap();
        let refused = config(&args, datadir.path()).unwrap_err();
        assert!(format!("{refused:#}").contains("invalid JWT secret"), "{refused:#}");
        let elsewhere = AuthRpcArgs { jwtsecret: Some(datadir.path().join("a/b")), ..args };
        assert_ne!(config(&elsewhere, datadir.path()).unwrap().unwrap().secret, generated.secret);
    }

    #[test]
    fn devnet_nodes_share_a_jwt_secret_and_use_distinct_engine_ports() {
        let root = tempfile::tempdir().unwrap();
        assert!(!shared(&AuthRpcArgs::default(), root.path()).unwrap().is_on());
        let args = AuthRpcArgs { port: Some(9000), ..AuthRpcArgs::default() };
        let shared = shared(&args, root.path()).unwrap();
        let nodes = [0, 2].map(|offset| of_node(&shared, offset).unwrap());
        assert_eq!(nodes.clone().map(|node| node.port), [Some(9000), Some(9002)]);
        assert!(nodes[1].jwtsecret.as_ref().is_some_and(|path| path.exists()));
        assert!(of_node(&AuthRpcArgs { port: Some(u16::MAX), ..shared }, 1).is_err());
    }
}
