//! Every limit of the system, in one place. A full queue is a typed refusal, never a growing buffer.

/// A raw transaction, bytes (geth: 128 KiB).
pub const TX_SIZE_MAX: usize = 128 * 1024;
/// Blobs of one transaction (EIP-7594).
pub const BLOBS_PER_TX_MAX: usize = 6;
/// A raw transaction with its blobs and their proofs, bytes (geth: 1 MiB). One fits into an `Admit` entry.
pub const BLOB_TX_SIZE_MAX: usize = 1000 * 1024;

// Pool.

/// Transactions in the replicated pool.
pub const POOL_TX_COUNT_MAX: usize = 200_000;
/// Bytes of raw transactions in the replicated pool.
pub const POOL_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Transactions of one sender in the pool.
pub const POOL_TX_PER_SENDER_MAX: usize = 16_384;
/// Blob transactions of one sender in the pool (geth: 16). Blobs count among the pool's bytes.
pub const POOL_BLOB_TX_PER_SENDER_MAX: usize = 16;
/// Transactions behind nonce gaps in the pool. When there are more, the oldest give way.
pub const POOL_GAPPED_TX_COUNT_MAX: usize = POOL_TX_COUNT_MAX / 4;
/// How long a transaction may wait behind a nonce gap, from its admission, milliseconds (geth: 3 hours).
pub const POOL_GAPPED_LIFETIME_MS: u64 = 3 * 60 * 60 * 1000;
/// Transactions that left the pool without a receipt and whose reason a member remembers.
pub const POOL_DEPARTURE_COUNT_MAX: usize = 65_536;
/// Time after which the block of the tag `pending` takes no further transaction, milliseconds.
pub const PENDING_RUN_MS_MAX: u64 = 500;
/// Least rise of the fee with which a transaction replaces another, percent (geth: PriceBump).
pub const POOL_PRICE_BUMP_PERCENT: u128 = 10;
/// The same for transactions with blobs, percent (geth: blobpool's PriceBump).
pub const POOL_BLOB_PRICE_BUMP_PERCENT: u128 = 100;

// Raft log.

/// Transactions in one `Admit` entry.
pub const ADMIT_TX_COUNT_MAX: usize = 2_000;
/// Bytes of raw transactions in one `Admit` entry.
pub const ADMIT_BYTES_MAX: usize = 1024 * 1024;
/// Blobs of a block that a setting may allow.
pub const BLOCK_BLOB_COUNT_MAX: u64 = 4096;
/// Transactions in one block.
pub const BLOCK_TX_COUNT_MAX: usize = 65_536;
/// Bytes of the log entry of a block that a leader proposes: it fits into a frame, and arrives before an election begins.
pub const BLOCK_ENTRY_BYTES_MAX: usize = FRAME_BYTES_MAX / 2;
/// Bytes of the log entry of a consensus client's payload: a frame, less room for its headers.
pub const PAYLOAD_ENTRY_BYTES_MAX: usize = FRAME_BYTES_MAX - 1024 * 1024;
/// Longest run of a transaction in a block that is built, seconds; up to one more may pass. Gas limits it to far less, unless the
/// executor is at fault.
pub const TX_RUN_SECONDS_MAX: u32 = 20;
/// Time after which a leader adds no transaction to a block, milliseconds: the block time, but at least this.
pub const BLOCK_RUN_MS_MIN: u64 = 500;
/// The most that this time is, however long the block time, milliseconds.
pub const BLOCK_RUN_MS_MAX: u64 = 2_000;
/// Topics and data of the logs of one block, bytes. A compressed entry cannot decode to more.
pub const BLOCK_LOG_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Most blocks that a leader has proposed and not applied yet.
pub const PIPELINE_BLOCK_COUNT_MAX: usize = 2;
/// Proposed entries that a leader keeps decoded until it applies them: more than it has in flight.
pub const OWN_ENTRY_COUNT_MAX: usize = 8;
/// Blocks whose stage times are kept (`blockraft_txTimeline`).
pub const TIMELINE_BLOCK_COUNT_MAX: usize = 256;
/// Transactions in those blocks; also those in no block yet whose times are kept.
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
/// Bytes of a snapshot chunk on the wire.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1024 * 1024;
/// Bytes of a range of the state or of blocks in a transfer or a backup, unless a single block is longer.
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

/// Longest wait for an executor beyond the estimate for its share, microseconds. Then the share goes to another one, which is
/// given the same time.
pub const HEDGE_US_MAX: u64 = 250_000;
/// Longest estimate of a share that a leader waits for, microseconds.
pub const UNIT_RUN_US_MAX: u64 = 2_000_000;
/// Shortest such wait, microseconds.
pub const HEDGE_US_MIN: u64 = 5_000;
/// Longest wait of an executor until it has applied the parent of a unit's block, and of a leader until the unit starts,
/// milliseconds.
pub const UNIT_PARENT_WAIT_MS: u64 = 2_000;
/// Longest wait for the answer to a unit, milliseconds. Late answers are not used, but compared.
pub const UNIT_ANSWER_WAIT_MS: u64 = 10_000;
/// Units that wait at one executor, and units that a leader gives it at a time.
pub const UNIT_QUEUE_LEN_MAX: usize = 64;
/// Closed jobs whose late answers are still compared.
pub const CLOSED_JOB_COUNT_MAX: usize = 16;
/// Changed keys that a member's subtries of other owners may lack before it updates them.
pub const TRIE_LAG_KEY_COUNT_MAX: usize = 50_000;
/// Files that a node keeps as evidence of errors in its own state.
pub const EVIDENCE_FILE_COUNT_MAX: usize = 16;
/// Disagreements between executors that are kept.
pub const UNIT_EVIDENCE_COUNT_MAX: usize = 8;
/// Kinds of transactions (callee and selector) whose costs and writes are remembered.
pub const PREDICTED_KIND_COUNT_MAX: usize = 4_096;

// Gateway.

/// Batches whose senders one other member recovers at a time for a gateway.
pub const RECOVERY_IN_FLIGHT_MAX: usize = 2;
/// Longest wait of a gateway for recovered senders, milliseconds. Then it recovers them itself.
pub const RECOVERY_WAIT_MS: u64 = 500;
/// First pause of a member that did not recover a batch in time, microseconds.
pub const RECOVERY_PAUSE_US: u64 = 1_000_000;

/// Transactions that wait at one node for a verdict.
pub const SUBMISSION_QUEUE_LEN_MAX: usize = 32_768;
/// How long a write waits for a leader before it fails, milliseconds.
pub const LEADER_WAIT_MS: u64 = 10_000;
/// Longest wait for the status of another member, milliseconds.
pub const PEER_ANSWER_WAIT_MS: u64 = 500;
/// How long another member is waited for when a report on the cluster is made, milliseconds.
pub const PEER_REPORT_WAIT_MS: u64 = 250;
/// Connections that a node accepts from other nodes.
pub const PEER_CONNECTION_COUNT_MAX: usize = 256;

// Operators.

/// Commands that a running node carries out at a time.
pub const OPERATOR_COUNT_MAX: usize = 16;
/// Nodes without a log that a member remembers.
pub const VISITOR_COUNT_MAX: usize = 64;
/// A command to a running node, bytes.
pub const OPERATOR_REQUEST_BYTES_MAX: u64 = 4096;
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
/// Decoded blocks that a store keeps for further reads; likewise decompressed frames of segments.
pub const BLOCK_CACHE_COUNT_MAX: usize = 64;
/// Memory of each of these two caches, bytes.
pub const BLOCK_CACHE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Damaged blocks that a store remembers until they are healed; the scrub finds the others again.
pub const DAMAGED_BLOCK_COUNT_MAX: usize = 65_536;
/// Blocks in one response to a member that heals or completes its chain, bytes; a larger block comes alone.
pub const BLOCK_FETCH_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Address space of one MDBX environment, and so its largest size, bytes: MDBX's limit at our page size.
pub const MDBX_MAP_BYTES_MAX: usize = 8 * 1024 * 1024 * 1024 * 1024;
/// Address space of an environment whose disk is smaller than this, bytes.
pub const MDBX_MAP_BYTES_MIN: usize = 256 * 1024 * 1024 * 1024;
/// Free space on a disk that a node needs to start, bytes.
pub const START_DISK_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// Free space on its disks below which a node makes no blocks and takes no transactions as leader, bytes.
pub const LEADER_DISK_BYTES_MIN: u64 = 32 * 1024 * 1024;

// Import.

/// RLP of one block of a chain file, bytes; a longer one is no block of any fork.
pub const IMPORT_BLOCK_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Blocks that are decoded and whose senders are recovered in one go, ahead of execution.
pub const IMPORT_BATCH_BLOCK_COUNT_MAX: usize = 256;
/// Bytes of blocks from which on such a batch takes no further one.
pub const IMPORT_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Such batches that wait for their execution.
pub const IMPORT_BATCH_QUEUE_LEN_MAX: usize = 2;
/// Imported blocks from which on they are written in one go.
pub const IMPORT_WRITE_BLOCK_COUNT: usize = 1024;
/// Changed keys in imported blocks from which on they are written in one go.
pub const IMPORT_WRITE_KEY_COUNT: usize = 250_000;
/// Such batches that may wait to be written before the import waits for the disk.
pub const IMPORT_WRITE_QUEUE_LEN_MAX: usize = 3;
/// Blocks that an import may take back for a better branch, within the history that is kept.
pub const IMPORT_REORG_BLOCK_COUNT_MAX: u64 = 4096;
/// Valid blocks beside the best branch that an import remembers.
pub const IMPORT_SIDE_BLOCK_COUNT_MAX: usize = 8192;
/// Changed keys in those blocks.
pub const IMPORT_SIDE_KEY_COUNT_MAX: usize = 4_000_000;

// Settings.

/// Changes of settings that are kept one by one; the oldest are kept as one.
pub const SETTINGS_CHANGE_COUNT_MAX: usize = 128;
/// Changes of settings that may wait for their block: fewer than are kept.
pub const SETTINGS_WAITING_COUNT_MAX: usize = 64;

// Development chains.

/// Moments that a development chain remembers; the oldest are forgotten.
pub const DEVELOPMENT_SNAPSHOT_COUNT_MAX: usize = 4_096;
/// Blocks on top of which clients have changed accounts; the oldest are read without those changes from then on.
pub const DEVELOPMENT_EDITED_BLOCK_COUNT_MAX: usize = 16_384;
/// Blocks that a client may ask for at once.
pub const DEVELOPMENT_MINED_BLOCK_COUNT_MAX: u64 = 1_000_000;
/// Empty blocks of those that a leader has proposed and not applied yet: they share flushes of the log.
pub const DEVELOPMENT_PIPELINE_BLOCK_COUNT_MAX: usize = 32;
/// JSON of the accounts that a client may load at once, bytes.
pub const DEVELOPMENT_DUMP_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// A request or a response in anvil's dialect, bytes.
pub const DEVELOPMENT_MESSAGE_BYTES_MAX: u32 = 128 * 1024 * 1024;
/// Gas of a call in anvil's dialect. It pays for less than 1 GiB of memory.
pub const DEVELOPMENT_CALL_GAS_MAX: u64 = 1 << 40;
/// Blobs that a node in anvil's dialect keeps, bytes; the oldest are evicted.
pub const DEVELOPMENT_BLOB_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Blocks below the head of which a saved state has the empty ones, too.
pub const DEVELOPMENT_SAVED_EMPTY_BLOCK_COUNT_MAX: u64 = 10_000;
/// Code and storage in one `Development` entry from which on the next account comes in another one, bytes.
pub const DEVELOPMENT_EDIT_BYTES: usize = 4 * 1024 * 1024;
/// Blocks that a client may take back: as many as every member keeps the state of.
pub const DEVELOPMENT_UNWOUND_BLOCK_COUNT_MAX: u64 = HISTORY_BLOCK_COUNT_DEFAULT;

// Forks.

/// Requests to a fork's upstream that are under way; more wait.
pub const UPSTREAM_REQUEST_COUNT_MAX: usize = 32;
/// Calls in one batch to the upstream; more make further batches.
pub const UPSTREAM_BATCH_LEN_MAX: usize = 100;
/// Bytes of one response of the upstream; a longer one is an error.
pub const UPSTREAM_RESPONSE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Keys that one trial run finds; it begins again when they are fetched.
pub const FORK_TRIAL_KEY_COUNT_MAX: usize = 4096;
/// Bytes of the upstream's blocks and receipts that a fork remembers; later ones are asked for each time.
pub const FORK_RESPONSE_CACHE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Filters whose logs before the forked block can be asked for; the oldest is evicted.
pub const FORK_FILTER_COUNT_MAX: usize = 1024;
/// How long the builder of a block waits for the upstream, milliseconds; then the transactions that need it wait.
pub const FORK_BUILD_WAIT_MS: u64 = 3_000;
/// Bytes of the cache of all forks on disk; the fork that was used longest ago is evicted.
pub const FORK_CACHE_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;

// RPC.

/// Body of a request, bytes (geth: 5 MiB).
pub const RPC_REQUEST_BYTES_MAX: u32 = 5 * 1024 * 1024;
/// Body of a response, bytes (geth: 25 MB a batch).
pub const RPC_RESPONSE_BYTES_MAX: u32 = 25 * 1024 * 1024;
/// Body of a response with the transactions, receipts or logs of one block, bytes (reth: 160 MB).
pub const RPC_BLOCK_RESPONSE_BYTES_MAX: usize = 224 * 1024 * 1024;
/// Calls in a batch (geth: 1000).
pub const RPC_BATCH_LEN_MAX: u32 = 1000;
/// Time for a batch as a whole, milliseconds.
pub const RPC_BATCH_TIMEOUT_MS: u64 = 30_000;
/// Connections to the RPC port, idle ones included. When there are more, the one that has been idle for longest ends.
pub const RPC_CONNECTION_COUNT_MAX: usize = 2_000;
/// How long a connection may be idle, milliseconds (geth: 120 s).
pub const RPC_IDLE_MS: u64 = 120_000;
/// Time for a request's body to arrive, milliseconds (geth: 30 s).
pub const RPC_REQUEST_READ_MS: u64 = 30_000;
/// How long a client may leave its responses unread, milliseconds.
pub const RPC_STALL_MS: u64 = 30_000;
/// Buffered requests and responses of all clients of a port, bytes. At the limit, clients that do not read are disconnected.
pub const RPC_WAITING_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Unread bytes at which a connection is paused.
pub const RPC_CONNECTION_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Concurrent requests on one WebSocket; also its queued responses and notifications.
pub const RPC_SOCKET_MESSAGE_COUNT_MAX: usize = 1024;
/// Concurrent read calls on one WebSocket.
pub const RPC_SOCKET_READ_COUNT_MAX: usize = 8;
/// Subscriptions of one connection.
pub const RPC_SUBSCRIPTION_COUNT_MAX: usize = 1024;
/// Blocks of a snapshot that subscribers get one by one; with more, a subscription ends.
pub const RPC_MISSED_BLOCK_COUNT_MAX: u64 = 1024;
/// Gas of an `eth_call` (geth: 50 million). From Amsterdam on, state gas may take it to the block's limit.
pub const RPC_GAS_CAP: u64 = 50_000_000;
/// Calls, and reads, that have begun and may wait for a thread between two turns.
pub const RPC_STARTED_COUNT_MAX: usize = 64;
/// Time that a call or read may wait for a thread, all in all, milliseconds.
pub const RPC_TURN_WAIT_MS: u64 = 30_000;
/// Time that an `eth_call` may run, milliseconds (geth: 5 s). Waiting for a thread does not count.
pub const RPC_EVM_TIMEOUT_MS: u64 = 5_000;
/// Time that any other read may run, milliseconds; none keeps one database snapshot for so long.
pub const RPC_READ_TIMEOUT_MS: u64 = 30_000;
/// Blocks that one `eth_getLogs` may span.
pub const RPC_LOGS_BLOCK_RANGE_MAX: u64 = 100_000;
/// Logs that one `eth_getLogs` may return.
pub const RPC_LOGS_COUNT_MAX: usize = 20_000;
/// Blocks of one `eth_simulateV1`, with those left out between them (geth: 256).
pub const RPC_SIMULATED_BLOCK_COUNT_MAX: u64 = 256;
/// Calls in one simulated block (geth: 5000).
pub const RPC_SIMULATED_BLOCK_CALL_COUNT_MAX: usize = 5_000;
/// Calls of one `eth_simulateV1` (geth: 10,000).
pub const RPC_SIMULATED_CALL_COUNT_MAX: usize = 10_000;
/// Steps that the traces of one answer may have together; about as many as fit into it.
pub const RPC_TRACE_STEP_COUNT_MAX: u64 = 200_000;
/// Bytes of memory and input that the traces of one answer may copy.
pub const RPC_TRACE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Processor time of all tracers in JavaScript of one answer, seconds.
pub const SCRIPT_SECONDS_MAX: u64 = RPC_EVM_TIMEOUT_MS / 1000;
/// Memory of a tracer in JavaScript, bytes.
pub const SCRIPT_MEMORY_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// Calls that one `trace_filter` may return; a single block is always answered whole.
pub const RPC_TRACE_FILTER_COUNT_MAX: usize = 20_000;
/// Slots that one `debug_storageRangeAt` or `debug_accountRange` may return.
pub const RPC_STATE_RANGE_COUNT_MAX: usize = 10_000;
/// Addresses, and topics a position, of one filter (geth: 1000).
pub const RPC_FILTER_ITEM_COUNT_MAX: usize = 1000;
/// Blocks of one `eth_feeHistory` (geth: 1024).
pub const RPC_FEE_HISTORY_BLOCK_COUNT_MAX: u64 = 1024;
/// Invalid blocks that `debug_getBadBlocks` returns (geth: 10).
pub const RPC_BAD_BLOCK_COUNT_MAX: usize = 10;
/// Keys of one `eth_getProof` (geth: 1024).
pub const RPC_PROOF_KEY_COUNT_MAX: usize = 1024;
/// Changed keys that a proof of an older block takes back in the head's trie, which is locked meanwhile. With more, the subtries of
/// that block are built beside it.
pub const RPC_PROOF_REWIND_KEY_COUNT_MAX: usize = 1_000;
/// Older blocks whose subtrie roots are kept for further proofs, about 25 kB each.
pub const PROOF_BLOCK_CACHE_COUNT_MAX: usize = 64;
/// Codes that are kept ready to run from block to block, bytes.
pub const CODE_CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Default wait of `eth_sendRawTransactionSync` (EIP-7966), milliseconds.
pub const RPC_SYNC_TIMEOUT_DEFAULT_MS: u64 = 2_000;
/// Longest wait of `eth_sendRawTransactionSync`, milliseconds.
pub const RPC_SYNC_TIMEOUT_MAX_MS: u64 = 30_000;
/// Browsers and others that watch one node's events.
pub const UI_WATCHER_COUNT_MAX: usize = 64;
/// How long a request waits for the state that it asks for (`x-blockraft-min-block`), milliseconds.
pub const RPC_BLOCK_WAIT_MS: u64 = 5_000;
/// Filters that one node keeps. When there are more, the one that nothing has polled for longest gives way.
pub const RPC_FILTER_COUNT_MAX: usize = 1000;
/// Idle time after which a filter is removed, milliseconds (geth: 5 min).
pub const RPC_FILTER_IDLE_MS: u64 = 300_000;
/// Memory of pending transactions that wait for a poll, for all filters together. When there are more, the oldest are left out.
pub const RPC_FILTER_PENDING_BYTES_MAX: usize = 128 * 1024 * 1024;

// Engine API.

/// Body of a request to the Engine API, bytes (geth: 128 MiB).
pub const ENGINE_REQUEST_BYTES_MAX: u32 = 128 * 1024 * 1024;
/// Body of an answer of the Engine API, bytes.
pub const ENGINE_RESPONSE_BYTES_MAX: u32 = 256 * 1024 * 1024;
/// Connections to the Engine API's port.
pub const ENGINE_CONNECTION_COUNT_MAX: usize = 64;
/// Calls of the Engine API that wait for their turn.
pub const ENGINE_CALL_QUEUE_LEN_MAX: usize = 64;
/// Block bodies that one `engine_getPayloadBodies` may ask for (geth: 1024).
pub const ENGINE_BODIES_COUNT_MAX: u64 = 1024;
/// Blocks that a consensus client may take back at once.
pub const ENGINE_REORG_BLOCK_COUNT_MAX: u64 = 256;
/// Valid payloads kept in memory, whether they are on the head's branch or not.
pub const ENGINE_PAYLOAD_COUNT_MAX: usize = 512;
/// Changed keys in those payloads.
pub const ENGINE_PAYLOAD_KEY_COUNT_MAX: usize = 4_000_000;
/// Bytes of named payloads that every member keeps, executed or not.
pub const ENGINE_NAMED_BYTES_MAX: usize = 256 * 1024 * 1024;
/// How long a call of the Engine API may take before it is answered with an error, milliseconds: the specification gives 8 s.
pub const ENGINE_ANSWER_WAIT_MS: u64 = 7_000;
/// How long a member looks for a block that it was asked for and does not know, milliseconds: the specification gives 1 s.
pub const ENGINE_BUILD_WAIT_MS: u64 = 700;
/// Time after which no transaction is added to a payload that is built, milliseconds.
pub const ENGINE_BUILD_RUN_MS_MAX: u64 = 500;
/// Hashes of invalid payloads that are remembered.
pub const ENGINE_INVALID_COUNT_MAX: usize = 512;
/// Blocks that are being built for a consensus client.
pub const ENGINE_BUILD_COUNT_MAX: usize = 16;
/// Blobs that one `engine_getBlobs` may ask for.
pub const ENGINE_BLOBS_COUNT_MAX: usize = 128;

/// Highest time of a genesis or a fork, in seconds since 1970 (the year 5138); a higher one is taken for milliseconds. Refuses.
pub const TIMESTAMP_SECONDS_MAX: u64 = 100_000_000_000;
