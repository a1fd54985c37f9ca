//! The limits of the system. `docs/reference/limits.md` is made from this file.
//!
//! In the sections that clients meet, the last word of a comment says what happens at the limit:
//! `Refuses`, `Evicts`, `Waits`, `Clamps`, `Closes` or `Continues`.

// Transactions.

/// A raw transaction, bytes (geth: 128 KiB). Refuses.
pub const TX_SIZE_MAX: usize = 128 * 1024;
/// Blobs of one transaction (EIP-7594). Refuses.
pub const BLOBS_PER_TX_MAX: usize = 6;
/// A raw transaction with its blobs and their proofs, bytes (geth: 1 MiB). One fits into an `Admit`
/// entry. Refuses.
pub const BLOB_TX_SIZE_MAX: usize = 1000 * 1024;

// Pool.

/// Transactions in the replicated pool. A new one that cannot displace another is refused. Evicts.
pub const POOL_TX_COUNT_MAX: usize = 200_000;
/// Bytes of raw transactions in the replicated pool. Evicts.
pub const POOL_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Transactions of one sender in the pool. Refuses.
pub const POOL_TX_PER_SENDER_MAX: usize = 16_384;
/// Blob transactions of one sender in the pool (geth: 16). Blobs count among the pool's bytes.
/// Refuses.
pub const POOL_BLOB_TX_PER_SENDER_MAX: usize = 16;
/// Transactions behind nonce gaps in the pool; the oldest go first. Evicts.
pub const POOL_GAPPED_TX_COUNT_MAX: usize = POOL_TX_COUNT_MAX / 4;
/// How long a transaction may wait behind a nonce gap, from its admission, milliseconds (geth: 3
/// hours). Evicts.
pub const POOL_GAPPED_LIFETIME_MS: u64 = 3 * 60 * 60 * 1000;
/// Remembered reasons why transactions left the pool without a receipt. Evicts.
pub const POOL_DEPARTURE_COUNT_MAX: usize = 65_536;
/// Time after which the block of the tag `pending` takes no further transaction, milliseconds.
/// Clamps.
pub const PENDING_RUN_MS_MAX: u64 = 500;
/// Smallest fee increase that replaces a transaction, percent (geth: 10). Refuses.
pub const POOL_PRICE_BUMP_PERCENT: u128 = 10;
/// Smallest fee increase that replaces a blob transaction, percent (geth: 100). Refuses.
pub const POOL_BLOB_PRICE_BUMP_PERCENT: u128 = 100;

// Raft log.

/// Transactions in one `Admit` entry.
pub const ADMIT_TX_COUNT_MAX: usize = 2_000;
/// Bytes of raw transactions in one `Admit` entry.
pub const ADMIT_BYTES_MAX: usize = 1024 * 1024;
/// Transactions of a batch that shares a log entry with its block. Continues with separate entries.
pub const INSTANT_TX_COUNT_MAX: usize = 32;
/// Sum of the gas limits of such a batch, unless it is a single transaction. Continues with
/// separate entries.
pub const INSTANT_BATCH_GAS_MAX: u64 = 4_000_000;
/// Time for which submissions wait for the block of such a batch, milliseconds. Continues with
/// separate entries.
pub const INSTANT_BUILD_WAIT_MS: u64 = 20;
/// Blobs of a block that a setting may allow.
pub const BLOCK_BLOB_COUNT_MAX: u64 = 4096;
/// Transactions in one block.
pub const BLOCK_TX_COUNT_MAX: usize = 65_536;
/// Bytes of the log entry of a block that a leader proposes: it fits into a frame, and arrives
/// before an election begins.
pub const BLOCK_ENTRY_BYTES_MAX: usize = FRAME_BYTES_MAX / 2;
/// Bytes of the log entry of a consensus client's payload: a frame, less room for its headers.
pub const PAYLOAD_ENTRY_BYTES_MAX: usize = FRAME_BYTES_MAX - 1024 * 1024;
/// Longest run of a transaction in a block that is built, seconds; up to one more may pass. Gas
/// limits it to far less, unless the executor is at fault.
pub const TX_RUN_SECONDS_MAX: u32 = 20;
/// Time after which a leader adds no transaction to a block, milliseconds: the block time, but at
/// least this.
pub const BLOCK_RUN_MS_MIN: u64 = 500;
/// Upper bound of the time in which a leader adds transactions to a block, milliseconds.
pub const BLOCK_RUN_MS_MAX: u64 = 2_000;
/// Topics and data of the logs of one block, bytes. A compressed entry cannot decode to more.
pub const BLOCK_LOG_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Most blocks that a leader has proposed and not applied yet.
pub const PIPELINE_BLOCK_COUNT_MAX: usize = 2;
/// Proposed entries that a leader keeps decoded until it applies them: more than it has in flight.
pub const OWN_ENTRY_COUNT_MAX: usize = 8;
/// Blocks with transactions whose stage times are kept (`blockraft_txTimeline`), and blocks in a
/// cluster report.
pub const TIMELINE_BLOCK_COUNT_MAX: usize = 256;
/// Included transactions whose stage times are kept; pending ones have the same limit.
pub const TIMELINE_TX_COUNT_MAX: usize = 200_000;
/// Changes of the leader that a node remembers.
pub const ELECTION_COUNT_MAX: usize = 32;
/// Transactions whose times a report on a node looks at.
pub const REPORT_SAMPLE_COUNT_MAX: usize = 1_024;
/// Largest offset of a leader's clock from those of the other voters, milliseconds.
pub const CLOCK_OFFSET_MS_MAX: u64 = 60_000;
/// Entries in one append call.
pub const APPEND_ENTRY_COUNT_MAX: u64 = 256;
/// Bytes of one frame between nodes; a longer one closes the connection before any allocation.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes of a range of the state or of blocks in a transfer or a backup, unless a single block is
/// longer.
pub const TRANSFER_PART_BYTES: usize = 4 * 1024 * 1024;
/// Bytes of a transfer that one response carries; a longer part takes several.
pub const TRANSFER_CHUNK_BYTES_MAX: usize = 8 * 1024 * 1024;
/// How long log and history are kept for a member that has fallen silent, milliseconds.
pub const TRANSFER_HOLD_MS: u64 = 60_000;
/// Bytes of the log at which it is cut to half of that; at most a twentieth of its disk.
pub const LOG_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Applied entries between two cuts of the log.
pub const SNAPSHOT_ENTRY_INTERVAL: u64 = 20_000;
/// Applied entries that a cut leaves in the log, for followers that lag a little.
pub const LOG_ENTRIES_KEPT: u64 = 10_000;

// Distributed execution.

/// Longest wait for an executor beyond the estimate for its share, microseconds. Then the share
/// goes to another one, which is given the same time.
pub const HEDGE_US_MAX: u64 = 250_000;
/// Longest estimate of a share that a leader waits for, microseconds.
pub const UNIT_RUN_US_MAX: u64 = 2_000_000;
/// Shortest wait for an executor beyond the estimate for its share, microseconds.
pub const HEDGE_US_MIN: u64 = 5_000;
/// Longest wait of an executor until it has applied the parent of a unit's block, and of a leader
/// until the unit starts, milliseconds.
pub const UNIT_PARENT_WAIT_MS: u64 = 2_000;
/// Longest wait for the result of a unit, milliseconds. Late results are compared, but not used.
pub const UNIT_ANSWER_WAIT_MS: u64 = 10_000;
/// Units that wait at one executor, and units that a leader gives it at a time.
pub const UNIT_QUEUE_LEN_MAX: usize = 64;
/// Closed jobs whose late results are still compared.
pub const CLOSED_JOB_COUNT_MAX: usize = 16;
/// Files that a node keeps as evidence of errors in its own state.
pub const EVIDENCE_FILE_COUNT_MAX: usize = 16;
/// Evidence of transactions in discarded log entries. The oldest files are evicted first.
pub const LOG_TAIL_EVIDENCE_BYTES_MAX: u64 = 64 << 20;
/// Elections across which a returning member can prove that the cluster has its state. After more,
/// it compares heads.
pub const LEADERSHIP_COUNT_MAX: usize = 10_000;
/// Retired generations in a data directory. A member that would need another one stays unready.
pub const RETIRED_GENERATION_COUNT_MAX: usize = 3;
/// Disagreements between executors that are kept.
pub const UNIT_EVIDENCE_COUNT_MAX: usize = 8;
/// Kinds of transactions (callee and selector) whose costs are remembered.
pub const PREDICTED_KIND_COUNT_MAX: usize = 4_096;
/// Memory in which the planner remembers the locations that calls write.
pub const HINT_TABLE_BYTES_MAX: usize = 16 << 20;

// Gateway.

/// Batches that a gateway has at one other member for sender recovery. Continues.
pub const RECOVERY_IN_FLIGHT_MAX: usize = 2;
/// Longest wait of a gateway for recovered senders, milliseconds. Then it recovers them itself.
/// Continues.
pub const RECOVERY_WAIT_MS: u64 = 500;
/// First pause of a member that did not recover a batch in time, microseconds. Continues.
pub const RECOVERY_PAUSE_US: u64 = 1_000_000;

/// Transactions that wait at one node for a verdict. Refuses.
pub const SUBMISSION_QUEUE_LEN_MAX: usize = 32_768;
/// How long a write waits for a leader before it fails, milliseconds. Refuses.
pub const LEADER_WAIT_MS: u64 = 10_000;
/// Longest wait for another member's response to a probe of its clock and chain, milliseconds.
/// Continues.
pub const PEER_ANSWER_WAIT_MS: u64 = 500;
/// Longest wait for another member's part of a cluster report, milliseconds. Continues.
pub const PEER_REPORT_WAIT_MS: u64 = 250;
/// Connections that a node accepts from other nodes. Refuses.
pub const PEER_CONNECTION_COUNT_MAX: usize = 256;

// Operators.

/// Commands that a running node carries out at a time.
pub const OPERATOR_COUNT_MAX: usize = 16;
/// Nodes without a log that a member remembers.
pub const VISITOR_COUNT_MAX: usize = 64;
/// A command to a running node, bytes. Two full allowlists fit. Refuses.
pub const OPERATOR_REQUEST_BYTES_MAX: u64 = 20 * 1024 * 1024;
/// Log entries that a member may lack when it is made a voter: commits may have to wait for them.
pub const PROMOTED_LAG_ENTRY_COUNT_MAX: u64 = 256;

// Storage.

/// Blocks that may be visible and not yet persisted; beyond it applying waits for the disk.
pub const OVERLAY_BLOCK_COUNT_MAX: usize = 256;
/// Changed keys in blocks that may be visible and not yet persisted.
pub const OVERLAY_KEY_COUNT_MAX: usize = 2_000_000;
/// Blocks whose state can be read back, unless the configuration says otherwise.
pub const HISTORY_BLOCK_COUNT_DEFAULT: u64 = 100_000;
/// Blocks whose access lists are kept: 14,299 epochs (EIP-7928).
pub const ACCESS_LIST_BLOCK_COUNT: u64 = 14_299 * 32;
/// A segment ends with the first block that brings it to this size before compression, bytes.
pub const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// Blocks in one segment.
pub const SEGMENT_BLOCK_COUNT_MAX: u64 = 8_192;
/// Segment files that are kept open. Evicts.
pub const OPEN_SEGMENT_COUNT_MAX: usize = 16;
/// Memory of each cache of stored blocks (decoded blocks, frames of segments, and slices of other
/// blocks), bytes. Evicts.
pub const BLOCK_CACHE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Memory of each cache of the block index (pages, outlines of large blocks, and keys of unwritten
/// blocks), bytes. Evicts.
pub const INDEX_CACHE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Memory of the last persisted blocks, which stay decoded for clients, bytes.
pub const RECENT_BLOCK_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Damaged blocks that a store remembers until they are healed; the scrub finds the others again.
pub const DAMAGED_BLOCK_COUNT_MAX: usize = 65_536;
/// Blocks in one response to a member that heals or completes its chain, bytes; a larger block
/// comes alone.
pub const BLOCK_FETCH_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Address space of one MDBX environment, and so its largest size, bytes: MDBX's limit at our page
/// size.
pub const MDBX_MAP_BYTES_MAX: usize = 8 * 1024 * 1024 * 1024 * 1024;
/// Address space of an environment whose disk is smaller than this, bytes.
pub const MDBX_MAP_BYTES_MIN: usize = 256 * 1024 * 1024 * 1024;
/// Free space on a disk that a node needs to start, bytes.
pub const START_DISK_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// Free space on its disks below which a node makes no blocks and takes no transactions as leader,
/// bytes.
pub const LEADER_DISK_BYTES_MIN: u64 = 32 * 1024 * 1024;

// Import.

/// RLP of one block of a chain file, bytes; a longer one is no block of any fork.
pub const IMPORT_BLOCK_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Blocks that are decoded and whose senders are recovered in one go, ahead of execution.
pub const IMPORT_BATCH_BLOCK_COUNT_MAX: usize = 256;
/// Size at which a batch of decoded blocks is complete, bytes.
pub const IMPORT_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Batches of decoded blocks that wait for execution.
pub const IMPORT_BATCH_QUEUE_LEN_MAX: usize = 2;
/// Imported blocks that trigger a write.
pub const IMPORT_WRITE_BLOCK_COUNT: usize = 1024;
/// Changed keys of imported blocks that trigger a write.
pub const IMPORT_WRITE_KEY_COUNT: usize = 250_000;
/// Pending writes at which an import waits for the disk.
pub const IMPORT_WRITE_QUEUE_LEN_MAX: usize = 3;
/// Blocks that an import may unwind for a better branch, within the history that is kept.
pub const IMPORT_REORG_BLOCK_COUNT_MAX: u64 = 4096;
/// Valid blocks beside the best branch that an import remembers.
pub const IMPORT_SIDE_BLOCK_COUNT_MAX: usize = 8192;
/// Changed keys in the side blocks that an import remembers.
pub const IMPORT_SIDE_KEY_COUNT_MAX: usize = 4_000_000;

// Settings.

/// Changes of settings that are kept one by one; older ones are merged. Continues.
pub const SETTINGS_CHANGE_COUNT_MAX: usize = 128;
/// Changes of settings that may wait for their block. Refuses.
pub const SETTINGS_WAITING_COUNT_MAX: usize = 64;
/// Accounts in the allowlist of senders, and in that of deployers, in a change or a genesis file.
/// Refuses.
pub const ALLOWLIST_ADDRESS_COUNT_MAX: usize = 100_000;
/// Highest time of a genesis or a fork, in seconds since 1970 (the year 5138); a higher one is
/// taken for milliseconds. Refuses.
pub const TIMESTAMP_SECONDS_MAX: u64 = 100_000_000_000;

// Development chains.

/// Snapshots of `evm_snapshot`; the oldest go first. Evicts.
pub const DEVELOPMENT_SNAPSHOT_COUNT_MAX: usize = 4_096;
/// Blocks after which test methods changed accounts; the oldest are then read without those
/// changes. Evicts.
pub const DEVELOPMENT_EDITED_BLOCK_COUNT_MAX: usize = 16_384;
/// Blocks that a client may mine at once. Refuses.
pub const DEVELOPMENT_MINED_BLOCK_COUNT_MAX: u64 = 1_000_000;
/// Requested empty blocks that are proposed and not yet applied; they share flushes of the log.
/// Waits.
pub const DEVELOPMENT_PIPELINE_BLOCK_COUNT_MAX: usize = 32;
/// JSON of a state in `anvil_dumpState` and `anvil_loadState`, bytes; a state file has no limit.
/// Refuses.
pub const DEVELOPMENT_DUMP_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// A request or a response of `blockraft anvil`, bytes. Refuses.
pub const DEVELOPMENT_MESSAGE_BYTES_MAX: u32 = 128 * 1024 * 1024;
/// Gas of a call on `blockraft anvil`. It pays for less than 1 GiB of memory. Clamps.
pub const DEVELOPMENT_CALL_GAS_MAX: u64 = 1 << 40;
/// Blobs that `blockraft anvil` keeps, bytes; the oldest go first. Evicts.
pub const DEVELOPMENT_BLOB_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Blocks below the head whose empty blocks a saved state includes. Clamps.
pub const DEVELOPMENT_SAVED_EMPTY_BLOCK_COUNT_MAX: u64 = 10_000;
/// Code and storage in one `Development` entry, bytes; further accounts go into the next entry.
/// Continues.
pub const DEVELOPMENT_EDIT_BYTES: usize = 4 * 1024 * 1024;
/// Blocks that a test method may unwind. Refuses.
pub const DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX: u64 = HISTORY_BLOCK_COUNT_DEFAULT;

// Forks.

/// Concurrent requests to a fork's upstream. Waits.
pub const UPSTREAM_REQUEST_COUNT_MAX: usize = 32;
/// Calls in one batch to the upstream; more make further batches. Continues.
pub const UPSTREAM_BATCH_LEN_MAX: usize = 100;
/// One response of the upstream, bytes. Refuses.
pub const UPSTREAM_RESPONSE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Keys that one trial run finds; it begins again when they are fetched. Continues.
pub const FORK_TRIAL_KEY_COUNT_MAX: usize = 4096;
/// Bytes of the upstream's blocks and receipts that a fork remembers; later ones are asked for each
/// time. Continues.
pub const FORK_RESPONSE_CACHE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Filters whose logs before the forked block can be read; the oldest goes first. Evicts.
pub const FORK_FILTER_COUNT_MAX: usize = 1024;
/// How long the builder of a block waits for the upstream, milliseconds; then the transactions that
/// need it wait. Continues.
pub const FORK_BUILD_WAIT_MS: u64 = 3_000;
/// Blocks of a followed chain in one move of the head, unless a reorganisation replaces more.
/// Continues.
pub const FOLLOW_BATCH_BLOCK_COUNT_MAX: u64 = 64;
/// Changes of the client variant with which a signers' chain was executed. Refuses.
pub const FOREIGN_VARIANT_COUNT_MAX: usize = 1024;
/// Bytes of a followed chain's blocks after which a batch ends. One batch is fetched while another
/// is executed. Continues.
pub const FOLLOW_BATCH_BYTES: usize = 1024 * 1024;
/// Base values of a fork in one log entry, bytes; more make further entries. Continues.
pub const FORK_ENTRY_BYTES: usize = 1024 * 1024;
/// Calls to a fork's upstream that all clients without the test key may cause in a second, on
/// average. Refuses.
pub const FORK_GUEST_CALLS_PER_SECOND: u32 = 10;
/// Calls to a fork's upstream that all clients without the test key may cause in a burst. Refuses.
pub const FORK_GUEST_CALL_COUNT_MAX: u32 = 5_000;
/// A block with the state that it reads, for a replay on a cluster, bytes. Refuses.
pub const REPLAY_BLOCK_BYTES_MAX: usize = FRAME_BYTES_MAX - 1024 * 1024;
/// The cache of all forks on disk, bytes; the least recently used fork goes first. Evicts.
pub const FORK_CACHE_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;

// RPC.

/// Body of a request, bytes (geth: 5 MiB). Refuses.
pub const RPC_REQUEST_BYTES_MAX: u32 = 5 * 1024 * 1024;
/// Body of a response, bytes (geth: 25 MB a batch). Refuses.
pub const RPC_RESPONSE_BYTES_MAX: u32 = 25 * 1024 * 1024;
/// Body of a response with the transactions, receipts or logs of one block, bytes (reth: 160 MB).
/// Refuses.
pub const RPC_BLOCK_RESPONSE_BYTES_MAX: usize = 224 * 1024 * 1024;
/// Values in one parameter of any size; an array counts twice and an object three times. Refuses.
pub const RPC_PARAM_VALUE_COUNT_BASE: usize = 128 * 1024;
/// Text that a parameter needs for each value beyond those, bytes. Refuses.
pub const RPC_PARAM_BYTES_PER_VALUE_MIN: usize = 16;
/// Calls in a batch (geth: 1000). Refuses.
pub const RPC_BATCH_LEN_MAX: u32 = 1000;
/// Time for a batch as a whole, milliseconds. Refuses.
pub const RPC_BATCH_TIMEOUT_MS: u64 = 30_000;
/// Connections to the RPC port; the one that has been idle for longest goes first. Evicts.
pub const RPC_CONNECTION_COUNT_MAX: usize = 2_000;
/// How long a connection may be idle, milliseconds (geth: 120 s). Closes.
pub const RPC_IDLE_MS: u64 = 120_000;
/// Time for a request's body to arrive, milliseconds (geth: 30 s). Refuses.
pub const RPC_REQUEST_READ_MS: u64 = 30_000;
/// How long a client may leave its responses unread, milliseconds. Closes.
pub const RPC_STALL_MS: u64 = 30_000;
/// Buffered requests and responses of all clients of a port, bytes; clients that do not read go
/// first. Evicts.
pub const RPC_WAITING_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Unread responses at which a connection is paused, bytes. Waits.
pub const RPC_CONNECTION_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Concurrent requests on one WebSocket; also its queued responses and notifications. Waits.
pub const RPC_SOCKET_MESSAGE_COUNT_MAX: usize = 1024;
/// Concurrent read calls on one WebSocket. Waits.
pub const RPC_SOCKET_READ_COUNT_MAX: usize = 8;
/// Subscriptions of one connection. Refuses.
pub const RPC_SUBSCRIPTION_COUNT_MAX: usize = 1024;
/// Blocks of a state transfer that a subscription reports one by one. Closes.
pub const RPC_MISSED_BLOCK_COUNT_MAX: u64 = 1024;
/// Gas of an `eth_call` (geth: 50 million). From Amsterdam on, state gas may take it to the block's
/// limit. Clamps.
pub const RPC_GAS_CAP: u64 = 50_000_000;
/// Calls that have started and take turns on the worker threads, of which half may be
/// `debug_trace*`; reads have the same limit. Waits.
pub const RPC_STARTED_COUNT_MAX: usize = 64;
/// Total time that a call or read may wait for a thread, milliseconds. Refuses.
pub const RPC_THREAD_WAIT_MS: u64 = 30_000;
/// Time that an `eth_call` may run, milliseconds (geth: 5 s). Waiting for a thread does not count.
/// Refuses.
pub const RPC_EVM_TIMEOUT_MS: u64 = 5_000;
/// Time that a read other than a call may run, milliseconds. Refuses.
pub const RPC_READ_TIMEOUT_MS: u64 = 30_000;
/// Blocks that one `eth_getLogs` may span. Refuses.
pub const RPC_LOGS_BLOCK_RANGE_MAX: u64 = 100_000;
/// Logs that one `eth_getLogs` of several blocks may return. Refuses.
pub const RPC_LOGS_COUNT_MAX: usize = 20_000;
/// Blocks of one `eth_simulateV1`, including skipped numbers (geth: 256). Refuses.
pub const RPC_SIMULATED_BLOCK_COUNT_MAX: u64 = 256;
/// Calls in one simulated block (geth: 5000). Refuses.
pub const RPC_SIMULATED_BLOCK_CALL_COUNT_MAX: usize = 5_000;
/// Calls of one `eth_simulateV1` (geth: 10,000). Refuses.
pub const RPC_SIMULATED_CALL_COUNT_MAX: usize = 10_000;
/// Steps of all traces in one response. Refuses.
pub const RPC_TRACE_STEP_COUNT_MAX: u64 = 200_000;
/// Memory and input that the traces of one response may copy, bytes. Refuses.
pub const RPC_TRACE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Distance beyond the end of the EVM's memory that a tracer may read, bytes (geth: the same).
/// Refuses.
pub const RPC_TRACE_PADDING_BYTES_MAX: usize = 1024 * 1024;
/// Time that a `debug_trace*` request may run without `--rpc.trace-timeout`, milliseconds. Refuses.
pub const RPC_TRACE_TIMEOUT_MS: u64 = 30_000;
/// Time that a `debug_trace*` request may run on a development chain without `--rpc.trace-timeout`,
/// milliseconds. Refuses.
pub const RPC_DEVELOPMENT_TRACE_TIMEOUT_MS: u64 = 300_000;
/// Memory of a tracer in JavaScript, bytes. Refuses.
pub const SCRIPT_MEMORY_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// Calls that one `trace_filter` of several blocks may return. Refuses.
pub const RPC_TRACE_FILTER_COUNT_MAX: usize = 20_000;
/// Slots of one `debug_storageRangeAt`. A `debug_accountRange` with more is refused. Clamps.
pub const RPC_STATE_RANGE_COUNT_MAX: usize = 10_000;
/// Addresses of one filter, and topics at each position (geth: 1000). Refuses.
pub const RPC_FILTER_ITEM_COUNT_MAX: usize = 1000;
/// Blocks of one `eth_feeHistory` (geth: 1024). Clamps.
pub const RPC_FEE_HISTORY_BLOCK_COUNT_MAX: u64 = 1024;
/// Percentiles of one `eth_feeHistory` (geth: 100). Refuses.
pub const RPC_FEE_HISTORY_PERCENTILE_COUNT_MAX: usize = 100;
/// Slots of one `eth_getStorageValues` (geth: 1024). Refuses.
pub const RPC_STORAGE_VALUE_COUNT_MAX: usize = 1024;
/// Accounts of one `debug_accountRange` (geth: 256). Clamps.
pub const RPC_ACCOUNT_RANGE_COUNT_MAX: usize = 256;
/// Invalid blocks that `debug_getBadBlocks` returns (geth: 10). Evicts.
pub const RPC_BAD_BLOCK_COUNT_MAX: usize = 10;
/// RLP of those invalid blocks, bytes; the newest one always stays. Evicts.
pub const RPC_BAD_BLOCK_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Keys of one `eth_getProof` (geth: 1024). Refuses.
pub const RPC_PROOF_KEY_COUNT_MAX: usize = 1024;
/// Changed keys that a proof of an older block unwinds in the head's trie. With more, it builds
/// separate subtries. Continues.
pub const RPC_PROOF_REWIND_KEY_COUNT_MAX: usize = 1_000;
/// Memory of each cache of `eth_feeHistory` (the tips of blocks, and their percentiles), bytes.
/// Evicts.
pub const RPC_FEE_CACHE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Memory of the states inside blocks from which traces resume, bytes. Evicts.
pub const RPC_REPLAY_CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Analysed contract code that is kept between blocks, and separately between calls, bytes. Evicts.
pub const CODE_CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Default wait of `eth_sendRawTransactionSync` (EIP-7966), milliseconds. Refuses.
pub const RPC_SYNC_TIMEOUT_DEFAULT_MS: u64 = 2_000;
/// Longest wait of `eth_sendRawTransactionSync`, milliseconds. Clamps.
pub const RPC_SYNC_TIMEOUT_MAX_MS: u64 = 30_000;
/// Clients that follow the events of one node's live page. Refuses.
pub const UI_WATCHER_COUNT_MAX: usize = 64;
/// How long a request waits for the state that it asks for (`x-blockraft-min-block`), milliseconds.
/// Refuses.
pub const RPC_BLOCK_WAIT_MS: u64 = 5_000;
/// How long the cluster address retries a request that no member serves, milliseconds. Refuses.
pub const FORWARDER_RETRY_MS: u64 = 10_000;
/// How long a request can still enter the log after the cluster address has given up on it,
/// milliseconds. Refuses.
pub const FORWARDER_DEADLINE_MS: u64 = 3_000;
/// Changes of the head from which a subscription at the cluster address continues; the oldest go
/// first. Evicts.
pub const HEAD_HISTORY_LEN_MAX: usize = 4096;
/// Unwound blocks that are kept for those subscriptions, bytes; the oldest go first. Evicts.
pub const HEAD_HISTORY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Filters that one node owns; the least recently polled goes first. Evicts.
pub const RPC_FILTER_COUNT_MAX: usize = 1000;
/// Logs that a filter keeps, to report them as removed after a reorganisation, bytes; the oldest
/// blocks go first. Evicts.
pub const RPC_FILTER_REPORTED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Idle time after which a filter is removed, milliseconds (geth: 5 min). Evicts.
pub const RPC_FILTER_IDLE_MS: u64 = 300_000;
/// Pending transactions that wait for a poll of any filter, bytes; the oldest go first. Evicts.
pub const RPC_FILTER_PENDING_BYTES_MAX: usize = 128 * 1024 * 1024;

// Engine API.

/// Body of a request to the Engine API, bytes (geth: 128 MiB). Refuses.
pub const ENGINE_REQUEST_BYTES_MAX: u32 = 128 * 1024 * 1024;
/// Body of a response of the Engine API, bytes. Refuses.
pub const ENGINE_RESPONSE_BYTES_MAX: u32 = 256 * 1024 * 1024;
/// Connections to the Engine API's port. Evicts.
pub const ENGINE_CONNECTION_COUNT_MAX: usize = 64;
/// Calls of the Engine API that wait for their turn. Waits.
pub const ENGINE_CALL_QUEUE_LEN_MAX: usize = 64;
/// Block bodies that one `engine_getPayloadBodies` may ask for (geth: 1024). Refuses.
pub const ENGINE_BODIES_COUNT_MAX: u64 = 1024;
/// Blocks that a consensus client may unwind at once. Refuses.
pub const ENGINE_REORG_BLOCK_COUNT_MAX: u64 = 256;
/// Valid payloads kept in memory, whether they are on the head's branch or not. Evicts.
pub const ENGINE_PAYLOAD_COUNT_MAX: usize = 512;
/// Changed keys in the valid payloads that are kept in memory. Evicts.
pub const ENGINE_PAYLOAD_KEY_COUNT_MAX: usize = 4_000_000;
/// Memory of the transactions and receipts in those valid payloads, bytes. Evicts.
pub const ENGINE_PAYLOAD_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Payloads from consensus clients that every member keeps, executed or not, bytes. Evicts.
pub const ENGINE_NAMED_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Time that a call of the Engine API may wait, milliseconds (specification: 8 s). Refuses.
pub const ENGINE_ANSWER_WAIT_MS: u64 = 7_000;
/// Time in which a member looks for an unknown payload id, milliseconds (specification: 1 s).
/// Refuses.
pub const ENGINE_BUILD_WAIT_MS: u64 = 700;
/// Time after which no transaction is added to a payload that is built, milliseconds. Clamps.
pub const ENGINE_BUILD_RUN_MS_MAX: u64 = 500;
/// Hashes of invalid payloads that are remembered. Evicts.
pub const ENGINE_INVALID_COUNT_MAX: usize = 512;
/// Blocks that are being built for a consensus client. Evicts.
pub const ENGINE_BUILD_COUNT_MAX: usize = 16;
/// Blobs that one `engine_getBlobs` may ask for. Refuses.
pub const ENGINE_BLOBS_COUNT_MAX: usize = 128;
