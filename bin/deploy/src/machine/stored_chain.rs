//! `blockraft cluster machine stored-chain`: reads a stopped member's data directory for a restore.
//! It is a process of its own, so that a damaged database cannot end the machine's session.

use crate::{
    deadline::Deadline,
    protocol::{LaterBlocks, SavedTransactions},
};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{B256, hex};
use blockraft_node::offline::{OfflineError, catch_up_with_log};
use blockraft_options::StoredChainCommand;
use blockraft_primitives::Transaction;
use blockraft_storage::{
    AtomicFileWriter, Store, StoreOptions, create_dirs_durably,
    state_transfer::backup::save_backup_to_file,
};
use blockraft_terminal::{progress_bar::copy_progress_printer, terminal_output};
use serde_json::json;
use std::{
    io::{BufWriter, Write},
    path::Path,
    time::Duration,
};

/// The time for counting transactions, after which the operator gets a lower bound.
pub(super) const COUNT_WAIT: Duration = Duration::from_secs(20);
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn run(datadir: &Path, command: StoredChainCommand) -> anyhow::Result<()> {
    let store = open(datadir)?;
    match catch_up_with_log(&store) {
        // Only a leader could confirm the last entries.
        Ok(()) | Err(OfflineError::UnconfirmedEntries { .. }) => {}
        Err(error) => terminal_output::print_warning(&format!(
            "the end of the log cannot be applied, so the last blocks may be missing: {error}"
        )),
    }

    let result = match command {
        StoredChainCommand::Count { after } => json!(count_later_blocks(&store, after)?),
        StoredChainCommand::SaveBackup { file } => {
            let mut source = store.state_transfer_donor().for_backup();
            let saved =
                save_backup_to_file(&mut source, &file, &mut copy_progress_printer("saved"))?;
            json!(saved.last_block)
        }
        StoredChainCommand::SaveTransactions { after, folder } => {
            json!(save_later_transactions(&store, after, &folder)?)
        }
        StoredChainCommand::CommonBlock { other } => json!(common_block(&store, &open(&other)?)?),
    };
    terminal_output::print_json(&result);
    Ok(())
}

/// Opens a store without pruning it.
fn open(datadir: &Path) -> anyhow::Result<Store> {
    let options = StoreOptions { state_history_blocks: u64::MAX, ..StoreOptions::default() };
    Ok(Store::open_with_options(datadir, options)?)
}

fn count_later_blocks(store: &Store, after: Option<u64>) -> anyhow::Result<LaterBlocks> {
    let head = store.head_number();
    let after = after.unwrap_or(head);
    let mut later = LaterBlocks {
        head,
        parent_hash: block_hash(store, after)?,
        pool_count: pool_transactions(store)?.len() as u64,
        ..LaterBlocks::default()
    };

    let deadline = Deadline::after(COUNT_WAIT);
    for number in after.saturating_add(1)..=head {
        if deadline.has_passed() {
            later.is_partial = true;
            break;
        }
        match store.block(number) {
            Ok(Some(block)) => later.transaction_count += block.transactions.len() as u64,
            Ok(None) | Err(_) => later.is_partial = true,
        }
    }
    Ok(later)
}

/// Writes the raw transactions of the later blocks and of the pool into a file, one on each line.
fn save_later_transactions(
    store: &Store,
    after: u64,
    folder: &Path,
) -> anyhow::Result<SavedTransactions> {
    let head = store.head();
    // The name differs for each state of a chain, so that no restore replaces another's file.
    let path = folder.join(format!(
        "after-block-{after}-{:.8}-{}.txt",
        hex::encode(head.hash()),
        store.applied_index().unwrap_or(0)
    ));
    create_dirs_durably(folder)?;
    let mut file = AtomicFileWriter::create_with_mode(&path, 0o600)?;
    let mut output = BufWriter::new(&mut file);

    let mut count = 0;
    let mut next_note = Deadline::after(NOTE_INTERVAL);
    for number in after.saturating_add(1).max(store.first_available_block()?)..=head.number {
        if let Some(block) = store.block(number)? {
            count += write_transactions(&mut output, &block.transactions)?;
        }
        if next_note.has_passed() {
            let note = format!("saved the transactions up to block {number} of {}", head.number);
            terminal_output::print_progress(&note);
            next_note = Deadline::after(NOTE_INTERVAL);
        }
    }
    count += write_transactions(&mut output, &pool_transactions(store)?)?;
    output.flush()?;
    drop(output);

    if count == 0 {
        return Ok(SavedTransactions::default());
    }
    file.publish()?;
    Ok(SavedTransactions { count, file: Some(path) })
}

fn write_transactions(output: &mut dyn Write, transactions: &[Transaction]) -> anyhow::Result<u64> {
    for transaction in transactions {
        writeln!(output, "{}", hex::encode_prefixed(transaction.encoded_2718()))?;
    }
    Ok(transactions.len() as u64)
}

fn pool_transactions(store: &Store) -> anyhow::Result<Vec<Transaction>> {
    let records = store.pool_records()?.into_iter();
    let offered = records.filter(|record| record.replaced_at_index.is_none());
    Ok(offered.map(|record| record.transaction).collect())
}

/// Returns the last block up to which two chains are not known to differ.
fn common_block(first: &Store, second: &Store) -> anyhow::Result<u64> {
    let mut low = 0;
    let mut high = first.head_number().min(second.head_number());
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        match (block_hash(first, middle)?, block_hash(second, middle)?) {
            (Some(one), Some(other)) if one != other => high = middle - 1,
            _ => low = middle,
        }
    }
    Ok(low)
}

fn block_hash(store: &Store, number: u64) -> anyhow::Result<Option<B256>> {
    Ok(store.header(number)?.map(|header| header.hash()))
}
