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
    Account, AccountChange, AccountDiff, AccountEdit, BlockLogEntry, ChainSpec, ClusterOptions,
    DevCommandLogEntry, DevelopmentCommand, DevelopmentControlChange, DroppedTransaction,
    ExecutedPayloadLogEntry, FinalityHashes, ForkchoiceEntry, InstantBlockLogEntry, LoadId,
    LoadedAccountsLocation, LoadedBlock, LogEntry, NewHeadLogEntry, PayloadBuildAttributes,
    PayloadBuildRequest, PoolAdmissionId, PoolTransactionRecord, Receipt, SlotChange, StateDiff,
    StateDumpBlock, SubmittedPayload, Transaction, TransactionDropReason, TxAdmissionBatch,
    is_submitted_payload_entry,
};
use blockraft_replica::{PeerMessageError, PeerRequest, PeerResponse};
use blockraft_scheduler::{
    ExecutionJobId, PayloadExecutionTask, PoolExecutionTask, RefusedWorkUnit, WorkUnit,
    WorkUnitFencingToken, WorkUnitId, WorkUnitRefusal, WorkUnitResult, WorkUnitTask,
    sender_recovery_input,
};
use blockraft_txpool::{PoolError, TxAdmissionRules, TxBatchRefusal};
use std::{fs, path::PathBuf, sync::Arc};

const ALICE: Address = address!("f39fd6e51aad88f6f4ce6ab8827279cfffb92266");
const CONTRACT: Address = address!("5fbdb2315678afecb367f032d93f642f64180aa3");
const WORD: B256 = b256!("00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff");

#[track_caller]
#[expect(clippy::disallowed_methods, reason = "UPDATE_EXPECT rewrites the golden files")]
fn assert_golden(name: &str, bytes: &[u8]) {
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

fn block() -> BlockLogEntry {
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
    BlockLogEntry {
        header,
        transactions: vec![PoolAdmissionId(0), PoolAdmissionId(300)],
        dropped_transactions: vec![DroppedTransaction {
            admission_id: PoolAdmissionId(2),
            reason: TransactionDropReason::Poison,
        }],
        receipts: vec![
            receipt(Eip658Value::Eip658(true), 21_000, vec![log]),
            receipt(Eip658Value::Eip658(false), 121_000, Vec::new()),
        ],
        diff: StateDiff { accounts, codes: vec![Bytes::from_static(&hex!("6001"))] }.into(),
        pool_log_index: 77,
        legacy_subtrie_roots: Bytes::from_static(&hex!("c0")),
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

fn payload() -> ExecutedPayloadLogEntry {
    let BlockLogEntry { header, receipts, diff, .. } = block();
    let withdrawal = Withdrawal { index: 1, validator_index: 2, address: ALICE, amount: 3 };
    let transactions = transactions();
    let diff = Arc::unwrap_or_clone(diff);
    ExecutedPayloadLogEntry {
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
fn amsterdam_block() -> BlockLogEntry {
    BlockLogEntry { access_list: Some(ACCESS_LIST), ..block() }
}

fn amsterdam_payload() -> ExecutedPayloadLogEntry {
    ExecutedPayloadLogEntry { access_list: Some(ACCESS_LIST), ..payload() }
}

/// An encoded block access list, which the log treats as opaque bytes.
const ACCESS_LIST: Bytes = Bytes::from_static(&hex!("c20102"));

fn forkchoice() -> ForkchoiceEntry {
    let [expected_head, head_hash, safe] = [0x11, 0x22, 0x33].map(B256::repeat_byte);
    ForkchoiceEntry { expected_head, head_number: 300, head_hash, safe, finalized: B256::ZERO }
}

fn named_payload(access_list: Option<Bytes>) -> SubmittedPayload {
    let block_rlp = Bytes::from_static(&hex!("c3010203"));
    SubmittedPayload {
        hash: WORD,
        parent_hash: B256::repeat_byte(0x11),
        number: 300,
        block_rlp,
        access_list,
    }
}

fn new_head() -> NewHeadLogEntry {
    let [expected_head, ancestor_hash, safe] = [0x11, 0x22, 0x33].map(B256::repeat_byte);
    let attributes = PayloadBuildAttributes {
        timestamp: 1_700_000_000,
        prev_randao: WORD,
        fee_recipient: ALICE,
        withdrawals: Some(Vec::new()),
        parent_beacon_block_root: Some(WORD),
        slot_number: None,
        target_gas_limit: None,
    };
    NewHeadLogEntry {
        expected_head,
        ancestor_number: 300,
        ancestor_hash,
        payloads: vec![Arc::new(payload()), Arc::new(amsterdam_payload())],
        finality: FinalityHashes { safe, finalized: B256::ZERO },
        build_request: Some(PayloadBuildRequest { parent: WORD, attributes }),
    }
}

/// An absent field is encoded differently from an empty one.
#[test]
fn build_request_round_trips_with_hardfork_specific_fields() {
    let build_request = new_head().build_request.unwrap();
    let amsterdam = PayloadBuildAttributes {
        withdrawals: None,
        slot_number: Some(0),
        target_gas_limit: Some(1),
        ..build_request.attributes
    };
    for attributes in [build_request.attributes, amsterdam] {
        let build_request = Some(PayloadBuildRequest { parent: WORD, attributes });
        let entry = NewHeadLogEntry { payloads: Vec::new(), build_request, ..new_head() };
        let entry = LogEntry::NewHead(Box::new(entry));
        assert_eq!(LogEntry::decode(&entry.encode()), Ok(entry));
    }
}

#[test]
fn raft_entry_with_an_engine_payload_is_identified_from_its_prefix() {
    let named = LogEntry::SubmittedPayload(Box::new(named_payload(None)));
    assert!(is_submitted_payload_entry(&named.encode()[..2]));
    assert!(!is_submitted_payload_entry(&LogEntry::Forkchoice(forkchoice()).encode()));
}

fn development() -> DevCommandLogEntry {
    let edit = AccountEdit {
        address: ALICE,
        nonce: Some(3),
        balance: Some(U256::from(1_000_000)),
        earned: U256::from(7),
        code: Some(Bytes::from_static(&hex!("6001"))),
        storage: vec![(U256::ZERO, U256::from(300))],
        keeps_storage: false,
        is_destroyed: false,
    };
    DevCommandLogEntry { now_ms: 1_700_000_000_000, command: DevelopmentCommand::Edit(vec![edit]) }
}

#[test]
fn encoding_of_the_commands_of_a_load_is_stable() {
    use LoadedAccountsLocation::{Edits, Missing, State};
    let edits = vec![AccountEdit { address: ALICE, nonce: Some(3), ..AccountEdit::default() }];
    let block = StateDumpBlock {
        header: Header::default(),
        transactions: Bytes::from_static(&[1]),
        receipts: Bytes::from_static(&[2]),
        edits: edits.clone(),
    };
    let blocks = [None, Some(Missing), Some(Edits), Some(State)].map(|mark| LoadedBlock {
        block: block.clone(),
        mark,
        staged: vec![WORD],
    });
    let load = LoadId { member: 2, process: [3; 8].into(), nonce: [4; 8].into() };
    let command = Box::new(DevelopmentCommand::Mine { blocks: 5, interval: Some(0) });

    for (name, command) in [
        ("entry_begin_load", DevelopmentCommand::BeginLoad),
        ("entry_stage_accounts", DevelopmentCommand::StageAccounts { id: WORD, edits }),
        ("entry_load_blocks", DevelopmentCommand::LoadBlocks(blocks.to_vec())),
        ("entry_end_load", DevelopmentCommand::EndLoad),
        ("entry_acquire_load_lease", DevelopmentCommand::AcquireLoadLease(load)),
        ("entry_renew_load_lease", DevelopmentCommand::RenewLoadLease(load)),
        ("entry_with_load_lease", DevelopmentCommand::WithLoadLease { load, command }),
        ("entry_release_load_lease", DevelopmentCommand::ReleaseLoadLease(load)),
        ("entry_expire_load_lease", DevelopmentCommand::ExpireLoadLease { renewal_index: 9 }),
        ("entry_rollback_to", DevelopmentCommand::RollbackTo { number: 9 }),
        ("entry_load_accounts", DevelopmentCommand::LoadAccounts(Vec::new())),
        (
            "entry_pause_instant_blocks",
            DevelopmentCommand::Set(DevelopmentControlChange::PauseInstantBlocks),
        ),
    ] {
        let entry = LogEntry::Development(Box::new(DevCommandLogEntry { now_ms: 7, command }));
        let bytes = entry.encode();
        assert_golden(name, &bytes);
        assert_eq!(LogEntry::decode(&bytes), Ok(entry), "{name}");
    }
}

/// An absent list of withdrawals is encoded differently from an empty one.
#[test]
fn withdrawals_of_a_payload_may_be_absent() {
    for withdrawals in [None, Some(Vec::new())] {
        let entry =
            LogEntry::Payload(Box::new(ExecutedPayloadLogEntry { withdrawals, ..payload() }));
        assert_eq!(LogEntry::decode(&entry.encode()), Ok(entry));
    }
}

fn instant_block(block: BlockLogEntry) -> LogEntry {
    let tx_batch = TxAdmissionBatch { transactions: transactions() };
    LogEntry::InstantBlock(Box::new(InstantBlockLogEntry { tx_batch, block }))
}

#[test]
fn log_entry_encoding_is_stable() {
    for (name, entry) in [
        ("entry_admit", LogEntry::Admit(TxAdmissionBatch { transactions: transactions() })),
        ("entry_admit_empty", LogEntry::Admit(TxAdmissionBatch::default())),
        ("entry_block", LogEntry::Block(Box::new(block()))),
        ("entry_instant_block", instant_block(block())),
        ("entry_instant_block_amsterdam", instant_block(amsterdam_block())),
        ("entry_payload", LogEntry::Payload(Box::new(payload()))),
        ("entry_forkchoice", LogEntry::Forkchoice(forkchoice())),
        ("entry_block_amsterdam", LogEntry::Block(Box::new(amsterdam_block()))),
        ("entry_payload_amsterdam", LogEntry::Payload(Box::new(amsterdam_payload()))),
        ("entry_named_payload", LogEntry::SubmittedPayload(Box::new(named_payload(None)))),
        (
            "entry_named_payload_amsterdam",
            LogEntry::SubmittedPayload(Box::new(named_payload(Some(ACCESS_LIST)))),
        ),
        ("entry_new_head", LogEntry::NewHead(Box::new(new_head()))),
        ("entry_development", LogEntry::Development(Box::new(development()))),
    ] {
        let bytes = entry.encode();
        assert_golden(name, &bytes);
        assert_eq!(LogEntry::decode(&bytes), Ok(entry), "{name}");
    }
}

#[test]
fn pool_record_encoding_is_stable() {
    for (name, replaced_at_index, inherited_queue_position) in [
        ("pool_record", None, None),
        ("pool_record_replaced", Some(9), None),
        ("pool_record_with_place", None, Some(PoolAdmissionId(0))),
    ] {
        let transaction = transactions().remove(0);
        let record = PoolTransactionRecord {
            admission_id: PoolAdmissionId(3),
            admitted_at_index: 8,
            replaced_at_index,
            transaction,
            inherited_queue_position,
        };
        let bytes = record.encode();
        assert_golden(name, &bytes);
        assert_eq!(PoolTransactionRecord::decode(&bytes), Ok(record), "{name}");
    }
}

fn unit() -> WorkUnit {
    let fence = WorkUnitFencingToken {
        cluster: WORD,
        term: 4,
        leader: 1,
        height: 501,
        parent: WORD,
        epoch: 2,
    };
    WorkUnit {
        id: WorkUnitId { fence, job: ExecutionJobId(77), share: 3, attempt: 2 },
        task: WorkUnitTask::Pool(PoolExecutionTask {
            timestamp: 1_700_000_000,
            fee_recipient: CONTRACT,
            gas_limit: 30_000_000,
            pool_index: 999,
            transactions: vec![PoolAdmissionId(5), PoolAdmissionId(70_000)],
            predicted_slots: Vec::new(),
        }),
    }
}

fn second_round_unit() -> WorkUnit {
    let WorkUnit { id, task: WorkUnitTask::Pool(task) } = unit() else { unreachable!() };
    let predicted_slots = vec![Bytes::from_static(&[1, 2, 3]), Bytes::new()];
    WorkUnit { id, task: WorkUnitTask::Pool(PoolExecutionTask { predicted_slots, ..task }) }
}

fn payload_unit() -> WorkUnit {
    let header = Arc::new(block().header);
    WorkUnit {
        task: WorkUnitTask::Payload(PayloadExecutionTask { header, transactions: transactions() }),
        ..unit()
    }
}

fn unit_refusals() -> Vec<WorkUnitRefusal> {
    vec![
        WorkUnitRefusal::Cluster { expected: WORD },
        WorkUnitRefusal::Term { known: 5 },
        WorkUnitRefusal::Leader { known: 2 },
        WorkUnitRefusal::Epoch { known: 3 },
        WorkUnitRefusal::Lagging { height: 499, applied: 900 },
        WorkUnitRefusal::Passed { height: 501 },
        WorkUnitRefusal::Parent { got: WORD },
        WorkUnitRefusal::Transaction { id: PoolAdmissionId(5) },
        WorkUnitRefusal::Busy,
        WorkUnitRefusal::Failed,
    ]
}

#[test]
fn encoding_of_execution_task_rejections_is_stable() {
    let mut all = Vec::new();
    for refusal in unit_refusals() {
        let refused = RefusedWorkUnit { echo: unit().id, executor: 3, refusal };
        let bytes = PeerResponse::WorkUnitRefused(refused.clone()).encode();
        assert_eq!(PeerResponse::decode(&bytes), Ok(PeerResponse::WorkUnitRefused(refused)));
        all.extend_from_slice(&bytes);
    }
    assert_golden("response_not_executed", &all);
}

fn signed_hashes() -> Vec<SignedHash> {
    let spec = ChainSpec::new(&ChainConfig::default()).unwrap();
    let rules = TxAdmissionRules::after_head(&spec, &Header::default(), &ClusterOptions::default());
    transactions().iter().map(|tx| sender_recovery_input(tx.inner(), &rules).unwrap()).collect()
}

#[test]
fn peer_request_encoding_is_stable() {
    for (name, request) in [
        (
            "request_submit",
            PeerRequest::SubmitTransactions(TxAdmissionBatch { transactions: transactions() }),
        ),
        ("request_propose", PeerRequest::ProposeEntry(LogEntry::Forkchoice(forkchoice()).encode())),
        ("request_execute", PeerRequest::ExecuteWorkUnit(unit())),
        ("request_execute_again", PeerRequest::ExecuteWorkUnit(second_round_unit())),
        ("request_execute_given", PeerRequest::ExecuteWorkUnit(payload_unit())),
        ("request_recover", PeerRequest::RecoverSenders(signed_hashes())),
        ("request_barrier", PeerRequest::ReadIndex),
        ("request_fetch_payload", PeerRequest::FetchPayload(WORD)),
    ] {
        let bytes = request.encode();
        assert_golden(name, &bytes);
        assert_eq!(PeerRequest::decode(&bytes), Ok(request), "{name}");
    }
}

#[test]
fn peer_response_encoding_is_stable() {
    let mut verdicts = vec![Ok(())];
    verdicts.extend(pool_errors().into_iter().map(Err));
    let more = more_pool_errors().into_iter().map(Err).collect();
    let below = vec![Err(PoolError::BelowBaseFee { fee_cap: 6, base_fee: 7 })];
    for (name, response) in [
        ("response_verdicts", PeerResponse::AdmissionVerdicts(verdicts)),
        ("response_verdicts_of_fees", PeerResponse::AdmissionVerdicts(more)),
        ("response_verdicts_of_base_fee", PeerResponse::AdmissionVerdicts(below)),
        (
            "response_not_leader",
            PeerResponse::Refused(TxBatchRefusal::NotLeader { leader: Some(3) }),
        ),
        ("response_no_leader", PeerResponse::Refused(TxBatchRefusal::NotLeader { leader: None })),
        ("response_queue_full", PeerResponse::Refused(TxBatchRefusal::QueueFull)),
        ("response_state_read", PeerResponse::Refused(TxBatchRefusal::StateRead)),
        ("response_batch_too_large", PeerResponse::Refused(TxBatchRefusal::BatchTooLarge)),
        ("response_outcome_unknown", PeerResponse::Refused(TxBatchRefusal::OutcomeUnknown)),
        ("response_proposed", PeerResponse::Proposed { accepted: true }),
        ("response_recovered", PeerResponse::RecoveredSenders(vec![Some(ALICE), None])),
        ("response_reached", PeerResponse::ReadIndex { index: 1000 }),
        ("response_no_payload", PeerResponse::Payload(None)),
        ("response_payload", PeerResponse::Payload(Some(named_payload(Some(ACCESS_LIST))))),
        (
            "response_executed",
            PeerResponse::WorkUnitExecuted(WorkUnitResult {
                unit_id: unit().id,
                executor: 3,
                execution_time_us: 1_234,
                encoded_outcomes: Bytes::from_static(&[2, 0xc0]),
            }),
        ),
    ] {
        let bytes = response.encode();
        assert_golden(name, &bytes);
        assert_eq!(PeerResponse::decode(&bytes), Ok(response), "{name}");
    }
}

#[test]
fn unrecognised_bytes_are_rejected_as_messages() {
    let request = |bytes: &[u8]| PeerRequest::decode(bytes).unwrap_err();
    let response = |bytes: &[u8]| PeerResponse::decode(&Bytes::copy_from_slice(bytes)).unwrap_err();
    assert_eq!(request(&[]), PeerMessageError::TooShort);
    assert_eq!(request(&[2]), PeerMessageError::TooShort);
    assert_eq!(request(b"GET / HTTP/1.1"), PeerMessageError::UnsupportedVersion { got: b'G' });
    assert_eq!(request(&[2, 3]), PeerMessageError::UnexpectedKind { got: 3 });
    assert_eq!(request(&[2, 48, 0]), PeerMessageError::TrailingBytes { count: 1 });
    assert_eq!(
        request(&[2, 1, 0, 0]).to_string(),
        "malformed batch: malformed log entry: unexpected trailing bytes"
    );
    // A forwarded entry must decode, and must be of a kind that another node may propose.
    assert_eq!(
        request(&[2, 16, 0xff]).to_string(),
        "malformed batch: log entry version 255 is not supported, the newest is 4"
    );
    let admit = TxAdmissionBatch { transactions: transactions() }.encode_entry();
    assert_eq!(request(&[&[2, 16][..], &admit].concat()), PeerMessageError::ForbiddenEntry);
    assert_eq!(response(&[2, 1]), PeerMessageError::UnexpectedKind { got: 1 });
    assert_eq!(response(&[2, 4, 1, 9]), PeerMessageError::TrailingBytes { count: 1 });
    assert!(matches!(response(&[2, 4, 99]), PeerMessageError::MalformedPayload(_)));
    // A length of 2^63 verdicts is refused without allocating memory for them.
    let endless = [&[2, 3][..], &[0xff; 9], &[0x01]].concat();
    assert!(matches!(response(&endless), PeerMessageError::MalformedPayload(_)));
}

/// No proper prefix of a message decodes.
#[test]
fn truncated_messages_are_refused() {
    let bytes =
        PeerRequest::SubmitTransactions(TxAdmissionBatch { transactions: transactions() }).encode();
    for len in 0..bytes.len() {
        assert!(PeerRequest::decode(&bytes[..len]).is_err(), "{len}");
    }
    let verdicts = pool_errors().into_iter().map(Err).collect();
    let bytes = PeerResponse::AdmissionVerdicts(verdicts).encode();
    for len in 0..bytes.len() {
        assert!(PeerResponse::decode(&bytes.slice(..len)).is_err(), "{len}");
    }
    let bytes = LogEntry::Block(Box::new(block())).encode();
    for len in 0..bytes.len() {
        assert!(LogEntry::decode(&bytes[..len]).is_err(), "{len}");
    }
}
