//! Compiled contracts from npm. They have licences of their own, so they are installed into the
//! user's cache folder and are not part of this repository.

use crate::stdout::BenchOutputFormat;
use alloy_primitives::{Address, hex};
use anyhow::{Context, ensure};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    env, fmt, fs,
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

/// The context of an error that says that an npm package could not be installed.
#[derive(Debug)]
pub struct ContractInstallError(String);

impl fmt::Display for ContractInstallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot install {}", self.0)
    }
}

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

/// A contract as its package has compiled it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CompiledContract {
    /// The creation code in hex, with a placeholder for each address of a library.
    bytecode: String,
    /// The placeholders, by the source file and the name of their library.
    #[serde(default)]
    link_references: BTreeMap<String, BTreeMap<String, Vec<LibraryPlaceholder>>>,
}

#[derive(Deserialize)]
struct LibraryPlaceholder {
    /// The offset in the creation code, in bytes.
    start: usize,
}

impl ContractArtifact {
    /// Returns the npm package that contains the compiled contract, and the artifact's path in that
    /// package.
    pub(super) const fn package_and_path(self) -> (&'static str, &'static str) {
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

impl CompiledContract {
    /// Reads the artifact at `path` in an npm package, after installing the package if the cache
    /// lacks it.
    pub(super) fn load(
        package: &str,
        path: &str,
        format: BenchOutputFormat,
    ) -> anyhow::Result<Self> {
        let folder = artifact_cache_dir()?.join(package.trim_start_matches('@').replace('/', "-"));
        if !folder.is_dir() {
            format.print_progress(format_args!("installing {package} into {}", folder.display()));
            install_npm_package(package, &folder)
                .with_context(|| ContractInstallError(package.to_owned()))?;
        }

        let damaged =
            || format!("cannot read {path}: delete {} to install it again", folder.display());
        let json = fs::read(folder.join(path)).with_context(damaged)?;
        serde_json::from_slice(&json).with_context(damaged)
    }

    /// Returns the creation code, linked to the deployed `libraries`, whose keys are their names.
    pub(super) fn link(&self, libraries: &BTreeMap<String, Address>) -> anyhow::Result<Vec<u8>> {
        let mut digits = self.bytecode.trim_start_matches("0x").as_bytes().to_vec();
        for (name, placeholders) in self.link_references.values().flatten() {
            let address = libraries
                .get(name)
                .with_context(|| format!("the library {name} must be deployed first"))?;
            let address_digits = hex::encode(address);
            for placeholder in placeholders {
                let start = 2 * placeholder.start;
                digits
                    .get_mut(start..start + address_digits.len())
                    .with_context(|| format!("a placeholder for {name} lies outside the code"))?
                    .copy_from_slice(address_digits.as_bytes());
            }
        }

        hex::decode(digits).context("the creation code is not valid hex")
    }
}

fn artifact_cache_dir() -> anyhow::Result<PathBuf> {
    let cache = env::var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty()).map(PathBuf::from);
    let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache")));
    let cache = cache.context(
        "cannot find a cache folder for the contracts from npm: set HOME or XDG_CACHE_HOME",
    )?;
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
    let output = output.with_context(|| {
        format!("cannot run `{program}`, which this workload needs: install it, or add it to PATH")
    })?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{program}` failed: {}", errors.trim());
    Ok(String::from_utf8(output.stdout)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn contract_with_a_library() -> CompiledContract {
        let placeholder = format!("__${}$__", "0".repeat(34));
        let places = json!([{ "start": 1, "length": 20 }, { "start": 22, "length": 20 }]);
        serde_json::from_value(json!({
            "bytecode": format!("0x73{placeholder}73{placeholder}00"),
            "linkReferences": { "Logic.sol": { "Logic": places } },
        }))
        .unwrap()
    }

    #[test]
    fn linking_replaces_every_placeholder_with_the_address_of_its_library() {
        let libraries = BTreeMap::from([("Logic".to_owned(), Address::repeat_byte(0xab))]);
        let code = contract_with_a_library().link(&libraries).unwrap();
        assert_eq!(hex::encode(code), format!("73{0}73{0}00", "ab".repeat(20)));
    }

    #[test]
    fn linking_names_a_library_that_is_not_deployed() {
        let error = contract_with_a_library().link(&BTreeMap::new()).unwrap_err();
        assert_eq!(error.to_string(), "the library Logic must be deployed first");
    }

    #[test]
    fn artifact_needs_neither_link_references_nor_a_hex_prefix() {
        let contract: CompiledContract =
            serde_json::from_value(json!({ "bytecode": "6080" })).unwrap();
        assert_eq!(contract.link(&BTreeMap::new()).unwrap(), [0x60, 0x80]);
    }
}
