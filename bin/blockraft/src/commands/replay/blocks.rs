//! Finding blocks and reading them: `block.json` and `pre_state.json` in one folder; codes and
//! hashes of earlier blocks there or in the folders above; and, if there are such, `witness.json`
//! and the `chain.json` above.

use super::pre_state::{PreAccount, PreState};
use crate::system::{output, text_file};
use alloy_consensus::{EMPTY_OMMER_ROOT_HASH, Header};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{B256, Bytes};
use alloy_rpc_types_eth::Block;
use anyhow::{Context, ensure};
use blockraft_primitives::{ChainSpec, Transaction, transactions_root};
use blockraft_upstream::WitnessState;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, value::RawValue};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

pub(super) const BLOCK: &str = "block.json";
pub(super) const PRE_STATE: &str = "pre_state.json";
pub(super) const WITNESS: &str = "witness.json";
pub(super) const CHAIN: &str = "chain.json";
const CODES: &str = "bytecodes.json";
/// Beginning of the names of files with hashes of earlier blocks.
const HASHES: &str = "block_hashes";

/// A block together with its pre-state.
#[derive(Debug)]
pub(super) struct PreparedBlock {
    pub(super) header: Header,
    pub(super) transactions: Vec<Transaction>,
    pub(super) withdrawals: Vec<alloy_eips::eip4895::Withdrawal>,
    pub(super) state: PreState,
    /// Gives the state root.
    pub(super) witness: Option<WitnessState>,
}

/// A block without its pre-state.
#[derive(Debug)]
pub(super) struct BlockBody {
    pub(super) header: Header,
    pub(super) transactions: Vec<Transaction>,
    pub(super) withdrawals: Vec<alloy_eips::eip4895::Withdrawal>,
}

impl BlockBody {
    /// Reads a result of `eth_getBlockByNumber` with whole transactions.
    pub(super) fn new(json: Value) -> anyhow::Result<Self> {
        let block: Block =
            serde_json::from_value(json).with_context(|| format!("{BLOCK} does not parse"))?;
        let header = block.header.inner;
        let is_whole = block.transactions.is_full() || block.transactions.is_empty();
        ensure!(is_whole, "{BLOCK} has hashes in place of transactions");
        let transactions: Vec<Transaction> =
            block.transactions.into_transactions().map(|tx| Arc::new(tx.inner)).collect();
        let root = transactions_root(&transactions);
        let expected = header.transactions_root;
        ensure!(
            root == expected,
            "transactionsRoot: the header has {expected}, the transactions give {root}"
        );
        Ok(Self {
            header,
            transactions,
            withdrawals: block.withdrawals.unwrap_or_default().into_inner(),
        })
    }
}

/// A result of `debug_executionWitness`.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Witness {
    state: Vec<Bytes>,
    codes: Vec<Bytes>,
    /// RLP from reth, objects from geth.
    headers: Vec<Value>,
}

impl Witness {
    pub(super) fn state(
        &self,
        spec: &ChainSpec,
        parent_hash: B256,
    ) -> anyhow::Result<WitnessState> {
        let rlp = |header: &Value| match header {
            Value::String(_) => Bytes::deserialize(header),
            _ => Header::deserialize(header).map(|header| alloy_rlp::encode(header).into()),
        };
        let headers: Vec<Bytes> = self.headers.iter().map(rlp).collect::<Result<_, _>>()?;
        Ok(WitnessState::new(spec, self.state.iter().chain(&self.codes), &headers, parent_hash)?)
    }
}

/// Returns the nearest `chain.json` in the folder or above it.
pub(super) fn chain_file(folder: &Path) -> anyhow::Result<Option<PathBuf>> {
    Ok(files_above(folder, |name| name == CHAIN)?.into_iter().next())
}

/// Every folder with a block among these and below them, in the order of their names, numbers by
/// value.
pub(super) fn find(dirs: &[PathBuf]) -> anyhow::Result<Vec<PathBuf>> {
    let mut folders = Vec::new();
    for dir in dirs {
        let before = folders.len();
        collect(dir, &mut BTreeSet::new(), &mut folders)
            .with_context(|| dir.display().to_string())?;
        ensure!(
            folders.len() > before,
            "no {BLOCK} found in {} or its subdirectories",
            dir.display()
        );
    }
    Ok(folders)
}

/// `seen` holds the real paths of the visited folders, because links may form a loop.
fn collect(
    dir: &Path,
    seen: &mut BTreeSet<PathBuf>,
    folders: &mut Vec<PathBuf>,
) -> anyhow::Result<()> {
    if !seen.insert(fs::canonicalize(dir)?) {
        return Ok(());
    }
    let entries: Vec<PathBuf> =
        fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<_>>()?;
    if entries.iter().any(|entry| entry.ends_with(BLOCK) || entry.ends_with(PRE_STATE)) {
        folders.push(dir.to_owned());
    }
    let mut below: Vec<PathBuf> = entries.into_iter().filter(|entry| entry.is_dir()).collect();
    below.sort_by_cached_key(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        (name.parse::<u64>().unwrap_or(u64::MAX), name)
    });
    below.iter().try_for_each(|dir| collect(dir, seen, folders))
}

/// Files that several blocks share, read once.
#[derive(Debug, Default)]
pub(super) struct Library {
    codes: BTreeMap<PathBuf, Arc<BTreeMap<B256, Bytes>>>,
}

impl Library {
    /// Reads the block of a folder.
    pub(super) fn load(
        &mut self,
        folder: &Path,
        spec: &ChainSpec,
    ) -> anyhow::Result<PreparedBlock> {
        let BlockBody { header, transactions, withdrawals } =
            BlockBody::new(read(&folder.join(BLOCK))?)?;
        let accounts = match read(&folder.join(PRE_STATE))? {
            Value::Array(traces) => PreAccount::of_traces(traces),
            accounts => serde_json::from_value(accounts),
        };
        let codes = self.codes_above(folder)?;
        let state = PreState::new(
            accounts.with_context(|| format!("{PRE_STATE} does not parse"))?,
            hashes_above(folder, header.number)?,
            !spec.is_spurious_dragon_active_at_block(header.number),
            |hash| codes.iter().find_map(|codes| codes.get(hash)).cloned(),
        )?;
        // Ommers are not in the pack, and their rewards would be in the root.
        let has_witness =
            folder.join(WITNESS).exists() && header.ommers_hash == EMPTY_OMMER_ROOT_HASH;
        let witness = has_witness
            .then(|| read::<Witness>(&folder.join(WITNESS))?.state(spec, header.parent_hash));
        Ok(PreparedBlock {
            header,
            transactions,
            withdrawals,
            state,
            witness: witness.transpose()?,
        })
    }

    /// Code files from the folder up.
    fn codes_above(&mut self, folder: &Path) -> anyhow::Result<Vec<Arc<BTreeMap<B256, Bytes>>>> {
        let mut found = Vec::new();
        for path in files_above(folder, |name| name == CODES)? {
            if let Some(codes) = self.codes.get(&path) {
                found.push(Arc::clone(codes));
                continue;
            }
            let codes: Arc<BTreeMap<B256, Bytes>> = Arc::new(read(&path)?);
            self.codes.insert(path, Arc::clone(&codes));
            found.push(codes);
        }
        Ok(found)
    }
}

fn hashes_above(folder: &Path, block: u64) -> anyhow::Result<BTreeMap<u64, B256>> {
    let mut hashes = BTreeMap::new();
    let own_folder = fs::canonicalize(folder)?;
    for path in files_above(folder, |name| name.starts_with(HASHES))? {
        let of_file = match path.extension().and_then(|extension| extension.to_str()) {
            Some("json") => read(&path).and_then(|file| {
                listed_hashes(file, block).with_context(|| path.display().to_string())
            }),
            Some("bincode") => {
                fs::read(&path).with_context(|| path.display().to_string()).and_then(|bytes| {
                    packed_hashes(&bytes).with_context(|| format!("{}: cut off", path.display()))
                })
            }
            _ => continue,
        };
        let of_file = match of_file {
            // A file above the block's folder may belong to another program. A block that needs one
            // of its hashes fails.
            Err(error) if path.parent() != Some(own_folder.as_path()) => {
                output::progress(&format!(
                    "warning: ignoring {}",
                    output::printable(&format!("{error:#}"))
                ));
                continue;
            }
            of_file => of_file?,
        };
        // Hashes from the file nearest to the block take precedence.
        of_file.into_iter().for_each(|(number, hash)| {
            hashes.entry(number).or_insert(hash);
        });
    }
    Ok(hashes)
}

/// Parses block hashes from a map of numbers to hashes, or from such maps keyed by the number of
/// the block that reads them.
fn listed_hashes(
    mut file: BTreeMap<u64, Value>,
    block: u64,
) -> anyhow::Result<BTreeMap<u64, B256>> {
    if file.values().any(Value::is_object) {
        let of_block = file.remove(&block).unwrap_or_else(|| Value::Object(serde_json::Map::new()));
        return Ok(serde_json::from_value(of_block)?);
    }
    let hash = |(number, hash)| Ok((number, serde_json::from_value(hash)?));
    file.into_iter().map(hash).collect()
}

/// A map of numbers to hashes as bincode 2 writes it: a count, then number, length and bytes of
/// each.
fn packed_hashes(mut bytes: &[u8]) -> Option<BTreeMap<u64, B256>> {
    let count = packed_integer(&mut bytes)?;
    let mut hashes = BTreeMap::new();
    for _ in 0..count {
        let number = packed_integer(&mut bytes)?;
        let length = packed_integer(&mut bytes)?;
        let (hash, rest) = bytes.split_at_checked(usize::try_from(length).ok()?)?;
        hashes.insert(number, B256::try_from(hash).ok()?);
        bytes = rest;
    }
    Some(hashes)
}

/// A byte, or a mark and 2, 4 or 8 bytes, little-endian.
fn packed_integer(bytes: &mut &[u8]) -> Option<u64> {
    let (first, rest) = bytes.split_first()?;
    let length = match first {
        251 => 2,
        252 => 4,
        253 => 8,
        254.. => return None,
        small => {
            *bytes = rest;
            return Some(u64::from(*small));
        }
    };
    let (number, rest) = rest.split_at_checked(length)?;
    *bytes = rest;
    Some(number.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// Files with fitting names in the folder and in those above it, the nearest first.
fn files_above(folder: &Path, fits: impl Fn(&str) -> bool) -> anyhow::Result<Vec<PathBuf>> {
    let folder = fs::canonicalize(folder).with_context(|| folder.display().to_string())?;
    let mut files = Vec::new();
    for dir in folder.ancestors() {
        // Skip a parent directory that cannot be listed.
        let Ok(entries) = fs::read_dir(dir) else { continue };
        let names = entries.flatten().map(|entry| entry.path());
        let mut fitting: Vec<PathBuf> = names
            .filter(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(&fits))
            .filter(|path| path.is_file())
            .collect();
        fitting.sort();
        files.extend(fitting);
    }
    Ok(files)
}

/// Reads a JSON file. If it holds a JSON-RPC response, returns the response's result.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let text = text_file::read(path).with_context(|| path.display().to_string())?;
    let mut json = text.as_str();
    if let Ok(Envelope { result, error, .. }) = serde_json::from_str(json) {
        let error = || {
            format!(
                "{} holds a node's response without a result: {}",
                path.display(),
                error.unwrap_or_default()
            )
        };
        json = result.with_context(error)?.get();
    }
    serde_json::from_str(json).with_context(|| format!("{} does not parse", path.display()))
}

#[derive(Deserialize)]
struct Envelope<'a> {
    #[serde(rename = "jsonrpc")]
    _version: String,
    #[serde(borrow)]
    result: Option<&'a RawValue>,
    error: Option<Value>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_reads_ancestor_hashes_from_a_flat_json_map_or_one_keyed_by_replayed_block() {
        let hash = B256::repeat_byte(9);
        let parse = |text: &str| serde_json::from_str(text).unwrap();
        let by_block = format!(r#"{{"5": {{"4": "{hash}"}}, "7": {{}}}}"#);
        let of_all = format!(r#"{{"4": "{hash}"}}"#);
        let expected = BTreeMap::from([(4, hash)]);
        assert_eq!(listed_hashes(parse(&by_block), 5).unwrap(), expected);
        assert_eq!(listed_hashes(parse(&by_block), 6).unwrap(), BTreeMap::new());
        assert_eq!(listed_hashes(parse(&of_all), 6).unwrap(), expected);
        assert!(listed_hashes(parse(r#"{"4": 7}"#), 6).is_err());
    }

    #[test]
    fn binary_block_hash_list_decodes_and_is_rejected_if_truncated() {
        let mut bytes = vec![2, 7, 32];
        bytes.extend([0x11; 32]);
        bytes.extend([252, 0x14, 0x95, 0x25, 0x00, 32]);
        bytes.extend([0x22; 32]);
        let hashes = packed_hashes(&bytes).unwrap();
        let expected = [(7, B256::repeat_byte(0x11)), (0x259514, B256::repeat_byte(0x22))];
        assert_eq!(hashes, BTreeMap::from(expected));
        for end in 0..bytes.len() {
            assert_eq!(packed_hashes(&bytes[..end]), None, "cut at {end}");
        }
    }
}
