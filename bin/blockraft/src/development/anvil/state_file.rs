//! The files of `--state`, `--load-state` and `--dump-state`.

use super::call;
use crate::{cli::AnvilArgs, system::output};
use alloy_primitives::{B256, U64, hex};
use anyhow::Context;
use blockraft_node::MemberCalls;
use blockraft_primitives::decode_text;
use flate2::read::GzDecoder;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::json;
use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
};

/// A saved state's file in a folder.
const STATE_FILE: &str = "state.json";

/// A state that was read from its file.
pub(super) struct StateFile {
    path: PathBuf,
    json: String,
    outline: Outline,
}

/// The parts of a state that matter before and after it is loaded.
#[derive(Deserialize)]
struct Outline {
    best_block_number: Option<U64>,
    #[serde(default)]
    blocks: Vec<BlockOutline>,
    #[serde(default)]
    transactions: Vec<IgnoredAny>,
    historical_states: Option<Vec<IgnoredAny>>,
    blockraft_fork: Option<ForkOutline>,
}

#[derive(Deserialize)]
struct ForkOutline {
    number: u64,
}

#[derive(Deserialize)]
struct BlockOutline {
    header: HeaderOutline,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HeaderOutline {
    parent_hash: B256,
    timestamp: U64,
}

impl StateFile {
    /// Reads the state that the flags name, if any. The file of `--state` need not exist yet.
    pub(super) fn read(args: &AnvilArgs) -> anyhow::Result<Option<Self>> {
        let own = args.state.as_deref().map(file_of).filter(|path| path.exists());
        let Some(path) = args.load_state.as_deref().map(file_of).or(own) else { return Ok(None) };
        let read = || -> anyhow::Result<_> {
            let json = decode_text(&decompress(fs::read(&path)?)?)?.into_owned();
            Ok((serde_json::from_str(&json)?, json))
        };
        let (outline, json) = read().with_context(|| format!("cannot load {}", path.display()))?;
        Ok(Some(Self { path, json, outline }))
    }

    /// The block of another chain that its changes lie on, if it is of a fork.
    pub(super) fn forked_block(&self) -> Option<u64> {
        self.outline.blockraft_fork.as_ref().map(|fork| fork.number)
    }

    /// The time of its first block, if it has that block.
    pub(super) fn genesis_timestamp(&self) -> Option<u64> {
        let mut headers = self.outline.blocks.iter().map(|block| &block.header);
        headers.find(|header| header.parent_hash.is_zero()).map(|header| header.timestamp.to())
    }

    /// Loads it into the chain. If the chain cannot hold all of it, `target` is moved away from its file.
    pub(super) async fn load(
        self,
        calls: &MemberCalls,
        target: &mut Option<PathBuf>,
    ) -> anyhow::Result<()> {
        let Self { path, json, outline } = self;
        let loaded = call(calls, "anvil_loadState", json!([hex::encode_prefixed(json)])).await;
        loaded.with_context(|| format!("cannot load {}", path.display()))?;
        let is_same =
            |target: &&mut PathBuf| target.canonicalize().ok() == path.canonicalize().ok();
        let Some(target) = target.as_mut().filter(is_same) else { return Ok(()) };
        let kept: Outline = serde_json::from_slice(&dump(calls).await?)?;
        let is_whole = kept.best_block_number >= outline.best_block_number
            && kept.transactions.len() >= outline.transactions.len()
            && outline.historical_states.is_none_or(|states| states.is_empty());
        if !is_whole {
            target.set_extension("blockraft.json");
            output::progress(&format!(
                "{} has history that this node cannot keep, so it stays as it is: the state is saved to {}",
                path.display(),
                target.display()
            ));
        }
        Ok(())
    }
}

/// The file that the state is saved to, if any.
pub(super) fn target(args: &AnvilArgs) -> Option<PathBuf> {
    args.dump_state.as_deref().or(args.state.as_deref()).map(file_of)
}

/// Writes the state as anvil does.
pub(super) async fn save(calls: &MemberCalls, file: &Path) -> anyhow::Result<()> {
    let state = dump(calls).await.context("cannot save the state")?;
    replace(file, &state).with_context(|| format!("cannot write {}", file.display()))
}

/// Returns the JSON of the chain's state.
async fn dump(calls: &MemberCalls) -> anyhow::Result<Vec<u8>> {
    let dump = call(calls, "anvil_dumpState", json!([])).await?;
    decompress(hex::decode(dump.as_str().unwrap_or_default())?)
}

/// Replaces a file in one step, so that a kill leaves the old or the new content. A file that is mounted into a container, or
/// lies in a folder that cannot be written, is overwritten instead.
fn replace(file: &Path, content: &[u8]) -> std::io::Result<()> {
    let file = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    if file.exists() && !file.is_file() {
        return fs::write(file, content);
    }
    let draft = file.with_added_extension(format!("{}.tmp", std::process::id()));
    let replaced = fs::write(&draft, content).and_then(|()| fs::rename(&draft, &file));
    replaced.or_else(|error| {
        // It may not have been made.
        let _ = fs::remove_file(&draft);
        match error.kind() {
            std::io::ErrorKind::StorageFull => Err(error),
            _ => fs::write(&file, content),
        }
    })
}

/// A folder stands for a file in it.
fn file_of(path: &Path) -> PathBuf {
    if path.is_dir() { path.join(STATE_FILE) } else { path.to_owned() }
}

/// Returns the JSON of a state, which nodes hand out compressed.
fn decompress(dump: Vec<u8>) -> anyhow::Result<Vec<u8>> {
    if !dump.starts_with(&[0x1f, 0x8b]) {
        return Ok(dump);
    }
    let mut state = Vec::new();
    GzDecoder::new(&dump[..]).read_to_end(&mut state).context("the state cannot be unpacked")?;
    Ok(state)
}
