//! A generated chain whose blocks are mixed like mainnet's: of ten transactions, three are transfers, four move tokens, and three
//! are swaps. Most token transfers are of one token, every third swap is in one pool, and some payments go to one account.

use super::{
    blocks::PreparedBlock,
    pre_state::{PreState, Recorder},
};
use crate::commands::init::DEV_GENESIS;
use alloy_consensus::{
    Header, Sealable, Sealed, SignableTransaction, TxEip1559, transaction::Recovered,
};
use alloy_genesis::ChainConfig;
use alloy_primitives::{Address, B256, Signature, TxKind, U256, hex, keccak256};
use anyhow::ensure;
use blockraft_execution::{BlockAttributes, BuiltBlock, build_block};
use blockraft_primitives::{
    Account, ChainSpec, ClusterGenesis, MemoryState, StateReader, Transaction,
};
use std::{collections::BTreeMap, sync::Arc};

const TOKEN: &str = include_str!("../../../../../bench/contracts/Token.bin");
const POOL: &str = include_str!("../../../../../bench/contracts/Pool.bin");

const USER_COUNT: u64 = 1_000;
const POOL_COUNT: u64 = 24;
const BLOCK_TX_COUNT: u64 = 300;
/// Holds the transactions that set the contracts up.
const BLOCK_GAS_LIMIT: u64 = 10_000_000_000;
const ETHER: u128 = 1_000_000_000_000_000_000;
const GWEI: u128 = 1_000_000_000;

/// Returns the rules of the generated chain: those of `dev`, without its exemptions.
pub(super) fn config() -> anyhow::Result<ChainConfig> {
    let mut config = ClusterGenesis::from_json(DEV_GENESIS)?.genesis.config;
    config.extra_fields.clear();
    Ok(config)
}

/// The chain so far. The same blocks come on every run.
pub(super) struct Mix<'a> {
    spec: &'a ChainSpec,
    state: MemoryState,
    head: Sealed<Header>,
    nonces: BTreeMap<Address, u64>,
    /// Swaps so far, by pool. Their directions take turns, so that prices stay where they are.
    swap_counts: BTreeMap<Address, u64>,
}

fn user(number: u64) -> Address {
    Address::from_word(keccak256(number.to_be_bytes()))
}

/// The contracts are the first creations of user 0: two tokens, then the pools.
fn token(number: u64) -> Address {
    user(0).create(number)
}

/// Returns the pool that a user swaps in.
fn pool_of(number: u64) -> Address {
    user(0).create(2 + if number.is_multiple_of(3) { 0 } else { number / 3 % POOL_COUNT })
}

fn call_data(signature: &str, words: &[B256]) -> Vec<u8> {
    [&keccak256(signature)[..4], &words.iter().flat_map(|word| word.0).collect::<Vec<_>>()].concat()
}

fn word(value: u128) -> B256 {
    U256::from(value).into()
}

impl<'a> Mix<'a> {
    /// Deploys tokens and pools, and gives every user ether and tokens.
    pub(super) fn new(spec: &'a ChainSpec) -> anyhow::Result<Self> {
        let genesis = ClusterGenesis::from_json(DEV_GENESIS)?;
        let mut state = MemoryState::default();
        state.apply(&genesis.state());
        let funded = Account { balance: U256::from(1_000_000 * ETHER), ..Account::default() };
        state.accounts.extend((0..USER_COUNT).map(|number| (user(number), funded)));
        let head = Header { gas_limit: BLOCK_GAS_LIMIT, ..genesis.header.into_inner() }.seal_slow();
        let mut mix =
            Self { spec, state, head, nonces: BTreeMap::new(), swap_counts: BTreeMap::new() };

        let (token_code, plenty) = (hex::decode(TOKEN.trim())?, word(1_000_000_000 * ETHER));
        let pool_code =
            [&hex::decode(POOL.trim())?[..], &token(0).into_word()[..], &token(1).into_word()[..]]
                .concat();
        let codes = [&token_code; 2].into_iter().chain([&pool_code; POOL_COUNT as usize]);
        let mut set_up: Vec<_> =
            codes.map(|code| mix.transaction(user(0), TxKind::Create, code.clone(), 0)).collect();
        for token in [token(0), token(1)] {
            let pools = (0..POOL_COUNT).map(|number| user(0).create(2 + number));
            for holder in (0..USER_COUNT).map(user).chain(pools) {
                let mint = call_data("mint(address,uint256)", &[holder.into_word(), plenty]);
                set_up.push(mix.transaction(user(0), token.into(), mint, 0));
            }
            for number in 0..USER_COUNT {
                let approve =
                    call_data("approve(address,uint256)", &[pool_of(number).into_word(), plenty]);
                set_up.push(mix.transaction(user(number), token.into(), approve, 0));
            }
        }
        let built = mix.build(&mix.state, &set_up)?;
        mix.append(&built);
        Ok(mix)
    }

    /// Returns the next block, with what it reads.
    pub(super) fn next_block(&mut self) -> anyhow::Result<PreparedBlock> {
        let first = self.head.number * BLOCK_TX_COUNT;
        let transactions: Vec<_> =
            (first..first + BLOCK_TX_COUNT).map(|serial| self.draw(serial)).collect();
        let recorder = Recorder::new(&self.state);
        let built = self.build(&recorder, &transactions)?;
        let reads = recorder.into_reads();
        self.append(&built);
        let state = PreState::new(reads.accounts, reads.block_hashes, false, |_| None)?;
        Ok(PreparedBlock {
            header: built.header,
            transactions,
            withdrawals: Vec::new(),
            state,
            witness: None,
        })
    }

    /// Returns the chain's transaction with this serial number.
    fn draw(&mut self, serial: u64) -> Transaction {
        let random = U256::from_be_bytes(keccak256(serial.to_le_bytes()).0).into_limbs();
        let (number, kind) = (random[0] % USER_COUNT, random[1] % 10);
        // One payment of ten goes to an exchange, and half of the others to an account that sends nothing.
        let receiver =
            user(if random[2].is_multiple_of(10) { 1 } else { random[3] % (2 * USER_COUNT) });
        let (to, input, wei) = match kind {
            0..3 => (receiver, Vec::new(), 1),
            3..7 => (
                token(u64::from(kind == 6)),
                call_data("transfer(address,uint256)", &[receiver.into_word(), word(1)]),
                0,
            ),
            _ => {
                let count = self.swap_counts.entry(pool_of(number)).or_default();
                *count += 1;
                let arguments =
                    [word((*count % 2).into()), word(19_000 * ETHER), user(number).into_word()];
                (pool_of(number), call_data("swap(bool,uint256,address)", &arguments), 0)
            }
        };
        self.transaction(user(number), to.into(), input, wei)
    }

    /// Nothing in a replay looks at signatures: the sender is known.
    fn transaction(
        &mut self,
        sender: Address,
        to: TxKind,
        input: Vec<u8>,
        wei: u64,
    ) -> Transaction {
        let nonce = self.nonces.entry(sender).or_default();
        let tx = TxEip1559 {
            chain_id: self.spec.chain_id,
            nonce: *nonce,
            gas_limit: match to {
                TxKind::Create => 1 << 24,
                TxKind::Call(_) if input.is_empty() => 21_000,
                TxKind::Call(_) => 500_000,
            },
            max_fee_per_gas: 10 * GWEI,
            max_priority_fee_per_gas: GWEI,
            to,
            value: U256::from(wei),
            input: input.into(),
            ..TxEip1559::default()
        };
        *nonce += 1;
        Arc::new(Recovered::new_unchecked(
            tx.into_signed(Signature::test_signature()).into(),
            sender,
        ))
    }

    fn build(
        &self,
        state: &dyn StateReader,
        transactions: &[Transaction],
    ) -> anyhow::Result<BuiltBlock> {
        let attributes = BlockAttributes {
            timestamp: self.head.timestamp + 12,
            fee_recipient: Address::repeat_byte(0xfe),
            gas_limit: BLOCK_GAS_LIMIT,
            ..BlockAttributes::default()
        };
        let built = build_block(self.spec, state, &self.head, &attributes, transactions)?;
        let succeeded =
            built.receipts.iter().filter(|receipt| receipt.status.coerce_status()).count();
        ensure!(
            succeeded == transactions.len(),
            "a generated transaction of block {} has failed",
            built.header.number
        );
        Ok(built)
    }

    fn append(&mut self, built: &BuiltBlock) {
        self.state.apply(&built.diff);
        self.head = built.header.clone().seal_slow();
    }
}
