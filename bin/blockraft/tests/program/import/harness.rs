//! Unpacks the public test chains, and runs `blockraft import` and `blockraft export`.

use blockraft_test_support::test_suite_archives;
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

/// An unpacked public test chain: a folder with a genesis file and RLP-encoded blocks.
pub(crate) struct PublicChain {
    pub(crate) folder: PathBuf,
    pub(crate) block_count: u64,
    pub(crate) head_hash: &'static str,
}

/// Unpacks a chain of 54 blocks with a hardfork every three blocks, from Frontier to the second
/// blob-parameter hardfork.
pub(crate) fn all_hardforks_chain(target: &Path) -> Option<PublicChain> {
    Some(PublicChain {
        folder: unpack_folder("execution-apis.tar.zst", "execution-apis/tests", target)?,
        block_count: 54,
        head_hash: "0xd226371d0b1551adb03fb52b71f08e3e11247fe9b1af994768af8cdaa8e7dcd7",
    })
}

/// Unpacks a chain of 600 blocks that is post-merge from its genesis, and goes from Shanghai to
/// Prague.
pub(crate) fn post_merge_chain(target: &Path) -> Option<PublicChain> {
    Some(PublicChain {
        folder: unpack_folder("mainnet-blocks.tar.zst", "geth-ethtest", target)?,
        block_count: 600,
        head_hash: "0x44e3809c9a3cda717f00aea3a9da336d149612c8d5657fbc0028176ef8d94d2a",
    })
}

/// Unpacks one folder of a test pack, and returns its path. If the pack is not on this machine,
/// reports the skip and returns `None`.
fn unpack_folder(pack: &str, folder: &str, target: &Path) -> Option<PathBuf> {
    test_suite_archives::unpack_suite_files(pack, target, |name| {
        Path::new(name).starts_with(folder)
    })?;
    Some(target.join(folder))
}

impl PublicChain {
    pub(crate) fn genesis_path(&self) -> PathBuf {
        self.folder.join("genesis.json")
    }

    pub(crate) fn rlp_path(&self) -> PathBuf {
        self.folder.join("chain.rlp")
    }

    pub(crate) fn read_rlp(&self) -> Vec<u8> {
        fs::read(self.rlp_path()).unwrap()
    }

    /// Runs `blockraft import` on `file` with this chain's genesis.
    pub(crate) fn import(&self, file: &Path, datadir: &Path, extra_args: &[&str]) -> Output {
        import_command(&self.genesis_path(), file, datadir).args(extra_args).output().unwrap()
    }
}

pub(crate) fn blockraft_command() -> Command {
    let mut command = Command::new(crate::binary_path());
    command.env_clear().env("PATH", std::env::var("PATH").unwrap_or_default());
    command
}

pub(crate) fn import_command(genesis: &Path, file: &Path, datadir: &Path) -> Command {
    let mut command = blockraft_command();
    command.arg("import").arg("--genesis").arg(genesis).arg("--chain").arg(file);
    command.arg("--datadir").arg(datadir);
    command
}

pub(crate) fn run_export(datadir: &Path, range: &[&str]) -> Output {
    let mut command = blockraft_command();
    command.arg("export").arg("--datadir").arg(datadir).args(range).args(["--out", "-"]);
    command.output().unwrap()
}

/// Exports all blocks after block 0 from a data directory, and returns their RLP.
pub(crate) fn exported_blocks(datadir: &Path) -> Vec<u8> {
    let output = run_export(datadir, &[]);
    assert!(output.status.success(), "{}", stderr_text(&output));
    output.stdout
}

/// Returns the last line of a command's standard output.
pub(crate) fn last_stdout_line(output: &Output) -> String {
    let text = String::from_utf8(output.stdout.clone()).unwrap();
    text.lines().last().unwrap_or_default().to_owned()
}

pub(crate) fn stderr_text(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// Splits concatenated RLP items, such as the blocks of a chain file. Each keeps its RLP header.
pub(crate) fn split_rlp_items(mut bytes: &[u8]) -> Vec<Vec<u8>> {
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
