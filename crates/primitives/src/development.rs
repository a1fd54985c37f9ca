//! Test-method state of a development chain: account edits, time control, mining on demand, and
//! snapshots.
//!
//! All of it is replicated state. A `Development` entry of the log changes it, on every member
//! alike, and only where the members have agreed that the chain is for development.
//!
//! **Terms**: an *edit* changes accounts without a block. It is read on top of the block that was
//! the head, and is the first part of the next block's changes, so that state roots stay true.

mod controls;
mod edits;

pub use controls::{Control, ControlError, Controls, NextBlock, RequestedBlocks};
pub use edits::{StateEdits, keep_empty_accounts};

use crate::{
    Account, AccountChange, AccountDiff, ChainRules, ClusterGenesis, EntryError, SlotChange,
    StateDiff, StateError, StateReader, Transaction, decode_diff, decode_transactions, encode_diff,
    encode_transactions, limits::DEVELOPMENT_SNAPSHOT_COUNT_MAX,
};
use alloy_consensus::Header;
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256};
use edits::EditedBlocks;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
};

/// The content of a `Development` entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DevelopmentEntry {
    /// The leader's clock, milliseconds since 1970.
    pub now_ms: u64,
    /// The client's command.
    pub command: DevelopmentCommand,
}

/// A client's command to a development chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DevelopmentCommand {
    /// Change accounts, without a block.
    Edit(Vec<AccountEdit>),
    /// Change how blocks are made, and which accounts may send transactions.
    Set(Control),
    /// Make blocks at once.
    Mine {
        /// The number of blocks to mine.
        blocks: u64,
        /// Seconds between their timestamps; `None` follows the clock.
        interval: Option<u64>,
    },
    /// Take a snapshot of the chain.
    Snapshot,
    /// Revert to the snapshot with this id.
    Revert(u64),
    /// Unwind the last blocks.
    Rollback {
        /// The number of blocks to unwind.
        depth: u64,
    },
    /// Reset to block 0, and restore the initial controls and clock.
    Reset,
    /// Reset to block 0, but keep the mining settings and impersonated accounts.
    ResetChain,
    /// Record the current controls and clock as those that a reset restores.
    MarkStart,
    /// A command that unwinds blocks, together with the leader's history window, so that all
    /// members refuse too deep an unwind alike. A leader adds it only if its history is shorter
    /// than such a command may request.
    WithHistory {
        /// Blocks below the head whose state the leader keeps.
        blocks: u64,
        /// The oldest block whose state the leader has.
        oldest: u64,
        /// The command.
        command: Box<Self>,
    },
    /// Take a transaction out of the pool.
    DropTransaction(B256),
    /// Take a sender's transactions out of the pool; all if absent.
    DropTransactions(Option<Address>),
    /// Change the chain id. Only `blockraft anvil` proposes it.
    SetChainId(u64),
    /// Append blocks of a saved state, without running them.
    Restore(Vec<RestoredBlock>),
    /// Replace a temporary chain or a persistent fork with the chain of this genesis file.
    Restart(String),
}

/// A block of a saved state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RestoredBlock {
    /// The header. Its parent hash and state root are replaced to fit the chain that it joins.
    pub header: Header,
    /// The transactions, encoded by [`encode_transactions`].
    pub transactions: Bytes,
    /// The receipts, encoded by [`crate::encode_receipts`].
    pub receipts: Bytes,
    /// The block's account changes, if the saved state has them.
    pub edits: Vec<AccountEdit>,
}

impl DevelopmentCommand {
    /// Returns the account edits that the command contains.
    pub fn edits(&self) -> impl Iterator<Item = &AccountEdit> {
        let (edits, blocks): (&[_], &[_]) = match self {
            Self::Edit(edits) => (edits, &[]),
            Self::Restore(blocks) => (&[], blocks),
            _ => (&[], &[]),
        };
        edits.iter().chain(blocks.iter().flat_map(|block| &block.edits))
    }

    /// Returns whether the command unwinds blocks.
    pub fn goes_back(&self) -> bool {
        matches!(self, Self::Revert(_) | Self::Rollback { .. } | Self::Reset | Self::ResetChain)
    }

    /// Returns the command that [`Self::WithHistory`] wraps, or else this one.
    pub fn without_history(&self) -> &Self {
        match self {
            Self::WithHistory { command, .. } => command.without_history(),
            command => command,
        }
    }
}

/// New values of one account; absent fields are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct AccountEdit {
    /// The account.
    pub address: Address,
    /// The new nonce.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nonce: Option<u64>,
    /// The new balance, in wei.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balance: Option<U256>,
    /// An amount to add to the balance, in wei.
    #[serde(skip_serializing_if = "U256::is_zero")]
    pub earned: U256,
    /// The new code; empty bytes remove it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<Bytes>,
    /// Slots and their values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub storage: Vec<(U256, U256)>,
    /// The account stays even if it becomes empty, because it may have storage on the upstream.
    /// Only temporary forks set this.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_storage: bool,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DevelopmentOutcome {
    /// The command succeeded and has no other result.
    Done,
    /// A snapshot was taken with this id.
    Snapshot(u64),
    /// There was no such snapshot.
    NoSnapshot,
    /// Mining of the requested blocks has been scheduled.
    Mining {
        /// The height of the last requested block.
        until: u64,
    },
    /// These transactions have left the pool.
    Dropped(Vec<B256>),
    /// The command was refused, for this reason.
    Refused(String),
}

/// The response to the proposer of an applied command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevelopmentReply {
    /// Log index of its entry.
    pub index: u64,
    /// The result.
    pub outcome: DevelopmentOutcome,
}

/// A snapshot of a development chain, to which a client can revert.
#[derive(Clone, Debug, PartialEq)]
pub struct ChainMoment {
    /// Number and hash of its last block.
    pub block: (u64, B256),
    /// The pool's transactions.
    pub transactions: Vec<Transaction>,
    edits: Option<StateEdits>,
    controls: Controls,
    /// The chain's clock, milliseconds since 1970.
    time_ms: i64,
}

/// The controls and the clock that a reset restores.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StartControls {
    controls: Controls,
    /// The chain's clock, milliseconds since 1970.
    time_ms: i64,
}

/// The development state of a chain; empty on a production chain.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Development {
    /// Index of the last entry that changed this state; 0 if none did. A block that was built
    /// before it is rejected.
    pub index: u64,
    /// How blocks are made, and which accounts may send transactions.
    pub controls: Controls,
    /// The oldest block that the chain can be unwound to, as of the last unwind. Lowering the head
    /// does not restore pruned state.
    pub oldest_block: u64,
    /// Log index of the last reset; 0 where there was none.
    pub reset_index: u64,
    start: Option<StartControls>,
    edits: EditedBlocks,
    /// The snapshots by id. The map is shared, so that only a snapshot or an unwind copies it.
    moments: Arc<BTreeMap<u64, Arc<ChainMoment>>>,
    next_moment: u64,
}

impl Development {
    /// Returns the state before the first command. The clock of a fork continues from the forked
    /// block's time.
    pub fn of_genesis(genesis: &ClusterGenesis) -> Self {
        let forked_at_ms = genesis.options.fork.as_ref().and_then(|forked| forked.forked_at_ms);
        forked_at_ms
            .map_or_else(Self::default, |at| Self::default().after_restart(0, at, &genesis.header))
    }

    /// Returns whether a block built at log index `pool_index` is still valid for this state.
    pub fn holds_for(&self, pool_index: u64) -> bool {
        pool_index >= self.index
    }

    /// Returns the account edits that apply on top of `block`, if there are any.
    pub fn edits_on(&self, block: u64) -> Option<&StateEdits> {
        self.edits.get(block)
    }

    /// Returns the state after a new block, or `None` if it is unchanged.
    pub fn after_block(&self) -> Option<Self> {
        let controls = self.controls.after_block();
        (controls != self.controls).then(|| Self { controls, ..self.clone() })
    }

    /// Returns the state after the entry at `index` has edited accounts on top of block `head`.
    pub fn with_edits(&self, index: u64, head: u64, diff: &StateDiff) -> Self {
        Self { index, edits: self.edits.with(head, diff), ..self.clone() }
    }

    /// Returns the state after the entry at `index` has changed the controls.
    pub fn with_controls(&self, index: u64, controls: Controls) -> Self {
        Self { index, controls, ..self.clone() }
    }

    /// Takes a snapshot after `block` and returns its id.
    pub fn remember(
        &self,
        index: u64,
        now_ms: u64,
        block: (u64, B256),
        transactions: Vec<Transaction>,
    ) -> (Self, u64) {
        let moment = ChainMoment {
            block,
            transactions,
            edits: self.edits_on(block.0).cloned(),
            controls: self.controls.clone(),
            time_ms: self.controls.time_ms(now_ms),
        };
        let id = self.next_moment;
        let mut moments = BTreeMap::clone(&self.moments);
        moments.insert(id, Arc::new(moment));
        while moments.len() > DEVELOPMENT_SNAPSHOT_COUNT_MAX {
            moments.pop_first();
        }
        (Self { index, moments: Arc::new(moments), next_moment: id + 1, ..self.clone() }, id)
    }

    /// Returns the snapshot with this id.
    pub fn moment(&self, id: u64) -> Option<&Arc<ChainMoment>> {
        self.moments.get(&id)
    }

    /// Returns all snapshots, ordered by id.
    pub fn moments(&self) -> impl Iterator<Item = (u64, &ChainMoment)> {
        self.moments.iter().map(|(id, moment)| (*id, &**moment))
    }

    /// Returns the state after a revert to a snapshot, which is deleted with all later ones.
    /// Session settings are kept: the mining mode and the impersonated accounts.
    pub fn after_revert(
        &self,
        index: u64,
        now_ms: u64,
        (id, moment): (u64, &ChainMoment),
        rules: ChainRules,
    ) -> Self {
        let mut development = self.after_unwind(index, moment.block.0);
        let earlier = self.edits.iter().filter(|(number, _)| *number < moment.block.0);
        let of_moment = moment.edits.clone().map(|edits| (moment.block.0, edits));
        development.edits = earlier.chain(of_moment).collect();
        development.moments =
            Arc::new(self.moments.range(..id).map(|(id, m)| (*id, m.clone())).collect());
        development.controls = self.controls.after_revert(&moment.controls, moment.time_ms, now_ms);
        if rules.revert_restores_gas_limit {
            development.controls.gas_limit = moment.controls.gas_limit;
        }
        development
    }

    /// Returns the state after the entry at `index` has recorded the current controls and clock for
    /// later resets.
    pub fn with_start(&self, index: u64, now_ms: u64) -> Self {
        let controls =
            Controls { next: NextBlock::default(), requested: None, ..self.controls.clone() };
        let start = StartControls { controls, time_ms: self.controls.time_ms(now_ms) };
        Self { index, start: Some(start), ..self.clone() }
    }

    /// Returns the entry for a command of a leader whose clock reads `now_ms`.
    ///
    /// A command that restores a recorded time is never dated before the record. A leader whose
    /// clock is behind would otherwise store the difference as the chain's offset, and the next
    /// leader's blocks would run ahead by that much.
    pub fn entry(&self, command: DevelopmentCommand, now_ms: u64) -> DevelopmentEntry {
        let recorded = match command.without_history() {
            DevelopmentCommand::Revert(id) => self.moment(*id).map(|it| (&it.controls, it.time_ms)),
            DevelopmentCommand::Reset | DevelopmentCommand::ResetChain => {
                self.start.as_ref().map(|start| (&start.controls, start.time_ms))
            }
            _ => None,
        };
        let recorded_ms = recorded.map_or(0, |(controls, time_ms)| {
            u64::try_from(time_ms.saturating_sub(controls.time_offset_ms)).unwrap_or(0)
        });
        DevelopmentEntry { now_ms: now_ms.max(recorded_ms), command }
    }

    /// Returns the state after a reset. Without a marked start, controls are the default and the
    /// clock is the leader's.
    pub fn after_reset(&self, index: u64, now_ms: u64) -> Self {
        let controls = self.start.as_ref().map_or_else(Controls::default, |start| {
            start.controls.after_revert(&start.controls, start.time_ms, now_ms)
        });
        Self { index, reset_index: index, controls, start: self.start.clone(), ..Self::default() }
    }

    /// Returns the state after a reset that keeps the current controls, except the clock and the
    /// overrides for the next blocks.
    pub fn after_chain_reset(&self, index: u64, now_ms: u64) -> Self {
        let reset = self.after_reset(index, now_ms);
        let Controls { time_offset_ms, next, requested, .. } = reset.controls;
        reset.with_controls(
            index,
            Controls { time_offset_ms, next, requested, ..self.controls.clone() },
        )
    }

    /// Returns the state for a new chain that begins with `genesis`. It has the initial controls
    /// and the genesis block's time.
    pub fn after_restart(&self, index: u64, now_ms: u64, genesis: &Header) -> Self {
        let mut controls = self.after_reset(index, now_ms).controls;
        let behind_ms = (genesis.timestamp as i64)
            .saturating_mul(1000)
            .saturating_sub(controls.time_ms(now_ms));
        controls.time_offset_ms = controls.time_offset_ms.saturating_add(behind_ms);
        controls.next = NextBlock::default();
        Self { reset_index: index, controls, ..Self::default() }.with_start(index, now_ms)
    }

    /// Returns the state after the blocks above `head` were unwound.
    pub fn after_unwind(&self, index: u64, head: u64) -> Self {
        let edits = self.edits.iter().filter(|(number, _)| *number <= head).collect();
        let is_there = |moment: &ChainMoment| moment.block.0 <= head;
        let moments = self.moments.iter().filter(|(_, moment)| is_there(moment));
        let moments = Arc::new(moments.map(|(id, moment)| (*id, moment.clone())).collect());
        Self { index, edits, moments, ..self.clone() }
    }

    /// Encodes the state for storage.
    pub fn to_bytes(&self) -> Vec<u8> {
        let edits = |edits: &StateEdits| encode_diff(&edits.diff());
        let stored = StoredDevelopment {
            index: self.index,
            controls: self.controls.clone(),
            edits: self.edits.iter().map(|(number, e)| (number, edits(&e))).collect(),
            moments: self
                .moments
                .iter()
                .map(|(id, moment)| StoredMoment {
                    id: *id,
                    block: moment.block,
                    transactions: encode_transactions(&moment.transactions).into(),
                    edits: moment.edits.as_ref().map(edits),
                    controls: moment.controls.clone(),
                    time_ms: moment.time_ms,
                })
                .collect(),
            next_moment: self.next_moment,
            oldest_block: Some(self.oldest_block).filter(|block| *block > 0),
            start: self.start.clone(),
            reset_index: Some(self.reset_index).filter(|index| *index > 0),
        };
        serde_json::to_vec(&stored).expect("numbers and bytes always serialise")
    }

    /// Decodes the output of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, EntryError> {
        let stored: StoredDevelopment = serde_json::from_slice(bytes)
            .map_err(|error| EntryError::Development(error.to_string()))?;
        let edits = |bytes: &Bytes| decode_diff(bytes).map(StateEdits::new);
        let edited = stored.edits.iter().map(|(number, bytes)| Ok((*number, edits(bytes)?)));
        let moment = |moment: StoredMoment| {
            let StoredMoment { id, block, transactions, controls, time_ms, .. } = moment;
            let transactions = decode_transactions(&mut transactions.as_ref())?;
            let edits = moment.edits.as_ref().map(edits).transpose()?;
            let moment = ChainMoment { block, transactions, edits, controls, time_ms };
            Ok::<_, EntryError>((id, Arc::new(moment)))
        };
        Ok(Self {
            index: stored.index,
            controls: stored.controls,
            edits: edited.collect::<Result<_, EntryError>>()?,
            moments: Arc::new(stored.moments.into_iter().map(moment).collect::<Result<_, _>>()?),
            next_moment: stored.next_moment,
            oldest_block: stored.oldest_block.unwrap_or(0),
            start: stored.start,
            reset_index: stored.reset_index.unwrap_or(0),
        })
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StoredDevelopment {
    index: u64,
    controls: Controls,
    edits: BTreeMap<u64, Bytes>,
    moments: Vec<StoredMoment>,
    next_moment: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    oldest_block: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    start: Option<StartControls>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reset_index: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StoredMoment {
    id: u64,
    block: (u64, B256),
    transactions: Bytes,
    edits: Option<Bytes>,
    controls: Controls,
    time_ms: i64,
}

/// Converts edits into a state diff on `state`. An account that becomes empty is treated as
/// nonexistent.
pub fn changes_of(
    state: &impl StateReader,
    edits: &[AccountEdit],
) -> Result<StateDiff, StateError> {
    let mut accounts = BTreeMap::<Address, (Account, BTreeMap<U256, U256>)>::new();
    let mut codes = BTreeMap::<B256, Bytes>::new();
    for edit in edits {
        let (account, storage) = match accounts.entry(edit.address) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let account = state.account(edit.address)?.unwrap_or_default();
                new.insert((account, BTreeMap::new()))
            }
        };
        account.nonce = edit.nonce.unwrap_or(account.nonce);
        account.balance = edit.balance.unwrap_or(account.balance).saturating_add(edit.earned);
        if let Some(code) = &edit.code {
            account.code_hash = if code.is_empty() { KECCAK256_EMPTY } else { keccak256(code) };
            if !code.is_empty() {
                codes.insert(account.code_hash, code.clone());
            }
        }
        storage.extend(edit.storage.iter().copied());
    }
    let kept: BTreeSet<_> =
        edits.iter().filter(|edit| edit.keeps_storage).map(|edit| edit.address).collect();
    let change = |(address, (account, storage)): (Address, (Account, BTreeMap<U256, U256>))| {
        let keeps_storage = kept.contains(&address)
            || storage.values().any(|value| !value.is_zero())
            || state.has_storage(address)?;
        let is_none = account.is_empty() && !keeps_storage;
        let storage = storage.into_iter().map(|(slot, value)| SlotChange { slot, value });
        Ok(AccountDiff {
            address,
            change: if is_none { AccountChange::Deleted } else { AccountChange::Set(account) },
            storage_wiped: is_none,
            storage: if is_none { Vec::new() } else { storage.collect() },
        })
    };
    let accounts = accounts.into_iter().map(change).collect::<Result<_, StateError>>()?;
    Ok(StateDiff { accounts, codes: codes.into_values().collect() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryState;
    use alloy_primitives::hex;

    const ALICE: Address = Address::repeat_byte(1);

    fn balance(wei: u64) -> AccountEdit {
        AccountEdit { address: ALICE, balance: Some(U256::from(wei)), ..AccountEdit::default() }
    }

    fn apply(
        development: &Development,
        index: u64,
        head: u64,
        edits: &[AccountEdit],
    ) -> Development {
        let diff = changes_of(&MemoryState::default(), edits).unwrap();
        development.with_edits(index, head, &diff)
    }

    #[test]
    fn leader_with_a_lagging_clock_does_not_advance_chain_time() {
        let then_ms = 9_000_000;
        let behind_ms = 1_000;
        let rules = ChainRules::default();
        let started = Development::default().with_start(1, then_ms);
        let (before, id) = started.remember(2, then_ms, (0, B256::ZERO), Vec::new());
        for (now_ms, offset_ms) in [(behind_ms, 0), (then_ms + 5, -5)] {
            let revert = before.entry(DevelopmentCommand::Revert(id), now_ms).now_ms;
            let reverted = before.after_revert(3, revert, (id, before.moment(id).unwrap()), rules);
            assert_eq!(reverted.controls.time_offset_ms, offset_ms);
            let reset =
                before.after_reset(3, before.entry(DevelopmentCommand::Reset, now_ms).now_ms);
            assert_eq!(reset.controls.time_offset_ms, offset_ms);
        }
    }

    #[test]
    fn dev_state_overrides_change_only_the_specified_account_fields() {
        let mut state = MemoryState::default();
        let slot = |value: u64| (U256::from(1), U256::from(value));
        let edits = [
            balance(5),
            AccountEdit { address: ALICE, earned: U256::from(2), ..AccountEdit::default() },
            AccountEdit { address: ALICE, storage: vec![slot(3)], ..AccountEdit::default() },
            AccountEdit {
                address: ALICE,
                nonce: Some(9),
                code: Some(Bytes::from_static(&[0x60])),
                ..AccountEdit::default()
            },
        ];
        state.apply(&changes_of(&state, &edits).unwrap());
        let account = state.accounts[&ALICE];
        assert_eq!((account.nonce, account.balance), (9, U256::from(7)));
        assert_eq!(state.code(account.code_hash).unwrap(), Bytes::from_static(&[0x60]));
        assert_eq!(state.storage(ALICE, U256::from(1)).unwrap(), U256::from(3));
        // An empty account is treated as nonexistent.
        let nothing = [
            AccountEdit { nonce: Some(0), code: Some(Bytes::new()), ..balance(0) },
            AccountEdit { address: ALICE, storage: vec![slot(0)], ..AccountEdit::default() },
        ];
        state.storage.clear();
        state.apply(&changes_of(&state, &nothing).unwrap());
        assert!(state.accounts.is_empty());
    }

    #[test]
    fn revert_consumes_its_snapshot_and_all_later_snapshots() {
        let empty = Development::default();
        let hash = B256::repeat_byte(7);
        let edited = apply(&empty, 1, 4, &[balance(5)]);
        let (first, id) = edited.remember(2, 10_000, (4, hash), Vec::new());
        let (second, later) = first.remember(3, 11_000, (4, hash), Vec::new());
        assert_eq!((id, later), (0, 1));
        let on = apply(&apply(&second, 4, 4, &[balance(6)]), 5, 7, &[balance(7)]);
        let moment = on.moment(id).unwrap().clone();
        let back = on.after_revert(6, 60_000, (id, &moment), ChainRules::default());
        assert_eq!(back.edits_on(4), edited.edits_on(4));
        assert_eq!(back.edits_on(7), None);
        assert_eq!((back.moment(0), back.moment(1)), (None, None));
        // The chain's clock resumes from the snapshot's time.
        assert_eq!(back.controls.time_ms(60_500), 10_500);
        assert_eq!(Development::from_bytes(&on.to_bytes()), Ok(on));
        assert_eq!(Development::from_bytes(&back.to_bytes()), Ok(back));
    }

    #[test]
    fn reset_restores_the_initial_dev_state() {
        let at_start = Controls { automine: false, time_offset_ms: -9_000, ..Controls::default() };
        let later = Controls { impersonates_all: true, time_offset_ms: 7, ..Controls::default() };
        let unmarked = Development::default().with_controls(1, at_start.clone());
        assert_eq!(unmarked.after_reset(2, 10_000).controls, Controls::default());
        let mut marked = unmarked.with_start(2, 10_000).with_controls(3, later.clone());
        let time_offset_ms = 1_000 - 60_000;
        let twice = marked.after_reset(4, 20_000).after_reset(5, 60_000);
        assert_eq!(twice.controls, Controls { time_offset_ms, ..at_start });
        let kept = marked.after_chain_reset(4, 60_000);
        assert_eq!(kept.controls, Controls { time_offset_ms, ..later });
        assert_eq!((marked.reset_index, kept.reset_index, twice.reset_index), (0, 4, 5));
        marked = twice;
        marked.oldest_block = 5;
        assert_eq!(Development::from_bytes(&marked.to_bytes()), Ok(marked));
    }

    #[test]
    fn dev_state_encoding_is_stable() {
        let edited = apply(&Development::default(), 1, 4, &[balance(5)]);
        let (stored, _) = edited.remember(2, 10_000, (4, B256::ZERO), Vec::new());
        let edits = hex::encode_prefixed(encode_diff(&edited.edits_on(4).unwrap().diff()));
        let transactions = hex::encode_prefixed(encode_transactions(&[]));
        let hash = B256::ZERO;
        let controls = r#"{"automine":true,"blockTimeMs":null,"timeOffsetMs":0,"timestampInterval":null,"feeRecipient":null,"gasLimit":null,"impersonated":[],"impersonatesAll":false,"next":{"timestamp":null,"baseFee":null,"prevRandao":null,"beaconRoot":null},"owed":null}"#;
        let moment = format!(
            r#"{{"id":0,"block":[4,"{hash}"],"transactions":"{transactions}","edits":"{edits}","controls":{controls},"timeMs":10000}}"#
        );
        let expected = format!(
            r#"{{"index":2,"controls":{controls},"edits":{{"4":"{edits}"}},"moments":[{moment}],"nextMoment":1}}"#
        );
        assert_eq!(String::from_utf8(stored.to_bytes()).unwrap(), expected);
    }
}
