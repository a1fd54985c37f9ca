//! `anvil_loadState`: blocks, height, time and accounts of a saved state.

use super::saved_state::{SavedAccount, SavedFork, SavedState};
use crate::{
    context::api::Api,
    error::{RpcError, RpcResult},
    methods::params::Deferred,
};
use alloy_primitives::{Address, Bytes, U256};
use blockraft_primitives::{
    AccountEdit, Control, DevelopmentCommand as Command, RestoredBlock, StateReader,
    limits::{
        DEVELOPMENT_DUMP_BYTES_MAX, DEVELOPMENT_EDIT_BYTES, DEVELOPMENT_MINED_BLOCK_COUNT_MAX,
        OVERLAY_BLOCK_COUNT_MAX,
    },
};
use flate2::read::GzDecoder;
use std::{collections::BTreeMap, io::Read, mem::take, sync::Arc};

const GZIP: [u8; 2] = [0x1f, 0x8b];
/// An account, or a slot and its value, roughly.
const RECORD_BYTES: usize = 128;

pub(super) async fn load(api: Arc<Api>, params: Deferred<(Bytes,)>) -> RpcResult<bool> {
    let is_anvil = api.spec().dialect().is_anvil();
    let (state, mut blocks) = api.workers.read(move || parse(&params.parse()?.0, is_anvil)).await?;
    let own = api.fork().map(SavedFork::from);
    if let Some(saved) = state.fork.filter(|saved| Some(*saved) != own) {
        let own = own.map_or_else(|| "no fork".to_owned(), |own| own.to_string());
        return Err(RpcError::server(format!(
            "the state is that of {saved}, and this chain is {own}"
        )));
    }
    if let Some(base) = api.fork().filter(|_| state.fork.is_some()) {
        let malformed =
            |key| RpcError::invalid_argument(0, format!("base value {key} is malformed"));
        base.restore(state.base_values).map_err(malformed)?;
    }
    let head = api.store.head_number();
    let height =
        state.block.as_ref().map(|block| state.best_block_number.unwrap_or(block.number).to());
    blocks.retain(|block| (head + 1..=height.unwrap_or(0)).contains(&block.header.number));
    let edits = final_edits(&api, state.accounts, &blocks, is_anvil)?;
    if let Some((height, saved)) = height.zip(state.block) {
        api.without_intervals(advance(&api, blocks, height, saved.timestamp.to())).await?;
    }
    for part in parts(edits, edit_bytes, usize::MAX) {
        api.edit(part).await?;
    }
    Ok(true)
}

/// Decodes a state, compressed or not, and its blocks if they are wanted.
fn parse(dump: &Bytes, wants_blocks: bool) -> RpcResult<(SavedState, Vec<RestoredBlock>)> {
    let invalid = |error: &dyn std::fmt::Display| RpcError::invalid_argument(0, error);
    let mut json = Vec::new();
    let json = match dump.starts_with(&GZIP) {
        true => {
            let mut limited = GzDecoder::new(&dump[..]).take(DEVELOPMENT_DUMP_BYTES_MAX + 1);
            limited.read_to_end(&mut json).map_err(|error| invalid(&error))?;
            if json.len() as u64 > DEVELOPMENT_DUMP_BYTES_MAX {
                let text = format!("the state takes more than {DEVELOPMENT_DUMP_BYTES_MAX} bytes");
                return Err(invalid(&text));
            }
            &json[..]
        }
        false => &dump[..],
    };
    let state: SavedState = serde_json::from_slice(json).map_err(|error| invalid(&error))?;
    let blocks = if wants_blocks { state.history() } else { Ok(Vec::new()) };
    let blocks = blocks.unwrap_or_else(|error| {
        tracing::warn!(%error, "the state is loaded without its blocks: they cannot be read");
        Vec::new()
    });
    Ok((state, blocks))
}

/// Returns the edits that give the saved accounts after `blocks`: what these write and the accounts lack is removed again.
fn final_edits(
    api: &Api,
    mut accounts: BTreeMap<Address, SavedAccount<U256>>,
    blocks: &[RestoredBlock],
    keeps_nonces: bool,
) -> RpcResult<Vec<AccountEdit>> {
    for edit in blocks.iter().flat_map(|block| &block.edits) {
        let account = accounts.entry(edit.address).or_insert_with(|| SavedAccount {
            nonce: 0,
            balance: U256::ZERO,
            code: Bytes::new(),
            storage: BTreeMap::new(),
        });
        for (slot, _) in &edit.storage {
            account.storage.entry(*slot).or_default();
        }
    }
    let view = api.store.view(api.store.head_number())?;
    let mut edits = Vec::with_capacity(accounts.len());
    for (address, SavedAccount { nonce, balance, code, storage }) in accounts {
        // anvil never lowers a nonce: the transactions of the chain stay.
        let used = view.account(address)?.filter(|_| keeps_nonces).map_or(0, |now| now.nonce);
        let (nonce, balance, code) = (Some(nonce.max(used)), Some(balance), Some(code));
        edits.push(AccountEdit { address, nonce, balance, code, ..AccountEdit::default() });
        // An account's slots may take several entries.
        let storage: Vec<_> = storage.into_iter().collect();
        for slots in storage.chunks(DEVELOPMENT_EDIT_BYTES / RECORD_BYTES) {
            edits.push(AccountEdit { address, storage: slots.to_vec(), ..AccountEdit::default() });
        }
    }
    Ok(edits)
}

/// Brings the chain to a saved height and time: by `blocks`, and by empty blocks where these are missing. Neither goes back.
async fn advance(
    api: &Api,
    blocks: Vec<RestoredBlock>,
    height: u64,
    timestamp: u64,
) -> RpcResult<()> {
    let now = api.chain_seconds()?.max(api.store.head().timestamp);
    let missing = height.saturating_sub(api.store.head_number() + blocks.len() as u64);
    if missing > DEVELOPMENT_MINED_BLOCK_COUNT_MAX {
        tracing::warn!(
            height,
            "the state is loaded without its height: too many blocks are missing"
        );
    } else {
        let follows = |a: &RestoredBlock, b: &RestoredBlock| a.header.number + 1 == b.header.number;
        for run in blocks.chunk_by(follows) {
            let first = &run[0].header;
            mine_up_to(api, first.number - 1, first.timestamp).await?;
            for part in parts(run.to_vec(), block_bytes, OVERLAY_BLOCK_COUNT_MAX / 2) {
                api.develop(Command::Restore(part)).await?;
            }
        }
        mine_up_to(api, height, timestamp).await?;
    }
    if timestamp > now || missing > 0 {
        api.set(Control::Time(timestamp.max(now))).await?;
    }
    Ok(())
}

/// Makes empty blocks of one time up to a height.
async fn mine_up_to(api: &Api, height: u64, timestamp: u64) -> RpcResult<()> {
    let head = api.store.head();
    if height > head.number {
        let timestamp = timestamp.max(head.timestamp);
        api.set(Control::Time(timestamp)).await?;
        api.set(Control::NextTimestamp(timestamp)).await?;
        api.mine(height - head.number, Some(0)).await?;
    }
    Ok(())
}

/// Divides items into the contents of log entries.
fn parts<T>(items: Vec<T>, bytes_of: fn(&T) -> usize, count_max: usize) -> Vec<Vec<T>> {
    let (mut parts, mut part, mut bytes) = (Vec::new(), Vec::new(), 0);
    for item in items {
        bytes += bytes_of(&item);
        part.push(item);
        if bytes > DEVELOPMENT_EDIT_BYTES || part.len() == count_max {
            parts.push(take(&mut part));
            bytes = 0;
        }
    }
    parts.extend(Some(part).filter(|part| !part.is_empty()));
    parts
}

fn edit_bytes(edit: &AccountEdit) -> usize {
    edit.code.as_ref().map_or(0, |code| code.len()) + RECORD_BYTES * (1 + edit.storage.len())
}

fn block_bytes(block: &RestoredBlock) -> usize {
    let edits = block.edits.iter().map(edit_bytes).sum::<usize>();
    block.transactions.len() + block.receipts.len() + edits
}
