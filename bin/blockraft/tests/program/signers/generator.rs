//! Generates proof-of-authority chains from the consensus engines' specifications. It computes
//! balances, storage and gas itself, and uses none of the program's rules.

use crate::cluster::harness::{CHAIN_ID, blockraft_command};
use alloy_consensus::{
    Block, BlockBody, Header, Receipt, ReceiptEnvelope, SignableTransaction, TxEnvelope, TxLegacy,
    proofs::{calculate_receipt_root, calculate_transaction_root},
};
use alloy_eips::{eip2935::HISTORY_STORAGE_ADDRESS, eip7685::EMPTY_REQUESTS_HASH};
use alloy_genesis::GenesisAccount;
use alloy_primitives::{Address, B256, Bytes, Log, TxKind, U256, hex, keccak256};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use blockraft_primitives::PoaEngine;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs, path::Path};

/// The address of the recorder contract. It stores `COINBASE` at slot `NUMBER`, `DIFFICULTY` 0x100
/// slots later and the parent's `BLOCKHASH` 0x200 slots later, and emits a log.
pub(super) const RECORDER_ADDRESS: Address = Address::repeat_byte(0xcc);
const RECORDER_CODE: [u8; 26] =
    hex!("414355" "44436101000155" "6001430340436102000155" "60006000a0");
/// The gas used by a call of the recorder: the intrinsic gas, three new slots, and the other
/// instructions.
const RECORDER_CALL_GAS: u64 = 21_000 + 3 * 22_100 + 431;
/// The base fee of the generated blocks. It is so low that EIP-1559 never changes it.
const BASE_FEE: u64 = 7;
const GAS_PRICE: u64 = 1_000_000_000;

/// Returns a test key. Key 1 sends the transactions; keys 2 and 3 sign blocks in turn.
pub(crate) fn test_signer(number: u8) -> PrivateKeySigner {
    PrivateKeySigner::from_bytes(&B256::with_last_byte(number)).unwrap()
}

/// A generated proof-of-authority chain at London, with one call of the recorder in each block.
#[derive(Clone)]
pub(crate) struct PoaChain {
    pub(super) genesis: Value,
    pub(super) blocks: Vec<Block<TxEnvelope>>,
    /// The hash of each block, from block 0 on.
    pub(super) hashes: Vec<B256>,
    pub(super) accounts: BTreeMap<Address, GenesisAccount>,
    /// The reward of the next block, in wei.
    pub(super) reward: u64,
    /// Receives the next block's reward and tips in place of its proposer.
    pub(super) beneficiary: Option<Address>,
    /// Seconds between the last block and the next.
    pub(super) period_seconds: u64,
    /// Whether `COINBASE` is the proposer even with a beneficiary.
    pub(super) has_proposer_coinbase: bool,
    /// The last header. The next header inherits from it all fields that are not computed.
    pub(super) head: Header,
}

impl PoaChain {
    /// Creates block 0 of a chain whose genesis config is `config`, with the chain id and London
    /// added.
    pub(crate) fn new(mut config: Value) -> Self {
        let user = GenesisAccount::default().with_balance(U256::from(10_u128.pow(21)));
        let recorder = GenesisAccount::default().with_code(Some(RECORDER_CODE.into()));
        let accounts =
            BTreeMap::from([(test_signer(1).address(), user), (RECORDER_ADDRESS, recorder)]);
        let head = Header {
            state_root: alloy_trie::root::state_root_unhashed(accounts.clone()),
            difficulty: U256::ONE,
            gas_limit: 30_000_000,
            timestamp: 1_700_000_000,
            extra_data: vec![0; 97].into(),
            base_fee_per_gas: Some(BASE_FEE),
            ..Header::default()
        };
        config["chainId"] = CHAIN_ID.into();
        config["londonBlock"] = 0.into();
        let genesis = json!({
            "config": config, "alloc": accounts, "difficulty": 1, "gasLimit": head.gas_limit, "timestamp": head.timestamp,
            "extraData": head.extra_data, "baseFeePerGas": BASE_FEE,
        });
        let blocks = Vec::new();
        let hashes = vec![head.hash_slow()];
        Self {
            genesis,
            blocks,
            hashes,
            accounts,
            reward: 0,
            beneficiary: None,
            period_seconds: 1,
            has_proposer_coinbase: false,
            head,
        }
    }

    /// Moves block 0 to Prague, with a contract at the address of EIP-2935 that stores the block's
    /// number in slot 0.
    pub(super) fn with_prague_genesis(mut self) -> Self {
        let history = GenesisAccount::default().with_code(Some(hex!("435f55").into()));
        self.accounts.insert(HISTORY_STORAGE_ADDRESS, history);
        self.head = Header {
            state_root: alloy_trie::root::state_root_unhashed(self.accounts.clone()),
            // `DIFFICULTY` returns this field from the merge on.
            mix_hash: B256::with_last_byte(1),
            withdrawals_root: Some(alloy_trie::EMPTY_ROOT_HASH),
            blob_gas_used: Some(0),
            excess_blob_gas: Some(0),
            parent_beacon_block_root: Some(B256::ZERO),
            requests_hash: Some(EMPTY_REQUESTS_HASH),
            ..self.head
        };
        self.genesis["config"]["pragueTime"] = 0.into();
        self.genesis["alloc"] = json!(self.accounts);
        self.genesis["mixHash"] = json!(self.head.mix_hash);
        self.hashes = vec![self.head.hash_slow()];
        self
    }

    /// Appends `count` blocks sealed by `engine`. Each Clique block has a vote, and the round of
    /// each BFT block is its number modulo 2.
    pub(crate) fn extend(mut self, engine: PoaEngine, count: usize) -> Self {
        for _ in 0..count {
            self.push_block(engine, CHAIN_ID);
        }
        self
    }

    /// Appends a block whose transaction is signed for this chain id.
    pub(super) fn push_block(&mut self, engine: PoaEngine, chain_id: u64) {
        let number = self.head.number + 1;
        let parent_hash = self.hashes[self.blocks.len()];
        let signer = test_signer(2 + (number % 2) as u8);
        let is_clique = engine == PoaEngine::Clique;
        let difficulty = U256::from(if is_clique { 1 + number % 2 } else { 1 });
        let transactions = vec![recorder_call(chain_id, number - 1)];
        self.apply_next_block(signer.address(), difficulty, parent_hash);
        let logs = vec![Log::new_unchecked(RECORDER_ADDRESS, Vec::new(), Bytes::new())];
        let receipt = Receipt { status: true.into(), cumulative_gas_used: RECORDER_CALL_GAS, logs };
        let receipt = receipt.with_bloom();
        let has_miner = matches!(engine, PoaEngine::Ibft2 | PoaEngine::Qbft);
        let mut header = Header {
            parent_hash,
            number,
            difficulty,
            beneficiary: if has_miner { signer.address() } else { test_signer(9).address() },
            nonce: if is_clique { u64::MAX } else { 0 }.into(),
            state_root: alloy_trie::root::state_root_unhashed(self.accounts.clone()),
            transactions_root: calculate_transaction_root(&transactions),
            logs_bloom: receipt.logs_bloom,
            receipts_root: calculate_receipt_root(&[ReceiptEnvelope::Legacy(receipt)]),
            gas_used: RECORDER_CALL_GAS,
            gas_limit: self.head.gas_limit + 1,
            timestamp: self.head.timestamp + self.period_seconds,
            ..self.head.clone()
        };
        self.hashes.push(seal_header(engine, &mut header, &signer));
        self.head = header.clone();
        let withdrawals = header.withdrawals_root.map(|_| Default::default());
        self.blocks.push(Block::new(
            header,
            BlockBody { transactions, withdrawals, ..BlockBody::default() },
        ));
    }

    /// Applies the next block's call, fees and reward to the accounts.
    fn apply_next_block(&mut self, proposer: Address, difficulty: U256, parent_hash: B256) {
        let recipient = self.beneficiary.unwrap_or(proposer);
        let coinbase = if self.has_proposer_coinbase { proposer } else { recipient };
        let number = self.head.number + 1;
        let user = self.accounts.get_mut(&test_signer(1).address()).unwrap();
        user.nonce = Some(number);
        user.balance -= U256::from(RECORDER_CALL_GAS * GAS_PRICE);
        let income =
            RECORDER_CALL_GAS * (GAS_PRICE - self.head.base_fee_per_gas.unwrap()) + self.reward;
        self.accounts.entry(recipient).or_default().balance += U256::from(income);
        let slots = [(0, coinbase.into_word()), (0x100, difficulty.into()), (0x200, parent_hash)];
        let slots = slots.map(|(offset, value)| (B256::from(U256::from(number + offset)), value));
        self.accounts
            .get_mut(&RECORDER_ADDRESS)
            .unwrap()
            .storage
            .get_or_insert_default()
            .extend(slots);
    }

    pub(super) fn head_hash(&self) -> B256 {
        self.hashes[self.blocks.len()]
    }

    pub(super) fn encode_blocks(&self) -> Vec<u8> {
        self.blocks.iter().flat_map(alloy_rlp::encode).collect()
    }

    /// Writes the genesis file beside `datadir`, and returns its path.
    pub(super) fn write_genesis(&self, datadir: &Path) -> String {
        write_beside_datadir(datadir, "json", self.genesis.to_string().as_bytes())
    }

    /// Imports the blocks into `datadir`.
    pub(crate) fn import(&self, datadir: &Path) -> Result<Value, String> {
        self.import_bytes(&self.encode_blocks(), datadir)
    }

    /// Imports a chain file with this chain's genesis.
    pub(super) fn import_bytes(&self, bytes: &[u8], datadir: &Path) -> Result<Value, String> {
        let genesis = self.write_genesis(datadir);
        let chain = write_beside_datadir(datadir, "rlp", bytes);
        run_json_command(datadir, &["import", "--genesis", &genesis, "--chain", &chain])
    }
}

/// Runs a command on a data directory. Returns its JSON output, or its whole standard error if it
/// fails.
pub(crate) fn run_json_command(datadir: &Path, args: &[&str]) -> Result<Value, String> {
    let mut command = blockraft_command(args);
    let output = command.args(["-o", "json", "--datadir"]).arg(datadir).output().unwrap();
    if output.status.success() {
        Ok(serde_json::from_slice(&output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

/// Writes a file with the name of `datadir` and this extension, and returns its path.
pub(super) fn write_beside_datadir(datadir: &Path, extension: &str, bytes: &[u8]) -> String {
    let path = datadir.with_extension(extension);
    fs::write(&path, bytes).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Signs a legacy transaction with test key 1.
pub(super) fn sign_legacy_tx(tx: TxLegacy) -> TxEnvelope {
    let signature = test_signer(1).sign_hash_sync(&tx.signature_hash()).unwrap();
    tx.into_signed(signature).into()
}

/// Returns a signed transaction that calls the recorder.
pub(super) fn recorder_call(chain_id: u64, nonce: u64) -> TxEnvelope {
    sign_legacy_tx(TxLegacy {
        chain_id: Some(chain_id),
        nonce,
        gas_price: GAS_PRICE.into(),
        gas_limit: 100_000,
        to: TxKind::Call(RECORDER_ADDRESS),
        ..TxLegacy::default()
    })
}

/// Writes the engine's extra data into a header, and returns the block's hash.
fn seal_header(engine: PoaEngine, header: &mut Header, signer: &PrivateKeySigner) -> B256 {
    let hash = |extra: Vec<u8>| Header { extra_data: extra.into(), ..header.clone() }.hash_slow();
    let sign = |hash: B256| signer.sign_hash_sync(&hash).unwrap().as_rsy();
    let list = |items: &[&[u8]]| {
        let payload = items.concat();
        let mut rlp = Vec::new();
        alloy_rlp::Header { list: true, payload_length: payload.len() }.encode(&mut rlp);
        [rlp, payload].concat()
    };
    // The vanity bytes imitate the marker of blocks that a cluster produces. The block must still
    // count as external.
    let vanity = B256::right_padding_from(b"blockraft");
    let item = alloy_rlp::encode(vanity);
    let validators = alloy_rlp::encode(vec![signer.address()]);
    let seals = alloy_rlp::encode(vec![sign(B256::repeat_byte(1))]);
    let round = header.number % 2;
    let (extra, hashed) = match engine {
        PoaEngine::Clique => {
            let extra = [&vanity[..], &sign(hash(vanity.to_vec()))].concat();
            (extra.clone(), extra)
        }
        PoaEngine::Ibft1 => {
            let encode_extra = |seal: &[u8], seals: &[u8]| {
                [&vanity[..], &list(&[&validators, seal, seals])].concat()
            };
            let seal = alloy_rlp::encode(sign(keccak256(hash(encode_extra(&[0x80], &[0xc0])))));
            (encode_extra(&seal, &seals), encode_extra(&seal, &[0xc0]))
        }
        PoaEngine::Ibft2 => {
            let round = alloy_rlp::encode((round as u32).to_be_bytes());
            (
                list(&[&item, &validators, &[0x80], &round, &seals]),
                list(&[&item, &validators, &[0x80]]),
            )
        }
        PoaEngine::Qbft => (
            list(&[&item, &validators, &[0xc0], &alloy_rlp::encode(round), &seals]),
            list(&[&item, &validators, &[0xc0], &[0x80], &[0xc0]]),
        ),
    };
    let hash = hash(hashed);
    header.extra_data = extra.into();
    hash
}
