//! Tests of the log encoding of transactions: it is barely larger than the raw bytes, and it
//! round-trips.

use alloy_consensus::{Eip658Value, Header, Signed, TxEip1559, TxEnvelope, transaction::Recovered};
use alloy_eips::Encodable2718;
use alloy_primitives::{Address, B256, Bytes, Log, LogData, Signature, TxKind, U256, keccak256};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, BlockLogEntry, DroppedTransaction, LogEntry,
    PoolAdmissionId, Receipt, SlotChange, StateDiff, StoredClusterSettings, Transaction,
    TransactionDropReason, TxAdmissionBatch,
};
use std::sync::Arc;

const TX_COUNT: u64 = 1_000;

fn derived_word(label: &str, index: u64) -> B256 {
    keccak256([label.as_bytes(), &index.to_be_bytes()].concat())
}

fn derived_address(label: &str, index: u64) -> Address {
    Address::from_word(derived_word(label, index))
}

/// Returns a transaction with realistic field lengths, as wallets sign them.
fn transaction(index: u64, sender: Address, to: Address, input: Vec<u8>) -> Transaction {
    let tx = TxEip1559 {
        chain_id: 1337,
        nonce: 1_000 + index,
        gas_limit: 21_000,
        max_fee_per_gas: 100_000_000_000,
        max_priority_fee_per_gas: 1_000_000_000,
        to: TxKind::Call(to),
        value: U256::from(1),
        access_list: Default::default(),
        input: input.into(),
    };
    let [r, s] =
        [derived_word("r", index), derived_word("s", index)].map(|w| U256::from_be_bytes(w.0));
    let envelope = TxEnvelope::from(Signed::new_unhashed(tx, Signature::new(r, s, true)));
    Arc::new(Recovered::new_unchecked(envelope, sender))
}

fn account_diff(
    address: Address,
    nonce: u64,
    balance: u128,
    code: bool,
    slots: Vec<SlotChange>,
) -> AccountDiff {
    let mut account = Account { nonce, balance: U256::from(balance), ..Account::default() };
    if code {
        account.code_hash = B256::repeat_byte(9);
    }
    let change = AccountChange::Set(account);
    AccountDiff { address, change, storage_wiped: false, storage: slots }
}

fn log(address: Address, topics: Vec<B256>, data: Vec<u8>) -> Log {
    Log { address, data: LogData::new_unchecked(topics, data.into()) }
}

fn abi_word(value: u128) -> Vec<u8> {
    U256::from(value).to_be_bytes_vec()
}

struct SampleBlockWorkload {
    transactions: Vec<Transaction>,
    accounts: Vec<AccountDiff>,
    logs: Vec<Vec<Log>>,
}

impl SampleBlockWorkload {
    fn new(calls: impl Iterator<Item = (Transaction, Vec<AccountDiff>, Vec<Log>)>) -> Self {
        let mut transactions = Vec::new();
        let mut accounts = Vec::new();
        let mut logs = Vec::new();
        for (tx, changed, logged) in calls {
            accounts.push(account_diff(
                tx.signer(),
                1_001,
                5_000_000_000_000_000_000,
                false,
                Vec::new(),
            ));
            accounts.extend(changed);
            transactions.push(tx);
            logs.push(logged);
        }
        accounts.sort_by_key(|a| a.address);
        accounts.dedup_by(|later, first| {
            let same = later.address == first.address;
            if same {
                first.storage.append(&mut later.storage);
            }
            same
        });
        for account in &mut accounts {
            account.storage.sort_by_key(|change| change.slot);
            account.storage.dedup_by_key(|change| change.slot);
        }
        Self { transactions, accounts, logs }
    }

    fn raw_bytes(&self) -> usize {
        self.transactions.iter().map(|tx| tx.encode_2718_len()).sum()
    }

    fn entries(&self) -> [LogEntry; 2] {
        let mut cumulative_gas_used = 0;
        let receipts = self.logs.iter().enumerate().map(|(index, logs)| {
            cumulative_gas_used += 21_000 + 12 * (index as u64 % 2);
            let status = Eip658Value::Eip658(true);
            Receipt { status, cumulative_gas_used, logs: logs.clone() }
        });
        let block = BlockLogEntry {
            header: Header { number: 7, ..Header::default() },
            transactions: (0..TX_COUNT).map(|i| PoolAdmissionId(10_000 + i)).collect(),
            dropped_transactions: Vec::new(),
            receipts: receipts.collect(),
            diff: StateDiff { accounts: self.accounts.clone(), codes: Vec::new() }.into(),
            pool_log_index: 88,
            legacy_subtrie_roots: Bytes::new(),
            access_list: None,
        };
        let batch = TxAdmissionBatch { transactions: self.transactions.clone() };
        [LogEntry::Admit(batch), LogEntry::Block(Box::new(block))]
    }
}

fn transfers(senders: u64) -> SampleBlockWorkload {
    SampleBlockWorkload::new((0..TX_COUNT).map(|i| {
        let from = derived_address("sender", i % senders);
        let to = derived_address("receiver", i);
        (
            transaction(i, from, to, Vec::new()),
            vec![account_diff(to, 0, 1, false, Vec::new())],
            Vec::new(),
        )
    }))
}

fn token_transfers(senders: u64) -> SampleBlockWorkload {
    let token = derived_address("token", 0);
    SampleBlockWorkload::new((0..TX_COUNT).map(|i| {
        let from = derived_address("sender", i % senders);
        let to = derived_address("receiver", i);
        let input =
            [&derived_word("selector", 0)[..4], &to.into_word()[..], &abi_word(1_000)].concat();
        let slots = [("from", i % senders), ("to", i)].map(|(label, holder)| SlotChange {
            slot: derived_word(label, holder).into(),
            value: U256::from(1_000_000_000_000_000_000u128),
        });
        let topics = vec![derived_word("Transfer", 0), from.into_word(), to.into_word()];
        let logs = vec![log(token, topics, abi_word(1_000))];
        (
            transaction(i, from, token, input),
            vec![account_diff(token, 1, 0, true, slots.to_vec())],
            logs,
        )
    }))
}

/// Returns a workload like Uniswap V3 swaps: two token transfers and a pool of its own.
fn swaps(senders: u64) -> SampleBlockWorkload {
    SampleBlockWorkload::new((0..TX_COUNT).map(|i| {
        let from = derived_address("sender", i % senders);
        let pool = derived_address("pool", i);
        let router = derived_address("router", 0);
        let amounts = [1_000_000_000_000_000_000, 999_000_000_000_000_000];
        let mut input = derived_word("selector", 0)[..4].to_vec();
        for word in
            [derived_address("token", 0), derived_address("token", 1), from].map(|a| a.into_word())
        {
            input.extend_from_slice(word.as_slice());
        }
        for value in [3_000, 1_700_000_000, amounts[0], 1, 0] {
            input.extend(abi_word(value));
        }
        let mut logs = Vec::new();
        let mut changed = Vec::new();
        for (n, amount) in amounts.into_iter().enumerate() {
            let token = derived_address("token", n as u64);
            let pair = [from.into_word(), pool.into_word()];
            let topics = vec![derived_word("Transfer", 0), pair[n], pair[1 - n]];
            logs.push(log(token, topics, abi_word(amount)));
            let slots = ["from", "to"].map(|label| SlotChange {
                slot: derived_word(label, 2 * i + n as u64).into(),
                value: U256::from(amount),
            });
            changed.push(account_diff(token, 1, 0, true, slots.to_vec()));
        }
        let price: U256 = U256::from_be_bytes(derived_word("price", i).0) >> 96;
        let mut data = [amounts[0], amounts[1]].map(abi_word).concat();
        data.extend(price.to_be_bytes_vec());
        data.extend([5_000_000_000_000_000_000, 0].map(abi_word).concat());
        let topics = vec![derived_word("Swap", 0), router.into_word(), from.into_word()];
        logs.push(log(pool, topics, data));
        let slots = (0..4).map(|slot| SlotChange { slot: U256::from(slot), value: price });
        changed.push(account_diff(pool, 1, 0, true, slots.collect()));
        (transaction(i, from, router, input), changed, logs)
    }))
}

#[test]
fn log_entries_add_little_overhead_to_raw_transactions() {
    // Measure the worst case, with one sender per transaction, and a case that is common under
    // load.
    for (name, workload, limit) in [
        ("transfer", transfers(TX_COUNT), 1.8),
        ("ERC-20 transfer", token_transfers(TX_COUNT), 2.8),
        ("swap", swaps(TX_COUNT), 3.8),
        ("transfer of few", transfers(20), 1.5),
        ("ERC-20 transfer of few", token_transfers(20), 2.2),
        ("swap of few", swaps(20), 3.0),
    ] {
        let entries = workload.entries();
        let bytes: Vec<usize> = entries.iter().map(|entry| entry.encode().len()).collect();
        let ratio = bytes.iter().sum::<usize>() as f64 / workload.raw_bytes() as f64;
        println!("{name}: {bytes:?} of {}, {ratio:.2}", workload.raw_bytes());
        assert!(ratio <= limit, "{name}: {ratio:.2} times the raw bytes, at most {limit}");
        for entry in entries {
            assert_eq!(LogEntry::decode(&entry.encode()), Ok(entry), "{name}");
        }
    }
}

/// Values that no current block contains must still round-trip.
#[test]
fn unusual_blocks_round_trip_through_the_log_encoding() {
    let receipt = |status, cumulative_gas_used, logs| Receipt { status, cumulative_gas_used, logs };
    let root = Eip658Value::PostState(B256::ZERO);
    let odd = log(Address::ZERO, vec![B256::ZERO; 4], vec![0; 33]);
    let long = log(Address::repeat_byte(1), Vec::new(), vec![7; 64]);
    let deleted = AccountDiff {
        address: Address::ZERO,
        change: AccountChange::Deleted,
        storage_wiped: true,
        storage: Vec::new(),
    };
    let block = BlockLogEntry {
        header: Header::default(),
        transactions: [9, 3, 4, 5, u64::MAX, 0].map(PoolAdmissionId).to_vec(),
        dropped_transactions: vec![DroppedTransaction {
            admission_id: PoolAdmissionId(8),
            reason: TransactionDropReason::Invalid,
        }],
        receipts: vec![
            receipt(root, 0, Vec::new()),
            receipt(root, 0, vec![odd.clone(); 31]),
            receipt(Eip658Value::Eip658(false), 7, vec![long; 32]),
            receipt(Eip658Value::Eip658(true), u64::MAX, vec![odd; 30]),
            receipt(Eip658Value::Eip658(true), 5, Vec::new()),
        ],
        diff: StateDiff { accounts: vec![deleted], codes: vec![Bytes::new(), vec![0; 3].into()] }
            .into(),
        pool_log_index: u64::MAX,
        legacy_subtrie_roots: Bytes::from_static(&[1, 2, 3]),
        access_list: None,
    };
    let entry = LogEntry::Block(Box::new(block));
    let bytes = entry.encode();
    assert_eq!(LogEntry::decode(&bytes).unwrap(), entry);
    for length in 0..bytes.len() {
        assert!(LogEntry::decode(&bytes[..length]).is_err(), "cut to {length}");
    }
}

#[test]
fn encoding_of_upstream_sync_and_poa_settings_is_stable() {
    let hash = format!("0x{}", "11".repeat(32));
    let account = format!("0x{}", "22".repeat(20));
    for content in [
        r#"{"source":"follow"}"#.to_owned(),
        r#"{"source":{"variant":[3,["noSystemCalls","optionalBeaconRoot","timedTransitions"]]}}"#
            .to_owned(),
        r#"{"source":{"variant":[3,["zeroBlobFee","proposerCoinbase","noIbftReward"]]}}"#
            .to_owned(),
        r#"{"source":{"transitions":[{"engine":"qbft","values":{"block":9,"blockreward":"5"}}]}}"#
            .to_owned(),
        format!(r#"{{"source":{{"takeOver":{{"number":9,"hash":"{hash}"}}}}}}"#),
        r#"{"change":{"hardfork":{"key":"osakaTime","time":5},"freeGas":true}}"#.to_owned(),
        format!(
            r#"{{"change":{{"senders":{{"edit":{{"add":["{account}"],"remove":[]}}}},"deployers":"any"}}}}"#
        ),
    ] {
        let bytes = format!("\x04\x05{{\"after\":7,\"content\":{content}}}");
        let entry = LogEntry::decode(bytes.as_bytes()).unwrap();
        assert_eq!(String::from_utf8_lossy(&entry.encode()), bytes);
    }
}

#[test]
fn encoding_of_client_specific_consensus_rules_is_stable() {
    let foreign = r#"{"variants":{"3":["noSystemCalls"]},"transitions":[{"engine":"","values":{"block":9}}]}"#;
    let json = format!(r#"{{"index":7,"changes":[],"foreign":{foreign}}}"#);
    let record: StoredClusterSettings = serde_json::from_str(&json).unwrap();
    assert_eq!(serde_json::to_string(&record).unwrap(), json);
}
