//! Continues the chain of a state file whose genesis differs from the one that the flags describe.
//!
//! The hash of every block depends on the genesis, so the saved one stays.

use crate::development::state_file::{AnvilStateFile, SEPARATE_FILES_ADVICE};
use alloy_genesis::Genesis;
use alloy_primitives::B256;
use blockraft_primitives::{AccountEdit, ClusterGenesis, ClusterOptions};

/// Replaces `genesis` by the saved one, with the rules and options of the flags. Returns the edits
/// that create the accounts which only the flags have.
pub(super) fn adopt_saved_genesis(
    genesis: &mut ClusterGenesis,
    file: &mut AnvilStateFile,
) -> anyhow::Result<Vec<AccountEdit>> {
    let Some(saved) = file.read_genesis()? else { return Ok(Vec::new()) };
    // The load itself refuses the state of another fork.
    if saved.header == genesis.header || forked_hash(&saved) != forked_hash(genesis) {
        return Ok(Vec::new());
    }

    let mut config = genesis.genesis.config.clone();
    if saved.header.gas_limit != genesis.header.gas_limit {
        let gas_limit = genesis.options.gas_limit.or(Some(genesis.header.gas_limit));
        let options = ClusterOptions { gas_limit, ..genesis.options.clone() };
        config.extra_fields.insert_value("blockraft".to_owned(), options)?;
    }
    let adopted = ClusterGenesis::new(Genesis { config, ..saved.to_genesis() })?;
    anyhow::ensure!(
        adopted.header == saved.header,
        "the saved chain began under the hard fork {:?}, and its blocks would get other hashes \
         under {:?}. Start it with its own --hardfork, or {SEPARATE_FILES_ADVICE}",
        saved.spec.active_hardfork(&saved.header),
        adopted.spec.active_hardfork(&adopted.header)
    );

    let mut edits = Vec::new();
    for (address, account) in genesis.accounts.iter() {
        if saved.accounts.get(address).is_some() || file.state().has_account(address) {
            continue;
        }
        let slots = account.storage.into_iter().flatten();
        edits.push(AccountEdit {
            address,
            nonce: Some(account.nonce.unwrap_or_default()),
            balance: Some(account.balance),
            code: Some(account.code.unwrap_or_default()),
            storage: slots.map(|(slot, value)| (slot.into(), value.into())).collect(),
            ..AccountEdit::default()
        });
    }
    *genesis = adopted;
    Ok(edits)
}

fn forked_hash(genesis: &ClusterGenesis) -> Option<B256> {
    genesis.options.fork.as_ref().map(|forked| forked.hash)
}
