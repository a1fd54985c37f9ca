//! Unpacks the public test chains, and runs `blockraft import` and `blockraft export`.

use blockraft_test_support::packs;
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

/// An unpacked public test chain: a folder with a genesis file and RLP-encoded blocks.
pub(crate) struct Chain {
    pub(crate) folder: PathBuf,
    pub(crate) blocks: u64,
    pub(crate) head: &'static str,
}

/// Unpacks a chain of 54 blocks with a hardfork every three blocks, from Frontier to the second
/// blob-parameter hardfork.
pub(crate) fn every_fork(target: &Path) -> Option<Chain> {
    Some(Chain {
        folder: unpack("execution-apis.tar.zst", "execution-apis/tests", target)?,
        blocks: 54,
        head: "0xd226371d0b1551adb03fb52b71f08e3e11247fe9b1af994768af8cdaa8e7dcd7",
    })
}

/// Unpacks a chain of 600 blocks that is post-merge from its genesis, and goes from Shanghai to
/// Prague.
pub(crate) fn merged(target: &Path) -> Option<Chain> {
    Some(Chain {
        folder: unpack("mainnet-blocks.tar.zst", "geth-ethtest", target)?,
        blocks: 600,
        head: "0x44e3809c9a3cda717f00aea3a9da336d149612c8d5657fbc0028176ef8d94d2a",
    })
}

/// Unpacks one folder of a test pack, and returns its path. If the pack is not on this machine,
/// reports the skip and returns `None`.
fn unpack(pack: &str, folder: &str, target: &Path) -> Option<PathBuf> {
    packs::unpack(pack, target, |name| Path::new(name).starts_with(folder))?;
    Some(target.join(folder))
}

impl Chain {
    pub(crate) fn genesis(&self) -> PathBuf {
        self.folder.join("genesis.json")
    }

    pub(crate) fn file(&self) -> PathBuf {
        self.folder.join("chain.rlp")
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        fs::read(self.file()).unwrap()
    }

    /// Runs `blockraft import` on `file` with this chain's genesis.
    pub(crate) fn import(&self, file: &Path, datadir: &Path, extra_args: &[&str]) -> Output {
        import_command(&self.genesis(), file, datadir).args(extra_args).output().unwrap()
    }
}

pub(crate) fn blockraft() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_blockraft"));
    command.env_clear().env("PATH", std::env::var("PATH").unwrap_or_default());
    command
}

pub(crate) fn import_command(genesis: &Path, file: &Path, datadir: &Path) -> Command {
    let mut command = blockraft();
    command.arg("import").arg("--genesis").arg(genesis).arg("--chain").arg(file);
    command.arg("--datadir").arg(datadir);
    command
}

pub(crate) fn export(datadir: &Path, range: &[&str]) -> Output {
    let mut command = blockraft();
    command.arg("export").arg("--datadir").arg(datadir).args(range).args(["--out", "-"]);
    command.output().unwrap()
}

/// Exports all blocks after block 0 from a data directory, and returns their RLP.
pub(crate) fn exported(datadir: &Path) -> Vec<u8> {
    let output = export(datadir, &[]);
    assert!(output.status.success(), "{}", errors(&output));
    output.stdout
}

/// Returns the last line of a command's standard output.
pub(crate) fn last_line(output: &Output) -> String {
    let text = String::from_utf8(output.stdout.clone()).unwrap();
    text.lines().last().unwrap_or_default().to_owned()
}

pub(crate) fn errors(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// Splits concatenated RLP items, such as the blocks of a chain file. Each keeps its RLP header.
pub(crate) fn blocks_of(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut blocks = Vec::new();
    while !bytes.is_empty() {
        let mut rest = bytes;
        let header = alloy_rlp::Header::decode(&mut rest).unwrap();
        let length = bytes.len() - rest.len() + header.payload_length;
        blocks.push(bytes[..length].to_vec());
        bytes = &bytes[length..];
    }
    blocks
}
