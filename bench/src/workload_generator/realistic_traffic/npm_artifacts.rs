//! Compiled contracts from npm. They have licences of their own, so they are installed into the
//! user's cache folder and are not part of this repository.

use crate::stdout::BenchOutputFormat;
use alloy_primitives::Bytes;
use anyhow::{Context, ensure};
use serde::Deserialize;
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

const UNISWAP_V2_CORE_PACKAGE: &str = "@uniswap/v2-core@1.0.1";
const UNISWAP_V2_PERIPHERY_PACKAGE: &str = "@uniswap/v2-periphery@1.1.0-beta.0";
const UNISWAP_V3_CORE_PACKAGE: &str = "@uniswap/v3-core@1.0.1";
const UNISWAP_V3_PERIPHERY_PACKAGE: &str = "@uniswap/v3-periphery@1.4.4";
const OPENZEPPELIN_PACKAGE: &str = "@openzeppelin/contracts@4.9.6";
const SAFE_PACKAGE: &str = "@safe-global/safe-contracts@1.4.1";
const ACCOUNT_ABSTRACTION_PACKAGE: &str = "@account-abstraction/contracts@0.7.0";

/// A third-party contract whose compiled bytecode comes from an npm package.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ContractArtifact {
    Token,
    Weth,
    V2Factory,
    V2Router,
    V3Factory,
    V3Router,
    V3Positions,
    Safe,
    SafeFactory,
    EntryPoint,
    AccountFactory,
}

#[derive(Deserialize)]
struct ContractArtifactJson {
    bytecode: Bytes,
}

impl ContractArtifact {
    /// Returns the contract's creation code, after installing its npm package if the cache lacks
    /// it.
    pub(super) fn creation_code(self, format: BenchOutputFormat) -> anyhow::Result<Bytes> {
        let (package, path) = self.package_and_path();
        let folder = artifact_cache_dir()?.join(package.trim_start_matches('@').replace('/', "-"));
        if !folder.is_dir() {
            format.print_progress(format_args!("installing {package} into {}", folder.display()));
            install_npm_package(package, &folder)
                .with_context(|| format!("cannot install {package}"))?;
        }
        let damaged =
            || format!("cannot read {path}: delete {} to install it again", folder.display());
        let json = fs::read(folder.join(path)).with_context(damaged)?;
        Ok(serde_json::from_slice::<ContractArtifactJson>(&json).with_context(damaged)?.bytecode)
    }

    /// Returns the npm package that contains the compiled contract, and the artifact's path in that
    /// package.
    const fn package_and_path(self) -> (&'static str, &'static str) {
        match self {
            Self::Token => (OPENZEPPELIN_PACKAGE, "build/contracts/ERC20PresetFixedSupply.json"),
            Self::Weth => (UNISWAP_V2_PERIPHERY_PACKAGE, "build/WETH9.json"),
            Self::V2Factory => (UNISWAP_V2_CORE_PACKAGE, "build/UniswapV2Factory.json"),
            Self::V2Router => (UNISWAP_V2_PERIPHERY_PACKAGE, "build/UniswapV2Router02.json"),
            Self::V3Factory => (
                UNISWAP_V3_CORE_PACKAGE,
                "artifacts/contracts/UniswapV3Factory.sol/UniswapV3Factory.json",
            ),
            Self::V3Router => {
                (UNISWAP_V3_PERIPHERY_PACKAGE, "artifacts/contracts/SwapRouter.sol/SwapRouter.json")
            }
            Self::V3Positions => (
                UNISWAP_V3_PERIPHERY_PACKAGE,
                "artifacts/contracts/NonfungiblePositionManager.sol/NonfungiblePositionManager.json",
            ),
            Self::Safe => (SAFE_PACKAGE, "build/artifacts/contracts/SafeL2.sol/SafeL2.json"),
            Self::SafeFactory => (
                SAFE_PACKAGE,
                "build/artifacts/contracts/proxies/SafeProxyFactory.sol/SafeProxyFactory.json",
            ),
            Self::EntryPoint => (ACCOUNT_ABSTRACTION_PACKAGE, "artifacts/EntryPoint.json"),
            Self::AccountFactory => {
                (ACCOUNT_ABSTRACTION_PACKAGE, "artifacts/SimpleAccountFactory.json")
            }
        }
    }
}

fn artifact_cache_dir() -> anyhow::Result<PathBuf> {
    let cache = env::var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty()).map(PathBuf::from);
    let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache")));
    let cache = cache.context("no folder for contracts from npm: set HOME or XDG_CACHE_HOME")?;
    Ok(cache.join("blockraft/contracts"))
}

/// Unpacks an npm package without its dependencies and scripts. `folder` appears only when it is
/// complete.
fn install_npm_package(package: &str, folder: &Path) -> anyhow::Result<()> {
    let parent = folder.parent().expect("it is in the cache folder");
    fs::create_dir_all(parent)?;
    let scratch = tempfile::tempdir_in(parent)?;
    let archive = run_program(
        scratch.path(),
        "npm",
        &["pack", "--loglevel=error", "--ignore-scripts", package],
    )?;
    run_program(scratch.path(), "tar", &["-xzf", archive.trim()])?;
    let moved = fs::rename(scratch.path().join("package"), folder);
    // Another run may have installed it meanwhile.
    if folder.is_dir() { Ok(()) } else { Ok(moved?) }
}

/// Runs a program in `dir`, and returns its standard output.
fn run_program(dir: &Path, program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output =
        Command::new(program).args(arguments).current_dir(dir).stdin(Stdio::null()).output();
    let output =
        output.with_context(|| format!("cannot run `{program}`, which this workload needs"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{program}` failed: {}", errors.trim());
    Ok(String::from_utf8(output.stdout)?)
}
