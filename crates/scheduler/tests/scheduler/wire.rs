//! Golden-file tests: `testdata/wire` holds the bytes that other versions write and read. A changed
//! file is an approved change of format. `UPDATE_EXPECT=1` rewrites them.

use alloy_consensus::{
    Eip658Value, Header, Signed, TxEip1559, TxEip2930, TxEip7702, TxEnvelope, TxLegacy,
    transaction::Recovered,
};
use alloy_eips::{
    eip2930::{AccessList, AccessListItem},
    eip4895::Withdrawal,
    eip7702::{Authorization, SignedAuthorization},
};
use alloy_genesis::ChainConfig;
use alloy_primitives::{
    Address, B256, Bytes, Log, LogData, Signature, TxKind, U256, address, b256, hex,
};
use blockraft_ecrecover::SignedHash;
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, AccountEdit, AdmissionId, AdmitBatch, BlockEntry,
    ChainSpec, ClusterOptions, DevelopmentCommand, DevelopmentEntry, DropReason,
    DroppedTransaction, Finality, ForkchoiceEntry, InstantBlockEntry, LogEntry, NamedPayload,
    NewHeadEntry, PartitionSet, PayloadBuild, PayloadEntry, PayloadRequest, PoolRecord, Receipt,
    SlotChange, StateDiff, Transaction, encode_diff, is_named_payload,
};
use blockraft_scheduler::{
    Fence, JobId, NodeStatus, PayloadWork, PoolWork, Request, Response, SubtrieWork, Unit,
    UnitAnswer, UnitId, UnitRefusal, UnitRefusalReply, UnitWork, WireError, signed_hash,
};
use blockraft_txpool::{AdmissionRules, PoolError, Refusal};
use std::{fs, path::PathBuf, sync::Arc};

const ALICE: Address = address!("f39fd6e51aad88f6f4ce6ab8827279cfffb92266");
const CONTRACT: Address = address!("5fbdb2315678afecb367f032d93f642f64180aa3");
const WORD: B256 = b256!("00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff");

#[track_caller]
#[expect(clippy::disallowed_methods, reason = "UPDATE_EXPECT rewrites the golden files")]
fn golden(name: &str, bytes: &[u8]) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("../../testdata/wire")
        .join(format!("{name}.hex"));
    let actual = wrapped_hex(bytes);
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(&path, &actual).unwrap();
    }
    let expected = fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(actual, expected, "{} differs", path.display());
}

fn wrapped_hex(bytes: &[u8]) -> String {
    let lines: Vec<_> = bytes.chunks(50).map(hex::encode).collect();
    lines.join("\n") + "\n"
}

fn sign_transaction<T>(tx: T) -> Transaction
where
    TxEnvelope: From<Signed<T>>,
{
    let signature = Signature::new(U256::from_be_bytes(WORD.0), U256::from(7), true);
    let envelope = TxEnvelope::from(Signed::new_unhashed(tx, signature));
    Arc::new(Recovered::new_unchecked(envelope, ALICE))
}

fn transactions() -> Vec<Transaction> {
    let legacy = TxLegacy {
        chain_id: Some(1337),
        nonce: 0,
        gas_price: 1_000_000_000,
        gas_limit: 21_000,
        to: TxKind::Call(CONTRACT),
        value: U256::from(10).pow(U256::from(18)),
        input: Bytes::new(),
    };
    let access_list =
        AccessList(vec![AccessListItem { address: CONTRACT, storage_keys: vec![WORD] }]);
    let eip2930 = TxEip2930 {
        chain_id: 1337,
        nonce: 1,
        gas_price: 2,
        gas_limit: 30_000,
        to: TxKind::Call(CONTRACT),
        access_list,
        ..TxEip2930::default()
    };
    let eip1559 = TxEip1559 {
        chain_id: 1337,
        nonce: 2,
        gas_limit: 100_000,
        max_fee_per_gas: 3,
        max_priority_fee_per_gas: 1,
        to: TxKind::Create,
        input: Bytes::from_static(&hex!("6000600055")),
        ..TxEip1559::default()
    };
    let authorization = Authorization { chain_id: U256::ZERO, address: CONTRACT, nonce: 4 };
    let eip7702 = TxEip7702 {
        chain_id: 1337,
        nonce: 3,
        gas_limit: 50_000,
        to: ALICE,
        authorization_list: vec![SignedAuthorization::new_unchecked(
            authorization,
            1,
            U256::from(5),
            U256::from(6),
        )],
        ..TxEip7702::default()
    };
    vec![
        sign_transaction(legacy),
        sign_transaction(eip2930),
        sign_transaction(eip1559),
        sign_transaction(eip7702),
    ]
}

fn block() -> BlockEntry {
    let header = Header {
        parent_hash: WORD,
        number: 5,
        timestamp: 1_700_000_000,
        gas_limit: 30_000_000,
        gas_used: 121_000,
        base_fee_per_gas: Some(7),
        withdrawals_root: Some(WORD),
        blob_gas_used: Some(0),
        excess_blob_gas: Some(0),
        parent_beacon_block_root: Some(B256::ZERO),
        requests_hash: Some(WORD),
        extra_data: Bytes::from_static(b"BRFT"),
        ..Header::default()
    };
    let log =
        Log { address: CONTRACT, data: LogData::new_unchecked(vec![WORD], vec![1, 2].into()) };
    let receipt = |status, cumulative_gas_used, logs| Receipt { status, cumulative_gas_used, logs };
    let accounts = vec![
        AccountDiff {
            address: Address::ZERO,
            change: AccountChange::Deleted,
            storage_wiped: true,
            storage: Vec::new(),
        },
        AccountDiff {
            address: CONTRACT,
            change: AccountChange::Unchanged,
            storage_wiped: false,
            storage: vec![
                SlotChange { slot: U256::ZERO, value: U256::from(300) },
                SlotChange { slot: U256::from(1), value: U256::ZERO },
            ],
        },
        AccountDiff {
            address: ALICE,
            change: AccountChange::Set(Account {
                nonce: 2,
                balance: U256::from(1_000_000),
                code_hash: WORD,
            }),
            storage_wiped: false,
            storage: Vec::new(),
        },
    ];
    BlockEntry {
        header,
        transactions: vec![AdmissionId(0), AdmissionId(300)],
        dropped: vec![DroppedTransaction { id: AdmissionId(2), reason: DropReason::Poison }],
        receipts: vec![
            receipt(Eip658Value::Eip658(true), 21_000, vec![log]),
            receipt(Eip658Value::Eip658(false), 121_000, Vec::new()),
        ],
        diff: StateDiff { accounts, codes: vec![Bytes::from_static(&hex!("6001"))] }.into(),
        pool_index: 77,
        subtrie_roots: Bytes::from_static(&hex!("c0")),
        access_list: None,
    }
}

/// Returns the pool errors of the first golden file, so that no encoding can change unnoticed.
fn pool_errors() -> Vec<PoolError> {
    let n = U256::from;
    vec![
        PoolError::Oversized { size: 131_073, limit: 131_072 },
        PoolError::TooShort,
        PoolError::Rlp("expected input list".to_owned()),
        PoolError::UnknownType,
        PoolError::UnsupportedType { tx_type: 3 },
        PoolError::TypeBeforeFork { tx_type: 4, fork: "Prague".to_owned() },
        PoolError::Unprotected,
        PoolError::ChainId { have: 1, want: 1337 },
        PoolError::Signature,
        PoolError::InitCode { size: 49_153, limit: 49_152 },
        PoolError::GasCap { cap: 16_777_216, gas: 16_777_217 },
        PoolError::BlockGasLimit,
        PoolError::TipAboveFeeCap,
        PoolError::NonceMax,
        PoolError::IntrinsicGas { gas: 20_999, needed: 21_000 },
        PoolError::FloorGas { gas: 21_000, needed: 21_400 },
        PoolError::NoAuthorization,
        PoolError::AlreadyKnown,
        PoolError::NonceTooLow { next: 5, nonce: 4 },
        PoolError::NonceTooHigh { nonce: 70, gapped: 5 },
        PoolError::Funds { balance: n(1), cost: n(2) },
        PoolError::QueuedFunds { balance: n(1), queued: n(2), cost: n(3) },
        PoolError::BumpedFunds { balance: n(1), queued: n(2), bump: n(3) },
        PoolError::ReplacementUnderpriced,
        PoolError::AccountLimit { pooled: 16_384 },
        PoolError::PoolFull,
    ]
}

/// The pool errors that were added after the first golden file.
fn more_pool_errors() -> Vec<PoolError> {
    let cost = U256::from(5);
    vec![PoolError::FeeVeryHigh, PoolError::TipVeryHigh, PoolError::Unpayable { cost }]
}

fn payload() -> PayloadEntry {
    let BlockEntry { header, receipts, diff, .. } = block();
    let withdrawal = Withdrawal { index: 1, validator_index: 2, address: ALICE, amount: 3 };
    let transactions = transactions();
    let diff = Arc::unwrap_or_clone(diff);
    PayloadEntry {
        ommers: Vec::new(),
        header,
        transactions,
        withdrawals: Some(vec![withdrawal]),
        receipts,
        diff,
        access_list: None,
    }
}

/// Returns [`block`] with a block access list, as from Amsterdam on.
fn amsterdam_block() -> BlockEntry {
    BlockEntry { access_list: Some(ACCESS_LIST), ..block() }
}

fn amsterdam_payload() -> PayloadEntry {
    PayloadEntry { access_list: Some(ACCESS_LIST), ..payload() }
}

/// An encoded block access list, which the log treats as opaque bytes.
const ACCESS_LIST: Bytes = Bytes::from_static(&hex!("c20102"));

fn forkchoice() -> ForkchoiceEntry {
    let [from, hash, safe] = [0x11, 0x22, 0x33].map(B256::repeat_byte);
    ForkchoiceEntry { from, number: 300, hash, safe, finalized: B256::ZERO }
}

fn named_payload(access_list: Option<Bytes>) -> NamedPayload {
    let block = Bytes::from_static(&hex!("c3010203"));
    NamedPayload { hash: WORD, parent: B256::repeat_byte(0x11), number: 300, block, access_list }
}

fn new_head() -> NewHeadEntry {
    let [from, ancestor, safe] = [0x11, 0x22, 0x33].map(B256::repeat_byte);
    let request = PayloadRequest {
        timestamp: 1_700_000_000,
        prev_randao: WORD,
        fee_recipient: ALICE,
        withdrawals: Some(Vec::new()),
        parent_beacon_block_root: Some(WORD),
        slot_number: None,
        target_gas_limit: None,
    };
    NewHeadEntry {
        from,
        number: 300,
        ancestor,
        payloads: vec![Arc::new(payload()), Arc::new(amsterdam_payload())],
        finality: Finality { safe, finalized: B256::ZERO },
        build: Some(PayloadBuild { parent: WORD, request }),
    }
}

/// An absent field is encoded differently from an empty one.
#[test]
fn build_request_round_trips_with_hardfork_specific_fields() {
    let build = new_head().build.unwrap();
    let amsterdam = PayloadRequest {
        withdrawals: None,
        slot_number: Some(0),
        target_gas_limit: Some(1),
        ..build.request
    };
    for request in [build.request, amsterdam] {
        let build = Some(PayloadBuild { parent: WORD, request });
        let entry = NewHeadEntry { payloads: Vec::new(), build, ..new_head() };
        let entry = LogEntry::NewHead(Box::new(entry));
        assert_eq!(LogEntry::decode(&entry.encode()), Ok(entry));
    }
}

#[test]
fn raft_entry_with_an_engine_payload_is_identified_from_its_prefix() {
    let named = LogEntry::NamedPayload(Box::new(named_payload(None)));
    assert!(is_named_payload(&named.encode()[..2]));
    assert!(!is_named_payload(&LogEntry::Forkchoice(forkchoice()).encode()));
}

fn development() -> DevelopmentEntry {
    let edit = AccountEdit {
        address: ALICE,
        nonce: Some(3),
        balance: Some(U256::from(1_000_000)),
        earned: U256::from(7),
        code: Some(Bytes::from_static(&hex!("6001"))),
        storage: vec![(U256::ZERO, U256::from(300))],
        keeps_storage: false,
    };
    DevelopmentEntry { now_ms: 1_700_000_000_000, command: DevelopmentCommand::Edit(vec![edit]) }
}

/// An absent list of withdrawals is encoded differently from an empty one.
#[test]
fn withdrawals_of_a_payload_may_be_absent() {
    for withdrawals in [None, Some(Vec::new())] {
        let entry = LogEntry::Payload(Box::new(PayloadEntry { withdrawals, ..payload() }));
        assert_eq!(LogEntry::decode(&entry.encode()), Ok(entry));
    }
}

fn instant_block(block: BlockEntry) -> LogEntry {
    let batch = AdmitBatch { transactions: transactions() };
    LogEntry::InstantBlock(Box::new(InstantBlockEntry { batch, block }))
}

#[test]
fn log_entry_encoding_is_stable() {
    for (name, entry) in [
        ("entry_admit", LogEntry::Admit(AdmitBatch { transactions: transactions() })),
        ("entry_admit_empty", LogEntry::Admit(AdmitBatch::default())),
        ("entry_block", LogEntry::Block(Box::new(block()))),
        ("entry_instant_block", instant_block(block())),
        ("entry_instant_block_amsterdam", instant_block(amsterdam_block())),
        ("entry_payload", LogEntry::Payload(Box::new(payload()))),
        ("entry_forkchoice", LogEntry::Forkchoice(forkchoice())),
        ("entry_block_amsterdam", LogEntry::Block(Box::new(amsterdam_block()))),
        ("entry_payload_amsterdam", LogEntry::Payload(Box::new(amsterdam_payload()))),
        ("entry_named_payload", LogEntry::NamedPayload(Box::new(named_payload(None)))),
        (
            "entry_named_payload_amsterdam",
            LogEntry::NamedPayload(Box::new(named_payload(Some(ACCESS_LIST)))),
        ),
        ("entry_new_head", LogEntry::NewHead(Box::new(new_head()))),
        ("entry_development", LogEntry::Development(Box::new(development()))),
    ] {
        let bytes = entry.encode();
        golden(name, &bytes);
        assert_eq!(LogEntry::decode(&bytes), Ok(entry), "{name}");
    }
}

#[test]
fn pool_record_encoding_is_stable() {
    for (name, replaced_at, place) in [
        ("pool_record", None, None),
        ("pool_record_replaced", Some(9), None),
        ("pool_record_with_place", None, Some(AdmissionId(0))),
    ] {
        let transaction = transactions().remove(0);
        let record =
            PoolRecord { id: AdmissionId(3), admitted_at: 8, replaced_at, transaction, place };
        let bytes = record.encode();
        golden(name, &bytes);
        assert_eq!(PoolRecord::decode(&bytes), Ok(record), "{name}");
    }
}

fn unit() -> Unit {
    let fence = Fence { cluster: WORD, term: 4, leader: 1, height: 501, parent: WORD, epoch: 2 };
    Unit {
        id: UnitId { fence, job: JobId(77), share: 3, attempt: 2 },
        work: UnitWork::Pool(PoolWork {
            timestamp: 1_700_000_000,
            fee_recipient: CONTRACT,
            gas_limit: 30_000_000,
            pool_index: 999,
            transactions: vec![AdmissionId(5), AdmissionId(70_000)],
        }),
    }
}

fn payload_unit() -> Unit {
    let header = Arc::new(block().header);
    Unit { work: UnitWork::Payload(PayloadWork { header, transactions: transactions() }), ..unit() }
}

fn unit_refusals() -> Vec<UnitRefusal> {
    vec![
        UnitRefusal::Cluster { expected: WORD },
        UnitRefusal::Term { known: 5 },
        UnitRefusal::Leader { known: 2 },
        UnitRefusal::Epoch { known: 3 },
        UnitRefusal::Lagging { height: 499, applied: 900 },
        UnitRefusal::Passed { height: 501 },
        UnitRefusal::Parent { got: WORD },
        UnitRefusal::Transaction { id: AdmissionId(5) },
        UnitRefusal::Busy,
        UnitRefusal::Failed,
    ]
}

fn subtrie_unit() -> Unit {
    let diff = block().diff;
    let partitions = PartitionSet::from_iter([0, 7, 255]);
    let work = UnitWork::Subtries(SubtrieWork { partitions, changes: encode_diff(&diff) });
    Unit { work, ..unit() }
}

#[test]
fn encoding_of_execution_task_rejections_is_stable() {
    let mut all = Vec::new();
    for refusal in unit_refusals() {
        let refused = UnitRefusalReply { echo: unit().id, executor: 3, refusal };
        let bytes = Response::NotExecuted(refused.clone()).encode();
        assert_eq!(Response::decode(&bytes), Ok(Response::NotExecuted(refused)));
        all.extend_from_slice(&bytes);
    }
    golden("response_not_executed", &all);
}

fn signed_hashes() -> Vec<SignedHash> {
    let spec = ChainSpec::new(&ChainConfig::default()).unwrap();
    let rules = AdmissionRules::at(&spec, &Header::default(), &ClusterOptions::default());
    transactions().iter().map(|tx| signed_hash(tx.inner(), &rules).unwrap()).collect()
}

#[test]
fn peer_request_encoding_is_stable() {
    for (name, request) in [
        ("request_submit", Request::Submit(AdmitBatch { transactions: transactions() })),
        ("request_status", Request::Status),
        ("request_propose", Request::Propose(LogEntry::Forkchoice(forkchoice()).encode())),
        ("request_execute", Request::Work(unit())),
        ("request_execute_given", Request::Work(payload_unit())),
        ("request_hash", Request::Work(subtrie_unit())),
        ("request_recover", Request::Recover(signed_hashes())),
        ("request_barrier", Request::Barrier),
        ("request_fetch_payload", Request::FetchPayload(WORD)),
    ] {
        let bytes = request.encode();
        golden(name, &bytes);
        assert_eq!(Request::decode(&bytes), Ok(request), "{name}");
    }
}

#[test]
fn peer_response_encoding_is_stable() {
    let mut verdicts = vec![Ok(())];
    verdicts.extend(pool_errors().into_iter().map(Err));
    let more = more_pool_errors().into_iter().map(Err).collect();
    let below = vec![Err(PoolError::BelowBaseFee { fee_cap: 6, base_fee: 7 })];
    let status = NodeStatus {
        node: 2,
        term: 4,
        leader: Some(1),
        applied_index: 1000,
        head_number: 500,
        head_hash: WORD,
    };
    for (name, response) in [
        ("response_verdicts", Response::Verdicts(verdicts)),
        ("response_verdicts_of_fees", Response::Verdicts(more)),
        ("response_verdicts_of_base_fee", Response::Verdicts(below)),
        ("response_not_leader", Response::Refused(Refusal::NotLeader { leader: Some(3) })),
        ("response_no_leader", Response::Refused(Refusal::NotLeader { leader: None })),
        ("response_queue_full", Response::Refused(Refusal::QueueFull)),
        ("response_state_read", Response::Refused(Refusal::StateRead)),
        ("response_batch_too_large", Response::Refused(Refusal::BatchTooLarge)),
        ("response_outcome_unknown", Response::Refused(Refusal::OutcomeUnknown)),
        ("response_status", Response::Status(status)),
        ("response_proposed", Response::Proposed { accepted: true }),
        ("response_recovered", Response::Recovered(vec![Some(ALICE), None])),
        ("response_reached", Response::Reached { index: 1000 }),
        ("response_no_payload", Response::Payload(None)),
        ("response_payload", Response::Payload(Some(named_payload(Some(ACCESS_LIST))))),
        (
            "response_executed",
            Response::Executed(UnitAnswer {
                echo: unit().id,
                executor: 3,
                run_us: 1_234,
                result: Bytes::from_static(&[2, 0xc0]),
            }),
        ),
        (
            "response_hashed",
            Response::Hashed(UnitAnswer {
                echo: unit().id,
                executor: 3,
                run_us: 1_234,
                result: Bytes::from_static(&hex!("c0")),
            }),
        ),
    ] {
        let bytes = response.encode();
        golden(name, &bytes);
        assert_eq!(Response::decode(&bytes), Ok(response), "{name}");
    }
}

#[test]
fn unrecognised_bytes_are_rejected_as_messages() {
    let request = |bytes: &[u8]| Request::decode(bytes).unwrap_err();
    let response = |bytes: &[u8]| Response::decode(bytes).unwrap_err();
    assert_eq!(request(&[]), WireError::TooShort);
    assert_eq!(request(&[2]), WireError::TooShort);
    assert_eq!(request(b"GET / HTTP/1.1"), WireError::Version { got: b'G' });
    assert_eq!(request(&[2, 3]), WireError::Kind { got: 3 });
    assert_eq!(request(&[2, 2, 0]), WireError::LeftOver { left: 1 });
    assert_eq!(
        request(&[2, 1, 0, 0]).to_string(),
        "malformed batch: malformed log entry: bytes left over"
    );
    // A forwarded entry must decode, and must be of a kind that another node may propose.
    assert_eq!(
        request(&[2, 16, 0xff]).to_string(),
        "malformed batch: log entry version 255 is not supported, the newest is 4"
    );
    let admit = AdmitBatch { transactions: transactions() }.encode_entry();
    assert_eq!(request(&[&[2, 16][..], &admit].concat()), WireError::Entry);
    assert_eq!(response(&[2, 1]), WireError::Kind { got: 1 });
    assert_eq!(response(&[2, 4, 1, 9]), WireError::LeftOver { left: 1 });
    assert!(matches!(response(&[2, 4, 99]), WireError::Payload(_)));
    // A length of 2^63 verdicts is refused without allocating memory for them.
    let endless = [&[2, 3][..], &[0xff; 9], &[0x01]].concat();
    assert!(matches!(response(&endless), WireError::Payload(_)));
}

/// No proper prefix of a message decodes.
#[test]
fn truncated_messages_are_refused() {
    let bytes = Request::Submit(AdmitBatch { transactions: transactions() }).encode();
    for len in 0..bytes.len() {
        assert!(Request::decode(&bytes[..len]).is_err(), "{len}");
    }
    let verdicts = pool_errors().into_iter().map(Err).collect();
    let bytes = Response::Verdicts(verdicts).encode();
    for len in 0..bytes.len() {
        assert!(Response::decode(&bytes[..len]).is_err(), "{len}");
    }
    let bytes = LogEntry::Block(Box::new(block())).encode();
    for len in 0..bytes.len() {
        assert!(LogEntry::decode(&bytes[..len]).is_err(), "{len}");
    }
}
