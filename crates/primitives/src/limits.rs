//! The limits of the system. `docs/reference/limits.md` is generated from this file.
//!
//! In the sections that concern clients, a comment ends with "At the limit:" and what the node then
//! does: `refuses`, `evicts`, `waits`, `clamps`, `closes` or `continues`.

// Transactions.

/// Maximum size of a raw transaction, in bytes (geth: 128 KiB). At the limit: refuses.
pub const TX_SIZE_MAX: usize = 128 * 1024;
/// Maximum number of blobs in one transaction (EIP-7594). At the limit: refuses.
pub const BLOBS_PER_TX_MAX: usize = 6;
/// Maximum size of a raw transaction with its blobs and their proofs, in bytes (geth: 1 MiB). Such
/// a transaction fits into one `Admit` entry. At the limit: refuses.
pub const BLOB_TX_SIZE_MAX: usize = 1000 * 1024;

// Pool.

/// Maximum number of transactions in the replicated pool. A new one that cannot displace another is
/// refused. At the limit: evicts.
pub const POOL_TX_COUNT_MAX: usize = 200_000;
/// Maximum total size of the raw transactions in the replicated pool, in bytes. At the limit:
/// evicts.
pub const POOL_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Maximum number of one sender's transactions in the pool. At the limit: refuses.
pub const POOL_TX_PER_SENDER_MAX: usize = 16_384;
/// Maximum number of one sender's blob transactions in the pool (geth: 16). Blobs count towards the
/// pool's size. At the limit: refuses.
pub const POOL_BLOB_TX_PER_SENDER_MAX: usize = 16;
/// Maximum number of pool transactions behind nonce gaps; the oldest are evicted first. At the
/// limit: evicts.
pub const POOL_GAPPED_TX_COUNT_MAX: usize = POOL_TX_COUNT_MAX / 4;
/// How long a transaction may wait behind a nonce gap, from its admission, in milliseconds (geth: 3
/// hours). At the limit: evicts.
pub const POOL_GAPPED_TX_LIFETIME_MS: u64 = 3 * 60 * 60 * 1000;
/// Maximum number of remembered reasons why transactions were removed from the pool without a
/// receipt. At the limit: evicts.
pub const POOL_REMOVAL_REASON_COUNT_MAX: usize = 65_536;
/// Maximum time spent adding transactions to the `pending` block, in milliseconds. At the limit:
/// clamps.
pub const PENDING_BLOCK_BUILD_MS_MAX: u64 = 500;
/// Minimum fee increase to replace a transaction, in percent (geth: 10). At the limit: refuses.
pub const POOL_PRICE_BUMP_PERCENT: u128 = 10;
/// Minimum fee increase to replace a blob transaction, in percent (geth: 100). At the limit:
/// refuses.
pub const POOL_BLOB_PRICE_BUMP_PERCENT: u128 = 100;

// Raft log.

/// Maximum number of transactions in one Raft log entry that adds them to the pool.
pub const ADMISSION_BATCH_TX_COUNT_MAX: usize = 2_000;
/// Maximum total size of the raw transactions in one Raft log entry that adds them to the pool, in
/// bytes.
pub const ADMISSION_BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of transactions in an instant block, which shares one Raft log entry with the
/// transactions that triggered it. A larger batch uses separate entries.
pub const INSTANT_BLOCK_TX_COUNT_MAX: usize = 32;
/// Maximum sum of the transactions' gas limits in a block that shares one Raft log entry with its
/// transactions, unless it has a single transaction. A larger batch uses separate log entries.
pub const INSTANT_BLOCK_GAS_MAX: u64 = 4_000_000;
/// Time that submitted transactions wait for a block that shares their Raft log entry to be built,
/// in milliseconds. After that, separate log entries are used.
pub const INSTANT_BLOCK_BUILD_TIMEOUT_MS: u64 = 20;
/// Maximum number of blobs per block that a setting may allow.
pub const BLOCK_BLOB_COUNT_MAX: u64 = 4096;
/// Maximum number of transactions in one block.
pub const BLOCK_TX_COUNT_MAX: usize = 65_536;
/// Maximum size of the log entry of a block that a leader proposes, in bytes. It fits into a peer
/// message frame, and arrives before an election starts.
pub const BLOCK_ENTRY_BYTES_MAX: usize = PEER_FRAME_BYTES_MAX / 2;
/// Maximum size of the log entry of a consensus client's payload, in bytes: a peer message frame,
/// less room for its headers.
pub const PAYLOAD_ENTRY_BYTES_MAX: usize = PEER_FRAME_BYTES_MAX - 1024 * 1024;
/// Maximum execution time of one transaction during block building, in seconds; up to one more
/// second may pass. Gas limits it to far less, unless the executor is at fault.
pub const TX_EXECUTION_SECONDS_MAX: u32 = 20;
/// How long a leader may make no progress in a block or a batch of transactions before it is not
/// ready and hands over leadership, in seconds. The time doubles if that recurs.
pub const PRODUCER_STALL_SECONDS_MAX: u64 = 30;
/// Lower bound of the time in which a leader adds transactions to a block, in milliseconds. Within
/// the bounds, that time is the block time.
pub const BLOCK_BUILD_BUDGET_MS_MIN: u64 = 500;
/// Upper bound of the time in which a leader adds transactions to a block, in milliseconds.
pub const BLOCK_BUILD_BUDGET_MS_MAX: u64 = 2_000;
/// Maximum total size of the topics and data of one block's logs, in bytes. A compressed entry
/// cannot decode to more.
pub const BLOCK_EVENT_LOG_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Maximum number of blocks that a leader has proposed and not yet applied.
pub const IN_FLIGHT_BLOCK_COUNT_MAX: usize = 2;
/// Maximum number of proposed log entries that a leader caches in decoded form until it applies
/// them. It exceeds the number in flight.
pub const PROPOSED_ENTRY_CACHE_LEN_MAX: usize = 8;
/// Maximum number of non-empty blocks whose stage timings are retained (`blockraft_txTimeline`),
/// and of blocks in a cluster report.
pub const TX_TIMELINE_BLOCK_COUNT_MAX: usize = 256;
/// Maximum number of included transactions whose stage timings are retained; pending ones have the
/// same limit.
pub const TX_TIMELINE_TX_COUNT_MAX: usize = 200_000;
/// Maximum number of leader changes that a node remembers.
pub const ELECTION_HISTORY_LEN_MAX: usize = 32;
/// Maximum number of transactions whose timings are sampled for a node's part of the cluster status
/// report.
pub const LATENCY_SAMPLE_TX_COUNT_MAX: usize = 1_024;
/// Maximum offset of a leader's clock from those of the other voters, in milliseconds.
pub const CLOCK_OFFSET_MS_MAX: u64 = 60_000;
/// Maximum number of log entries in one Raft append request.
pub const APPEND_ENTRY_COUNT_MAX: u64 = 256;
/// Maximum size of one frame between nodes, in bytes. A longer frame closes the connection before
/// any allocation.
pub const PEER_FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Size of one range of state or blocks in a state transfer or a backup, in bytes, unless a single
/// block is larger.
pub const STATE_TRANSFER_PART_BYTES: usize = 4 * 1024 * 1024;
/// Maximum size of the data in one state transfer response, in bytes. A larger part takes several
/// responses.
pub const STATE_TRANSFER_CHUNK_BYTES_MAX: usize = 8 * 1024 * 1024;
/// How long the Raft log and historical state are retained for a member that has fallen silent
/// during a state transfer, in milliseconds.
pub const STATE_TRANSFER_RETENTION_MS: u64 = 60_000;
/// Size at which the Raft log is purged to half that size, in bytes; at most a twentieth of its
/// disk.
pub const RAFT_LOG_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Number of applied entries between two purges of the Raft log.
pub const SNAPSHOT_ENTRY_INTERVAL: u64 = 20_000;
/// Number of applied entries that a purge retains in the Raft log, for followers that lag a little.
pub const RAFT_LOG_RETAINED_ENTRY_COUNT: u64 = 10_000;

// Distributed execution.

/// Maximum time to wait beyond the estimate for a member that executes part of a block (a work
/// unit), in microseconds. The leader then executes that part itself.
pub const WORK_UNIT_EXTRA_WAIT_US_MAX: u64 = 250_000;
/// Maximum estimated execution time that a leader waits for when another member executes part of a
/// block, in microseconds.
pub const WORK_UNIT_ESTIMATE_US_MAX: u64 = 2_000_000;
/// Minimum time to wait beyond the estimate for a member that executes part of a block (a work
/// unit), in microseconds.
pub const WORK_UNIT_EXTRA_WAIT_US_MIN: u64 = 5_000;
/// Timeout for a member that is to execute part of a block to apply the block's parent, and for the
/// leader to see that execution start, in milliseconds.
pub const WORK_UNIT_PARENT_BLOCK_TIMEOUT_MS: u64 = 2_000;
/// Timeout for the result of a member that executes part of a block (a work unit), in milliseconds.
/// A late result only shows that the member is available again.
pub const WORK_UNIT_TIMEOUT_MS: u64 = 10_000;
/// Maximum number of requests to execute part of a block that are queued at one member, and
/// assigned to it by a leader at a time.
pub const WORK_UNIT_QUEUE_LEN_MAX: usize = 64;
/// Maximum number of finished distributed block executions whose late responses are still counted.
pub const CLOSED_EXECUTION_JOB_COUNT_MAX: usize = 16;
/// Maximum number of files that a node retains as evidence of errors in its local state.
pub const DIVERGENCE_EVIDENCE_FILE_COUNT_MAX: usize = 16;
/// Maximum total size of the evidence files with transactions from discarded log entries, in bytes.
/// The oldest files are evicted first.
pub const DISCARDED_TX_FILES_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of recorded Raft leader terms, across which a returning member can prove that the
/// cluster continues its state. After more elections, it compares heads.
pub const LEADERSHIP_COUNT_MAX: usize = 10_000;
/// Maximum number of replaced copies of the database (retired generations) that a data directory
/// retains. A member that would need another one stays unready.
pub const RETIRED_GENERATION_COUNT_MAX: usize = 3;
/// Maximum number of retained records of blocks that differ from serial execution. The first ones
/// are kept.
pub const AUDIT_DIFFERENCE_RECORD_COUNT_MAX: usize = 8;
/// Maximum number of blocks that wait for the execution audit with `--audit all`. Further blocks
/// are skipped.
pub const AUDIT_QUEUE_LEN_MAX: usize = 16_384;
/// Maximum estimated memory of the blocks that wait for the execution audit with `--audit all`, in
/// bytes. Further blocks are skipped.
pub const AUDIT_QUEUE_BYTES_MAX: usize = 256 << 20;
/// Maximum number of transaction kinds (callee and selector) whose execution costs are remembered.
pub const TX_COST_PREDICTION_COUNT_MAX: usize = 4_096;
/// Maximum memory of the table that predicts which accounts and slots calls write, in bytes.
pub const TX_WRITE_PREDICTION_BYTES_MAX: usize = 16 << 20;

// Gateway.

/// Maximum number of sender recovery batches that a member has in flight to one peer. At the limit:
/// continues.
pub const SENDER_RECOVERY_IN_FLIGHT_MAX: usize = 2;
/// Timeout for a peer to return recovered senders, in milliseconds. The requesting member then
/// recovers them locally. At the limit: continues.
pub const SENDER_RECOVERY_TIMEOUT_MS: u64 = 500;
/// Initial backoff from a peer that did not recover a batch's senders in time, in microseconds.
/// At the limit: continues.
pub const SENDER_RECOVERY_BACKOFF_US: u64 = 1_000_000;

/// Maximum number of submitted transactions that wait at one node to be accepted into the pool or
/// refused. At the limit: refuses.
pub const TX_SUBMISSION_QUEUE_LEN_MAX: usize = 32_768;
/// How long a write waits for a leader before it fails, in milliseconds. At the limit: refuses.
pub const NO_LEADER_TIMEOUT_MS: u64 = 10_000;
/// Timeout for a peer's response to a probe of its clock and chain, in milliseconds. At the limit:
/// continues.
pub const PEER_PROBE_TIMEOUT_MS: u64 = 500;
/// Timeout for a peer's part of a cluster status report, in milliseconds. At the limit: continues.
pub const PEER_REPORT_TIMEOUT_MS: u64 = 250;
/// Maximum number of connections that a node accepts from other nodes. At the limit: refuses.
pub const PEER_CONNECTION_COUNT_MAX: usize = 256;

// Operators.

/// Maximum number of operator commands that a running node executes at a time.
pub const OPERATOR_REQUEST_COUNT_MAX: usize = 16;
/// Maximum number of new nodes, still without a Raft log, that a member remembers after they have
/// introduced themselves.
pub const JOINING_NODE_COUNT_MAX: usize = 64;
/// Maximum size of an operator's command to a running node, in bytes. Two full allowlists fit.
/// At the limit: refuses.
pub const OPERATOR_REQUEST_BYTES_MAX: u64 = 20 * 1024 * 1024;
/// Maximum number of log entries that a member may lack when it is promoted to voter, because
/// commits may have to wait for them.
pub const LEARNER_PROMOTION_LAG_ENTRIES_MAX: u64 = 256;
/// How long `member promote` waits for a node to catch up and to dial the leader, in milliseconds.
/// At the limit: refuses.
pub const LEARNER_PROMOTION_WAIT_MS_MAX: u64 = 20_000;
/// Maximum unpacked size of a configuration file, an allowlist, a key, a certificate or a block
/// header. At the limit: refuses.
pub const SMALL_FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Maximum unpacked size of a file that is read whole: the genesis of `anvil --init` or `replay`, a
/// file of a replay pack, or a test fixture. At the limit: refuses.
pub const IN_MEMORY_FILE_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;

// Storage.

/// Maximum number of blocks that are visible but not yet persisted. Beyond it, applying entries
/// waits for the disk.
pub const UNPERSISTED_BLOCK_COUNT_MAX: usize = 256;
/// Maximum number of unpersisted blocks of a temporary chain, such as that of `blockraft anvil`. No
/// start replays its blocks, and a revert of unpersisted ones needs no write.
pub const TEMPORARY_UNPERSISTED_BLOCK_COUNT_MAX: usize = 4_096;
/// Maximum number of changed accounts and slots in blocks that are visible but not yet persisted.
pub const UNPERSISTED_STATE_KEY_COUNT_MAX: usize = 2_000_000;
/// Maximum memory of changes that are visible but not yet persisted, in bytes. The limit is half of
/// `--trie-memory` if that is less, but at least 128 MiB.
pub const UNPERSISTED_BYTES_MAX: usize = 2 * 1024 * 1024 * 1024;
/// Maximum memory of the changed rows that a large state collects before it writes them to its
/// tables, in bytes. The limit is a tenth of `--memory` if that is less.
pub const STATE_ROW_BUFFER_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Default number of recent blocks whose historical state can be read.
pub const STATE_HISTORY_BLOCK_COUNT_DEFAULT: u64 = 100_000;
/// Number of recent blocks whose block access lists are retained: 14,299 epochs (EIP-7928).
pub const BAL_RETENTION_BLOCK_COUNT: u64 = 14_299 * 32;
/// Target size of a segment, an immutable file of old blocks, before compression, in bytes. A
/// segment ends with the first block that brings it to this size.
pub const BLOCK_SEGMENT_TARGET_BYTES: u64 = 16 * 1024 * 1024;
/// Maximum number of blocks in one segment, an immutable file of old blocks.
pub const SEGMENT_BLOCK_COUNT_MAX: u64 = 8_192;
/// Maximum number of segments (immutable files of old blocks) that are open at a time. At the
/// limit: evicts.
pub const OPEN_SEGMENT_COUNT_MAX: usize = 16;
/// Maximum memory of each cache of stored blocks (decoded blocks, frames of segments, and slices of
/// other blocks), in bytes. At the limit: evicts.
pub const BLOCK_CACHE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum memory of each cache of the block index (pages, outlines of large blocks, hash tags of
/// unsealed blocks, and keys of unwritten blocks), in bytes. At the limit: evicts.
pub const BLOCK_INDEX_CACHE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum memory of the most recently persisted blocks, which stay decoded for clients, in bytes.
pub const RECENT_BLOCK_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum number of damaged blocks that a store remembers until they are repaired; the background
/// check of stored data finds the others again.
pub const DAMAGED_BLOCK_COUNT_MAX: usize = 65_536;
/// Maximum size of the blocks in one response to a member that repairs or completes its chain, in
/// bytes. A larger block is sent by itself.
pub const BLOCK_FETCH_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum address space, and so size, of one MDBX environment, in bytes: MDBX's limit at our page
/// size.
pub const MDBX_MAP_BYTES_MAX: usize = 8 * 1024 * 1024 * 1024 * 1024;
/// Minimum address space of an MDBX environment, even on a smaller disk, in bytes.
pub const MDBX_MAP_BYTES_MIN: usize = 256 * 1024 * 1024 * 1024;
/// Minimum free disk space that a node needs to start, in bytes.
pub const STARTUP_FREE_DISK_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// Minimum free disk space that a leader needs to build blocks and admit transactions, in bytes.
pub const LEADER_FREE_DISK_BYTES_MIN: u64 = 32 * 1024 * 1024;

// Import.

/// Maximum RLP size of one block in a chain file, in bytes. A larger block is invalid under every
/// hardfork.
pub const IMPORT_BLOCK_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Maximum number of blocks in one import batch, which is decoded and has its senders recovered
/// ahead of execution.
pub const IMPORT_BATCH_BLOCK_COUNT_MAX: usize = 256;
/// Size at which an import batch of decoded blocks is complete, in bytes.
pub const IMPORT_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of decoded import batches that wait for execution.
pub const IMPORT_BATCH_QUEUE_LEN_MAX: usize = 2;
/// Number of imported blocks that triggers a write to disk.
pub const IMPORT_FLUSH_THRESHOLD_BLOCKS: usize = 1024;
/// Number of accounts and slots changed by imported blocks that triggers a write to disk.
pub const IMPORT_FLUSH_THRESHOLD_STATE_KEYS: usize = 250_000;
/// Number of pending writes at which an import waits for the disk.
pub const IMPORT_WRITE_QUEUE_LEN_MAX: usize = 3;
/// Maximum number of blocks that an import may unwind for a better branch, within the retained
/// history.
pub const IMPORT_REORG_BLOCK_COUNT_MAX: u64 = 4096;
/// Maximum number of valid side-branch blocks that an import remembers.
pub const IMPORT_SIDE_CHAIN_BLOCKS_MAX: usize = 8192;
/// Maximum number of changed accounts and slots in the side-branch blocks that an import remembers.
pub const IMPORT_SIDE_CHAIN_STATE_KEYS_MAX: usize = 4_000_000;

// Settings.

/// Maximum number of settings changes that are retained individually; older ones are merged.
/// At the limit: continues.
pub const SETTINGS_CHANGE_COUNT_MAX: usize = 128;
/// Maximum number of settings changes that are scheduled for future blocks. At the limit: refuses.
pub const SETTINGS_PENDING_CHANGE_COUNT_MAX: usize = 64;
/// Maximum number of accounts in each allowlist (senders and deployers), in a change or a genesis
/// file. At the limit: refuses.
pub const ALLOWLIST_ADDRESS_COUNT_MAX: usize = 100_000;
/// Maximum number of clients' keys that `blockraft key add` gives a chain. At the limit: refuses.
pub const KEY_COUNT_MAX: usize = 1_000;
/// Maximum length of a key's name, in bytes. At the limit: refuses.
pub const KEY_NAME_BYTES_MAX: usize = 64;
/// Maximum number of origins of one key. At the limit: refuses.
pub const KEY_ORIGIN_COUNT_MAX: usize = 32;
/// Maximum timestamp of a genesis or a hardfork, in Unix seconds (the year 5138). A higher value is
/// assumed to be in milliseconds. At the limit: refuses.
pub const TIMESTAMP_SECONDS_MAX: u64 = 100_000_000_000;

// Development chains.

/// Maximum number of `evm_snapshot` snapshots; the oldest are evicted first. At the limit: evicts.
pub const DEVELOPMENT_SNAPSHOT_COUNT_MAX: usize = 4_096;
/// Maximum number of blocks whose account edits by development RPC methods are retained; the states
/// of older blocks are then not available. At the limit: evicts.
pub const DEVELOPMENT_EDITED_BLOCK_COUNT_MAX: usize = 16_384;
/// Maximum memory of the cached account edits of blocks below the head, in bytes; the others stay
/// on disk. At the limit: evicts.
pub const DEVELOPMENT_EDIT_CACHE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum number of ranges of blocks that were loaded without their states; the two oldest are
/// merged, and the states between them are no longer served. At the limit: evicts.
pub const DEVELOPMENT_LOADED_RANGE_COUNT_MAX: usize = 1_024;
/// How long a load of a saved state keeps its pause of interval mining without a renewal, in
/// seconds. The load then fails. At the limit: refuses.
pub const DEVELOPMENT_LOAD_LEASE_SECONDS: u64 = 15;
/// How long a load of a saved state or a reorg may pause mining without progress, in seconds. The
/// request then fails. At the limit: refuses.
pub const DEVELOPMENT_LOAD_STALL_SECONDS_MAX: u64 = 60;
/// How long a load of a saved state waits for another one to end, in seconds. At the limit:
/// refuses.
pub const DEVELOPMENT_LOAD_WAIT_SECONDS_MAX: u64 = 60;
/// Maximum number of blocks that a client may mine with one request. At the limit: refuses.
pub const DEVELOPMENT_MINED_BLOCK_COUNT_MAX: u64 = 1_000_000;
/// Maximum number of requested empty blocks that are proposed and not yet applied; they share
/// flushes of the log. At the limit: waits.
pub const DEVELOPMENT_IN_FLIGHT_BLOCK_COUNT_MAX: usize = 32;
/// Maximum JSON size of a state in `anvil_dumpState` and `anvil_loadState`, in bytes; a state file
/// has no limit. At the limit: refuses.
pub const DEVELOPMENT_STATE_DUMP_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Maximum JSON size of one string, block or receipt in a saved state, in bytes. It excludes a
/// block's account changes and anvil's traces. At the limit: refuses.
pub const DEVELOPMENT_STATE_RECORD_BYTES_MAX: u64 = 2 * PEER_FRAME_BYTES_MAX as u64;
/// Maximum window of a state in `anvil_loadState` that is compressed with zstd, in bytes. It is
/// that of `zstd --long`. At the limit: refuses.
pub const DEVELOPMENT_STATE_WINDOW_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Maximum size of a request or a response of `blockraft anvil`, in bytes. At the limit: refuses.
pub const DEVELOPMENT_RPC_MESSAGE_BYTES_MAX: u32 = 128 * 1024 * 1024;
/// Maximum gas of a call on `blockraft anvil`, and with any `--rpc.gascap`. It pays for less than
/// 1 GiB of memory. At the limit: clamps.
pub const DEVELOPMENT_CALL_GAS_MAX: u64 = 1 << 40;
/// Maximum total size of the blobs that `blockraft anvil` retains, in bytes; the oldest are evicted
/// first. At the limit: evicts.
pub const DEVELOPMENT_BLOB_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Maximum size of the account changes that test methods leave in a cluster without a block, in
/// bytes. The next block's log entry has them, and room for transactions. At the limit: refuses.
pub const DEVELOPMENT_HEAD_EDIT_BYTES_MAX: usize =
    PAYLOAD_ENTRY_BYTES_MAX - BLOCK_ENTRY_BYTES_MAX / 8;
/// Size of the code and storage in one Raft log entry of account edits, in bytes; further accounts
/// go into the next entry. At the limit: continues.
pub const ACCOUNT_EDIT_ENTRY_TARGET_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of blocks that a development RPC method may unwind. At the limit: refuses.
pub const DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX: u64 = STATE_HISTORY_BLOCK_COUNT_DEFAULT;
/// Maximum memory of the blocks that a development RPC method unwinds and reports to clients, in
/// bytes. Older ones are unwound unread, which ends subscriptions to logs. At the limit: continues.
pub const DEVELOPMENT_UNWOUND_BLOCK_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Maximum number of payments that the faucet makes at once, to all callers together. At the limit:
/// refuses.
pub const FAUCET_PAYMENT_BURST_MAX: u64 = 30;
/// Milliseconds after which the faucet may make one more payment. At the limit: refuses.
pub const FAUCET_PAYMENT_INTERVAL_MS: u64 = 2_000;
/// Maximum size of an artifact's file; a larger one is skipped. At the limit: refuses.
pub const ARTIFACT_FILE_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Maximum length of the name of a contract, function, event, error or parameter in an artifact, in
/// characters. At the limit: refuses.
pub const ARTIFACT_NAME_LEN_MAX: usize = 256;
/// Maximum size of the names and ABIs in one upload request; `blockraft artifacts` divides a
/// project. At the limit: refuses.
pub const ARTIFACT_UPLOAD_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of all names and ABIs that were uploaded to a chain. At the limit: refuses.
pub const ARTIFACT_UPLOADS_TOTAL_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Maximum number of addresses, and of selectors, in `blockraft_contractNames`. At the limit:
/// refuses.
pub const CONTRACT_NAME_QUERY_LEN_MAX: usize = 2_048;
/// Maximum number of contracts in one page of `blockraft_addressBook`. At the limit: continues.
pub const ADDRESS_BOOK_PAGE_LEN_MAX: usize = 25;
/// Maximum number of recorded addresses that are examined for one page of `blockraft_addressBook`.
/// At the limit: continues.
pub const ADDRESS_BOOK_SCAN_LEN_MAX: usize = 4_096;
/// Maximum number of failed gas estimates that a development node retains and lists. At the limit:
/// evicts.
pub const FAILED_ESTIMATE_COUNT_MAX: usize = 50;
/// Maximum retained size of a failed estimate's input, of its revert data and of its message; the
/// rest is dropped. At the limit: continues.
pub const FAILED_ESTIMATE_FIELD_BYTES_MAX: usize = 8 * 1024;
/// Maximum size of the arguments that are decoded for a terminal; longer ones stay hexadecimal. At
/// the limit: continues.
pub const ABI_DECODED_BYTES_MAX: usize = 128 * 1024;

// Forks.

/// Maximum number of concurrent requests to the remote node (upstream) from which a forked chain
/// reads. At the limit: waits.
pub const UPSTREAM_REQUEST_COUNT_MAX: usize = 32;
/// Maximum number of JSON-RPC calls in one batch to another chain's node; further calls go into
/// further batches. At the limit: continues.
pub const UPSTREAM_BATCH_LEN_MAX: usize = 100;
/// Maximum size of one response from another chain's node, in bytes. At the limit: refuses.
pub const UPSTREAM_RESPONSE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Maximum number of missing state keys that one trial execution on a forked chain collects for
/// fetching from the remote node; the run restarts once they are fetched. At the limit: continues.
pub const FORK_PREFETCH_KEY_COUNT_MAX: usize = 4096;
/// Maximum total size of the remote chain's blocks and receipts that a forked chain caches, in
/// bytes; later ones are requested each time. At the limit: continues.
pub const FORK_RESPONSE_CACHE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Maximum number of filters whose first poll will include logs from before the forked block; the
/// oldest is evicted first. At the limit: evicts.
pub const FORK_FILTER_COUNT_MAX: usize = 1024;
/// How long block building waits for state from a forked chain's remote node, in milliseconds; the
/// transactions that need it are then deferred. At the limit: continues.
pub const FORK_BUILD_FETCH_TIMEOUT_MS: u64 = 3_000;
/// Maximum number of blocks imported from another chain's node in one head update, unless a reorg
/// replaces more. At the limit: continues.
pub const UPSTREAM_SYNC_BATCH_BLOCKS_MAX: u64 = 64;
/// Maximum number of recorded changes of the set of Besu's or GoQuorum's deviations with which a
/// proof-of-authority chain is executed. At the limit: refuses.
pub const POA_CLIENT_VARIANT_COUNT_MAX: usize = 1024;
/// Size at which a batch of blocks imported from another chain's node is complete, in bytes. One
/// batch is fetched while another is executed. At the limit: continues.
pub const UPSTREAM_SYNC_BATCH_TARGET_BYTES: usize = 1024 * 1024;
/// Size of the state values fetched from a forked chain's remote node in one Raft log entry, in
/// bytes; further values go into further entries. At the limit: continues.
pub const FORK_BASE_VALUES_ENTRY_BYTES: usize = 1024 * 1024;
/// Average number of calls per second to a forked chain's remote node that all clients without the
/// key for development RPC methods may cause together. At the limit: refuses.
pub const FORK_UNAUTHENTICATED_CALLS_PER_SECOND: u32 = 10;
/// Maximum burst of calls to a forked chain's remote node that all clients without the key for
/// development RPC methods may cause together. At the limit: refuses.
pub const FORK_UNAUTHENTICATED_CALL_BURST_MAX: u32 = 5_000;
/// Maximum size of a block together with the state that it reads, when another chain's block is
/// replayed on a cluster, in bytes. At the limit: refuses.
pub const REPLAY_BLOCK_BYTES_MAX: usize = PEER_FRAME_BYTES_MAX - 1024 * 1024;
/// Maximum size of the disk cache of remote state for all forked chains, in bytes; the least
/// recently used fork is evicted first. At the limit: evicts.
pub const FORK_CACHE_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;

// RPC.

/// Maximum size of an RPC request body, in bytes (geth: 5 MiB). At the limit: refuses.
pub const RPC_REQUEST_BYTES_MAX: u32 = 5 * 1024 * 1024;
/// Maximum size of an RPC response body, in bytes (geth: 25 MB per batch). At the limit: refuses.
pub const RPC_RESPONSE_BYTES_MAX: u32 = 25 * 1024 * 1024;
/// Maximum size of an RPC response with the transactions, receipts or logs of one block, in bytes
/// (reth: 160 MB). In a batch, only the first call may exceed the usual limit. At the limit:
/// refuses.
pub const RPC_BLOCK_RESPONSE_BYTES_MAX: usize = 224 * 1024 * 1024;
/// Number of JSON values that one RPC parameter may have regardless of its size; an array counts
/// twice and an object three times. A `tracerConfig` may thus have about 3,000 objects, and typed
/// data about 10,000. At the limit: refuses.
pub const RPC_PARAM_VALUE_COUNT_BASE: usize = 128 * 1024;
/// Minimum JSON text that an RPC parameter needs for each value beyond the base allowance, in
/// bytes. At the limit: refuses.
pub const RPC_PARAM_BYTES_PER_VALUE_MIN: usize = 16;
/// Maximum number of calls in an RPC batch (geth: 1000). At the limit: refuses.
pub const RPC_BATCH_LEN_MAX: u32 = 1000;
/// Timeout for a whole RPC batch, in milliseconds. At the limit: refuses.
pub const RPC_BATCH_TIMEOUT_MS: u64 = 30_000;
/// Maximum number of connections to the RPC port; the one that has been idle for longest is evicted
/// first. A member has at most half of its limit on open files, and a forwarder a quarter. At the
/// limit: evicts.
pub const RPC_CONNECTION_COUNT_MAX: usize = 2_000;
/// Idle timeout of an RPC connection, in milliseconds (geth: 120 s). At the limit: closes.
pub const RPC_IDLE_TIMEOUT_MS: u64 = 120_000;
/// Timeout for an RPC request's body to arrive, in milliseconds (geth: 30 s). At the limit:
/// refuses.
pub const RPC_REQUEST_READ_TIMEOUT_MS: u64 = 30_000;
/// How long a client may leave its responses unread, in milliseconds. At the limit: closes.
pub const RPC_WRITE_STALL_TIMEOUT_MS: u64 = 30_000;
/// Maximum total size of the buffered requests and responses of all clients of a port, in bytes;
/// clients that do not read are evicted first. At the limit: evicts.
pub const RPC_BUFFERED_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Size of unread responses at which an RPC connection is paused, in bytes. At the limit: waits.
pub const RPC_CONNECTION_BUFFER_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum number of concurrent requests on one WebSocket, and also of its queued responses and
/// notifications. At the limit: waits.
pub const RPC_WEBSOCKET_MESSAGE_COUNT_MAX: usize = 1024;
/// Maximum number of concurrent read calls on one WebSocket. At the limit: waits.
pub const RPC_WEBSOCKET_READ_COUNT_MAX: usize = 8;
/// Maximum number of subscriptions on one connection. At the limit: refuses.
pub const RPC_SUBSCRIPTION_COUNT_MAX: usize = 1024;
/// Maximum number of hashes in a `transactionReceipts` subscription (geth: 200). At the limit:
/// refuses.
pub const RPC_SUBSCRIPTION_TX_HASH_COUNT_MAX: usize = 200;
/// Maximum number of blocks that a subscription reports from before the retained head changes, as
/// after a state transfer; up to 64 earlier ones without a matching log count too. At the limit:
/// closes.
pub const RPC_SUBSCRIPTION_MISSED_BLOCKS_MAX: u64 = 1088;
/// Gas cap of a call or an estimate without `--rpc.gascap` (geth: 50 million). From Amsterdam on,
/// state gas may raise it to the block gas limit. At the limit: clamps.
pub const RPC_GAS_CAP: u64 = 50_000_000;
/// Gas cap of a call or an estimate on a development chain without `--rpc.gascap`: the gas of its
/// default block. At the limit: clamps.
pub const RPC_DEVELOPMENT_GAS_CAP: u64 = 100_000_000;
/// Maximum number of started EVM calls over RPC that take turns on the worker threads, of which
/// half may be `debug_trace*`; reads have the same limit. A pool of more than 32 threads allows
/// two for each. At the limit: waits.
pub const RPC_CONCURRENT_CALL_COUNT_MAX: usize = 64;
/// Total time that an RPC call or read may wait for a worker thread, in milliseconds. At the limit:
/// refuses.
pub const RPC_WORKER_QUEUE_TIMEOUT_MS: u64 = 30_000;
/// Time that an `eth_call` may run, in milliseconds (geth: 5 s). Waiting for a thread does not
/// count. At the limit: refuses.
pub const RPC_EVM_TIMEOUT_MS: u64 = 5_000;
/// Time that an RPC read that executes no EVM call may run, in milliseconds. At the limit: refuses.
pub const RPC_READ_TIMEOUT_MS: u64 = 30_000;
/// Maximum number of blocks that one `eth_getLogs` may span. At the limit: refuses.
pub const RPC_LOGS_BLOCK_RANGE_MAX: u64 = 100_000;
/// Maximum number of logs that one `eth_getLogs` over several blocks may return. At the limit:
/// refuses.
pub const RPC_LOGS_COUNT_MAX: usize = 20_000;
/// Maximum number of blocks in one `eth_simulateV1`, including skipped numbers (geth: 256).
/// At the limit: refuses.
pub const RPC_SIMULATED_BLOCK_COUNT_MAX: u64 = 256;
/// Maximum number of calls in one simulated block (geth: 5000). At the limit: refuses.
pub const RPC_SIMULATED_BLOCK_CALL_COUNT_MAX: usize = 5_000;
/// Maximum number of calls in one `eth_simulateV1` (geth: 10,000). At the limit: refuses.
pub const RPC_SIMULATED_CALL_COUNT_MAX: usize = 10_000;
/// Maximum number of calls in one `trace_callMany`. At the limit: refuses.
pub const RPC_TRACED_CALL_COUNT_MAX: usize = 100_000;
/// Maximum total number of EVM steps in the traces of one response. At the limit: refuses.
pub const RPC_TRACE_STEP_COUNT_MAX: u64 = 200_000;
/// Maximum amount of EVM memory and input that the traces of one response may copy, in bytes.
/// At the limit: refuses.
pub const RPC_TRACE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum distance beyond the end of the EVM's memory that a tracer may read, in bytes (geth: the
/// same). At the limit: refuses.
pub const RPC_TRACE_PADDING_BYTES_MAX: usize = 1024 * 1024;
/// Time that a `debug_trace*` request may run without `--rpc.trace-timeout`, in milliseconds.
/// At the limit: refuses.
pub const RPC_TRACE_TIMEOUT_MS: u64 = 30_000;
/// Time that a `debug_trace*` request may run on a development chain without `--rpc.trace-timeout`,
/// in milliseconds. At the limit: refuses.
pub const RPC_DEVELOPMENT_TRACE_TIMEOUT_MS: u64 = 300_000;
/// Maximum memory of a JavaScript tracer, in bytes. At the limit: refuses.
pub const JS_TRACER_MEMORY_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// Maximum number of calls that one `trace_filter` over several blocks may return. At the limit:
/// refuses.
pub const RPC_TRACE_FILTER_COUNT_MAX: usize = 20_000;
/// Maximum number of slots in one `debug_storageRangeAt` response. A `debug_accountRange` with more
/// is refused. At the limit: clamps.
pub const RPC_STATE_RANGE_COUNT_MAX: usize = 10_000;
/// Maximum number of addresses in one log filter, and of topics at each position (geth: 1000).
/// At the limit: refuses.
pub const RPC_FILTER_ITEM_COUNT_MAX: usize = 1000;
/// Maximum number of blocks in one `eth_feeHistory` (geth: 1024). At the limit: clamps.
pub const RPC_FEE_HISTORY_BLOCK_COUNT_MAX: u64 = 1024;
/// Maximum number of percentiles in one `eth_feeHistory` (geth: 100). At the limit: refuses.
pub const RPC_FEE_HISTORY_PERCENTILE_COUNT_MAX: usize = 100;
/// Maximum number of slots in one `eth_getStorageValues` (geth: 1024). At the limit: refuses.
pub const RPC_STORAGE_VALUE_COUNT_MAX: usize = 1024;
/// Maximum number of accounts in one `debug_accountRange` (geth: 256). At the limit: clamps.
pub const RPC_ACCOUNT_RANGE_COUNT_MAX: usize = 256;
/// Maximum number of invalid blocks that `debug_getBadBlocks` returns (geth: 10). At the limit:
/// evicts.
pub const RPC_BAD_BLOCK_COUNT_MAX: usize = 10;
/// Maximum total RLP size of the invalid blocks retained for `debug_getBadBlocks`, in bytes; the
/// newest one always stays. At the limit: evicts.
pub const RPC_BAD_BLOCK_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum number of storage keys in one `eth_getProof` (geth: 1024). At the limit: refuses.
pub const RPC_PROOF_KEY_COUNT_MAX: usize = 1024;
/// Maximum number of changed keys that a proof for an older block unwinds in the head's trie. With
/// more, it builds separate subtries. At the limit: continues.
pub const RPC_PROOF_UNWIND_KEY_COUNT_MAX: usize = 1_000;
/// Maximum memory of each cache of `eth_feeHistory` (the tips of blocks, and their percentiles), in
/// bytes. At the limit: evicts.
pub const RPC_FEE_CACHE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum memory of the cached mid-block states from which traces resume, in bytes. At the limit:
/// evicts.
pub const RPC_TRACE_STATE_CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum memory of the cached calls of traced transactions, in bytes. At the limit: evicts.
pub const RPC_CALL_TRACE_CACHE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum size of the analysed contract code that is cached between blocks, and separately between
/// calls, in bytes. At the limit: evicts.
pub const CODE_CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Default timeout of `eth_sendRawTransactionSync` (EIP-7966), in milliseconds (geth: 20 s). At the
/// limit: refuses.
pub const RPC_SEND_SYNC_TIMEOUT_MS_DEFAULT: u64 = 20_000;
/// Maximum timeout of `eth_sendRawTransactionSync`, in milliseconds. At the limit: clamps.
pub const RPC_SEND_SYNC_TIMEOUT_MS_MAX: u64 = 30_000;
/// Maximum number of clients that receive the events of one node's live status web page. At the
/// limit: refuses.
pub const WEB_UI_CLIENT_COUNT_MAX: usize = 64;
/// How long a request waits for the block that its `x-blockraft-min-block` header requires, in
/// milliseconds. At the limit: refuses.
pub const RPC_BLOCK_CATCH_UP_TIMEOUT_MS: u64 = 5_000;
/// How long the forwarder retries a request that no member serves, in milliseconds. At the limit:
/// refuses.
pub const RPC_FORWARDER_RETRY_TIMEOUT_MS: u64 = 10_000;
/// How long a request can still enter the Raft log after the forwarder has given up on it, in
/// milliseconds. At the limit: refuses.
pub const RPC_FORWARDER_DEADLINE_MS: u64 = 3_000;
/// Maximum number of members that the forwarder uses in addition to those that it was given. At the
/// limit: clamps.
pub const RPC_FORWARDER_DISCOVERED_COUNT_MAX: usize = 64;
/// Maximum number of retained head changes from which a subscription catches up or resumes, and
/// of retained unwinds from which a filter continues. At the limit: evicts.
pub const HEAD_HISTORY_LEN_MAX: usize = 4096;
/// Maximum total size of the unwound logs that are retained for filters, and of the unwound blocks
/// for lagging subscriptions, in bytes; the oldest are evicted first. At the limit: evicts.
pub const HEAD_HISTORY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum number of filters installed on one node; the least recently polled is evicted first.
/// At the limit: evicts.
pub const RPC_FILTER_COUNT_MAX: usize = 1000;
/// Maximum number of filters whose cursors the forwarder holds; the least recently polled is
/// evicted first, and may then repeat events. At the limit: evicts.
pub const RPC_FORWARDER_CURSOR_COUNT_MAX: usize = 16_000;
/// Maximum total size of the filter criteria that the forwarder holds, in bytes; the least recently
/// polled filter is evicted first. At the limit: evicts.
pub const RPC_FORWARDER_CRITERIA_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum size of one filter that the forwarder can install again, in bytes; a larger one is held
/// only by the members. At the limit: evicts.
pub const RPC_FORWARDER_FILTER_BYTES_MAX: usize = 96 * 1024;
/// Idle time after which a filter is removed, in milliseconds (geth: 5 min). At the limit: evicts.
pub const RPC_FILTER_IDLE_TIMEOUT_MS: u64 = 300_000;
/// Maximum total size of the pending transactions that wait for a poll of any filter, in bytes; the
/// oldest are evicted first. At the limit: evicts.
pub const RPC_FILTER_PENDING_TX_BYTES_MAX: usize = 128 * 1024 * 1024;

// Engine API.

/// Maximum size of an Engine API request body, in bytes (geth: 128 MiB). At the limit: refuses.
pub const ENGINE_REQUEST_BYTES_MAX: u32 = 128 * 1024 * 1024;
/// Maximum size of an Engine API response body, in bytes. At the limit: refuses.
pub const ENGINE_RESPONSE_BYTES_MAX: u32 = 256 * 1024 * 1024;
/// Maximum number of connections to the Engine API's port. At the limit: evicts.
pub const ENGINE_CONNECTION_COUNT_MAX: usize = 64;
/// Maximum number of queued Engine API calls. At the limit: waits.
pub const ENGINE_CALL_QUEUE_LEN_MAX: usize = 64;
/// Maximum number of block bodies that one `engine_getPayloadBodies` may request (geth: 1024).
/// At the limit: refuses.
pub const ENGINE_BODIES_COUNT_MAX: u64 = 1024;
/// Maximum number of blocks that a consensus client may unwind at once. At the limit: refuses.
pub const ENGINE_REORG_BLOCK_COUNT_MAX: u64 = 256;
/// Maximum number of valid payloads retained in memory, whether they are on the head's branch or
/// not. At the limit: evicts.
pub const ENGINE_PAYLOAD_COUNT_MAX: usize = 512;
/// Maximum number of changed accounts and slots in the valid payloads retained in memory. At the
/// limit: evicts.
pub const ENGINE_PAYLOAD_STATE_KEYS_MAX: usize = 4_000_000;
/// Maximum memory of the transactions and receipts in the retained valid payloads, in bytes.
/// At the limit: evicts.
pub const ENGINE_PAYLOAD_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Maximum total size of the payloads submitted by consensus clients that every member retains,
/// executed or not, in bytes. At the limit: evicts.
pub const ENGINE_SUBMITTED_PAYLOAD_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Timeout of an Engine API call, in milliseconds (specification: 8 s). At the limit: refuses.
pub const ENGINE_RESPONSE_TIMEOUT_MS: u64 = 7_000;
/// How long a member looks for an unknown payload id, in milliseconds (specification: 1 s).
/// At the limit: refuses.
pub const ENGINE_PAYLOAD_ID_TIMEOUT_MS: u64 = 700;
/// Maximum time spent adding transactions to a payload for a consensus client, in milliseconds.
/// At the limit: clamps.
pub const ENGINE_PAYLOAD_BUILD_MS_MAX: u64 = 500;
/// Maximum number of remembered hashes of invalid payloads. At the limit: evicts.
pub const ENGINE_INVALID_PAYLOAD_COUNT_MAX: usize = 512;
/// Maximum number of payloads that are being built for a consensus client. At the limit: evicts.
pub const ENGINE_PAYLOAD_BUILD_COUNT_MAX: usize = 16;
/// Maximum number of blobs that one `engine_getBlobs` may request. At the limit: refuses.
pub const ENGINE_BLOBS_COUNT_MAX: usize = 128;
