# What build.py turns into openrpc.json: the methods served that ethereum/execution-apis describes, by
# name, and those that it does not describe, in full.
info:
  title: BlockRaFT JSON-RPC
  version: 0.10.0
  description: >-
    One Ethereum node made of several machines. Any node answers any method; `latest`, `safe` and
    `finalized` are the last committed block, `pending` is the replicated transaction pool on top of it.
    eth_subscribe and eth_unsubscribe need a WebSocket.
  license: {name: MIT OR Apache-2.0}

served:
  - debug_getBadBlocks
  - debug_getRawBlock
  - debug_getRawHeader
  - debug_getRawReceipts
  - debug_getRawTransaction
  - eth_accounts
  - eth_baseFee
  - eth_blobBaseFee
  - eth_blockNumber
  - eth_call
  - eth_capabilities
  - eth_chainId
  - eth_coinbase
  - eth_createAccessList
  - eth_estimateGas
  - eth_feeHistory
  - eth_gasPrice
  - eth_getBalance
  - eth_getBlockByHash
  - eth_getBlockByNumber
  - eth_getBlockReceipts
  - eth_getBlockTransactionCountByHash
  - eth_getBlockTransactionCountByNumber
  - eth_getCode
  - eth_getFilterChanges
  - eth_getFilterLogs
  - eth_getLogs
  - eth_getProof
  - eth_getStorageAt
  - eth_getStorageValues
  - eth_getTransactionByBlockHashAndIndex
  - eth_getTransactionByBlockNumberAndIndex
  - eth_getTransactionByHash
  - eth_getTransactionCount
  - eth_getTransactionReceipt
  - eth_maxPriorityFeePerGas
  - eth_newBlockFilter
  - eth_newFilter
  - eth_newPendingTransactionFilter
  - eth_sendRawTransaction
  - eth_simulateV1
  - eth_syncing
  - eth_uninstallFilter
  - net_version
  - txpool_content
  - txpool_contentFrom
  - txpool_status

methods:
  - name: blockraft_status
    summary: This node's view of the cluster, its last block and its pool.
    params: []
    result: {name: Status, schema: {$ref: '#/components/schemas/NodeStatus'}}
  - name: blockraft_settings
    summary: The replicated settings, which a node that follows this chain adopts.
    description: >-
      `genesis` has the options that the members agreed on, and `changes` the later changes, each with its first block. `source` is
      present on a chain that follows another one or has taken it over. Allowlists are omitted.
    params: []
    result: {name: Settings, schema: {type: object, required: [index, changes]}}
  - name: blockraft_evidence
    summary: Evidence of faulty execution that this node has found since it started.
    description: >-
      The first eight blocks that differ from serial execution, with `kind` `audit` and the first differing transaction,
      account or slot.
    params: []
    result: {name: Evidence, schema: {$ref: '#/components/schemas/Evidence'}}
  - name: blockraft_txStatus
    summary: Where a transaction is, or why it will get no receipt.
    description: >-
      `status` is `included` (with `blockNumber`), `pending`, `queued` or `dropped` (with `reason`), `replaced` (with `by`), or
      `unknown`. A member remembers the last 65,536 transactions that it saw leave the pool.
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Status, schema: {type: object, required: [status]}}
  - name: blockraft_txTimeline
    summary: When a transaction passed the stages of its way, as this node saw it, or null.
    description: >-
      Of transactions in the last 256 non-empty blocks. Stages that another node saw are null: `received` is known to the
      node that the client spoke to, `begun` to `proposed` to the one that built the block (`builderId`). Likewise the gateway
      reports `recoveredBy`, the admitting leader `admittedBy`, and the builder `executorId` and `localReason`. `partition` and
      `shard` are those of the sender. The builder also reports the transaction's group of predicted conflicts (`groupSize`,
      `anchorPartition`), how many transactions of the block other members ran (`blockRemoteCount`), and how many of those outcomes
      it kept (`blockKeptCount`).
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Timeline, schema: {$ref: '#/components/schemas/TxTimelineOrNull'}}
  - name: blockraft_clusterReport
    summary: 'The cluster at work: what this node sees and what its members say of themselves.'
    description: >-
      Members with their queues, stages and lag, the last 256 blocks with their builders, executors and times, the partition
      map, and the last changes of the leader. The live page and `blockraft top` show it. Counts are plain numbers; fields may be added.
    params:
      - {name: Sequence number of the last known block, required: false, schema: {type: integer}}
    result:
      name: Report
      schema: {type: object, required: [nodeId, unixMs, leader, term, members, blocks, elections]}
  - name: blockraft_txTimelines
    summary: When a transaction passed the stages of its way, as each member saw it.
    description: '`blockraft_txTimeline` of every member that answers and saw it.'
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Timelines, schema: {type: array, items: {$ref: '#/components/schemas/TxTimelineOrNull'}}}
  - name: debug_traceBlockByHash
    summary: Returns the traces of all transactions of a block, which run again for it.
    params:
      - {name: Block hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
      - {name: Tracer, required: false, schema: {title: As in geth, type: object}}
    result: {name: Traces, schema: {type: array, items: {type: object}}}
  - name: debug_traceBlockByNumber
    summary: Returns the traces of all transactions of a block, which run again for it.
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTag'}}
      - {name: Tracer, required: false, schema: {title: As in geth, type: object}}
    result: {name: Traces, schema: {type: array, items: {type: object}}}
  - name: debug_traceCall
    summary: Returns the trace of a call that no block includes.
    params:
      - {name: Transaction, required: true, schema: {$ref: '#/components/schemas/GenericTransaction'}}
      - {name: Block, required: false, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
      - {name: Tracer and overrides, required: false, schema: {title: As in geth, type: object}}
    result: {name: Trace, schema: {title: What the tracer gives}}
  - name: debug_traceTransaction
    summary: Returns the trace of a transaction, which runs again for it.
    description: >-
      Tracers of geth: none (every step), callTracer, prestateTracer, 4byteTracer, flatCallTracer, muxTracer, noopTracer.
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
      - {name: Tracer, required: false, schema: {title: As in geth, type: object}}
    result: {name: Trace, schema: {title: What the tracer gives}}
  - name: eth_config
    summary: Returns the rules of the current fork, of the next one and of the last one that is scheduled (EIP-7910).
    description: >-
      `next` and `last` are null where no fork is scheduled; `current` is null before the first fork that begins at a
      time.
    params: []
    result: {name: Configurations, schema: {$ref: '#/components/schemas/ForkConfigs'}}
  - name: eth_getHeaderByHash
    summary: Returns a header by block hash, or null.
    params:
      - {name: Block hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Header, schema: {$ref: '#/components/schemas/HeaderOrNull'}}
  - name: eth_getHeaderByNumber
    summary: Returns a header by block number or tag, or null.
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTag'}}
    result: {name: Header, schema: {$ref: '#/components/schemas/HeaderOrNull'}}
  - name: eth_getRawTransactionByHash
    summary: Returns the EIP-2718 bytes of a transaction in a block or in the pool, or null.
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Transaction, schema: {$ref: '#/components/schemas/BytesOrNull'}}
  - name: eth_getRawTransactionByBlockHashAndIndex
    summary: Returns the EIP-2718 bytes of a transaction by block hash and index, or null.
    params:
      - {name: Block hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
      - {name: Index, required: true, schema: {$ref: '#/components/schemas/uint'}}
    result: {name: Transaction, schema: {$ref: '#/components/schemas/BytesOrNull'}}
  - name: eth_getRawTransactionByBlockNumberAndIndex
    summary: Returns the EIP-2718 bytes of a transaction by block number and index, or null.
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTag'}}
      - {name: Index, required: true, schema: {$ref: '#/components/schemas/uint'}}
    result: {name: Transaction, schema: {$ref: '#/components/schemas/BytesOrNull'}}
  - name: eth_getUncleByBlockHashAndIndex
    summary: Returns null, because blocks of a cluster have no uncles.
    params:
      - {name: Block hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
      - {name: Index, required: true, schema: {$ref: '#/components/schemas/uint'}}
    result: {name: Uncle, schema: {type: 'null'}}
  - name: eth_getUncleByBlockNumberAndIndex
    summary: Returns null, because blocks of a cluster have no uncles.
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTag'}}
      - {name: Index, required: true, schema: {$ref: '#/components/schemas/uint'}}
    result: {name: Uncle, schema: {type: 'null'}}
  - name: eth_getUncleCountByBlockHash
    summary: Returns zero for a block that exists, else null.
    params:
      - {name: Block hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Count, schema: {$ref: '#/components/schemas/UintOrNull'}}
  - name: eth_getUncleCountByBlockNumber
    summary: Returns zero for a block that exists, else null.
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTag'}}
    result: {name: Count, schema: {$ref: '#/components/schemas/UintOrNull'}}
  - name: eth_mining
    summary: 'Returns whether the cluster makes blocks by itself: it has a leader, and no consensus client drives it.'
    params: []
    result: {name: Mining, schema: {type: boolean}}
  - name: eth_protocolVersion
    summary: Returns the version of the Ethereum wire protocol that blocks and receipts follow.
    params: []
    result: {name: Version, schema: {$ref: '#/components/schemas/uint'}}
  - name: eth_sendRawTransactionSync
    summary: >-
      Submits a raw transaction and returns its receipt (EIP-7966);
      as in geth, one behind a nonce gap is pooled and waits, and never gets the error code 6.
    description: >-
      A pooled transaction gets its receipt, or error code 4 after the timeout. Code 5 means that the cluster
      cannot write and has not pooled it. Both carry the hash in `data`.
    params:
      - {name: Transaction, required: true, schema: {$ref: '#/components/schemas/bytes'}}
      - name: Timeout
        description: Milliseconds, 20000 by default, at most 30000. A hex quantity is taken too.
        schema: {type: integer, minimum: 1}
    result: {name: Receipt, schema: {$ref: '#/components/schemas/ReceiptInfo'}}
  - name: eth_subscribe
    summary: Sends eth_subscription notifications over the WebSocket.
    params:
      - name: Kind
        required: true
        schema: {type: string, enum: [newHeads, logs, transactionReceipts, newPendingTransactions, syncing]}
      - name: Options
        description: A filter for logs or receipts; true for whole transactions instead of hashes.
        schema:
          anyOf:
            - {$ref: '#/components/schemas/Filter'}
            - {type: object, properties: {transactionHashes: {type: array, items: {$ref: '#/components/schemas/hash32'}}}}
            - {type: boolean}
    result: {name: Subscription, schema: {$ref: '#/components/schemas/SubscriptionId'}}
  - name: eth_unsubscribe
    summary: Ends a subscription.
    params:
      - {name: Subscription, required: true, schema: {$ref: '#/components/schemas/SubscriptionId'}}
    result: {name: Whether there was one, schema: {type: boolean}}
  - name: net_listening
    summary: Returns true.
    params: []
    result: {name: Listening, schema: {type: boolean}}
  - name: net_peerCount
    summary: Returns the number of other members of the cluster.
    params: []
    result: {name: Count, schema: {$ref: '#/components/schemas/uint'}}
  - name: rpc.discover
    summary: Returns this document.
    params: []
    result: {name: Document, schema: {type: object}}
  - name: rpc_modules
    summary: Returns the namespaces served and their versions.
    params: []
    result: {name: Modules, schema: {type: object, additionalProperties: {type: string}}}
  - name: txpool_inspect
    summary: Returns the pool in short text form, by sender and nonce.
    params: []
    result: {name: Pool, schema: {$ref: '#/components/schemas/PoolSummary'}}
  - name: web3_clientVersion
    summary: Returns the name and version of this program.
    params: []
    result: {name: Version, schema: {type: string}}
  - name: web3_sha3
    summary: Returns the keccak256 of the data.
    params:
      - {name: Data, required: true, schema: {$ref: '#/components/schemas/bytes'}}
    result: {name: Hash, schema: {$ref: '#/components/schemas/hash32'}}
  - name: trace_block
    summary: Returns all calls of a block, which runs again for it, and who was rewarded for it; or null.
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
    result: {name: Calls, schema: {type: [array, 'null'], items: {title: As in OpenEthereum, type: object}}}
  - name: trace_call
    summary: Returns what a call does that no block includes.
    params:
      - {name: Transaction, required: true, schema: {$ref: '#/components/schemas/GenericTransaction'}}
      - {name: Traces asked for, required: true, schema: {type: array, items: {type: string, enum: [trace, vmTrace, stateDiff]}}}
      - {name: Block, required: false, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
      - {name: State overrides, required: false, schema: {title: As in eth_call, type: object}}
      - {name: Block overrides, required: false, schema: {title: As in eth_call, type: object}}
    result: {name: Traces, schema: {title: As in OpenEthereum, type: object}}
  - name: trace_callMany
    summary: Returns what calls do one after the other.
    params:
      - {name: Pairs of a transaction and the traces asked for, required: true, schema: {type: array, items: {type: array}}}
      - {name: Block, required: false, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
    result: {name: Traces, schema: {type: array, items: {title: As in OpenEthereum, type: object}}}
  - name: trace_filter
    summary: Returns the calls that match in a range of blocks, by default the latest block, or all blocks on `blockraft anvil`. Time and the number of calls are limited.
    params:
      - {name: Filter, required: true, schema: {title: 'fromBlock, toBlock, fromAddress, toAddress, mode, after, count', type: object}}
    result: {name: Calls, schema: {type: array, items: {title: As in OpenEthereum, type: object}}}
  - name: trace_get
    summary: Returns one call of a transaction, by its place among the calls of each that is above it, or null.
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
      - {name: Place, required: true, schema: {type: array, items: {type: string}}}
    result: {name: Call, schema: {title: As in OpenEthereum, type: [object, 'null']}}
  - name: trace_rawTransaction
    summary: Returns what a signed transaction would do, without sending it.
    params:
      - {name: Transaction, required: true, schema: {$ref: '#/components/schemas/bytes'}}
      - {name: Traces asked for, required: true, schema: {type: array, items: {type: string, enum: [trace, vmTrace, stateDiff]}}}
      - {name: Block, required: false, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
    result: {name: Traces, schema: {title: As in OpenEthereum, type: object}}
  - name: trace_replayBlockTransactions
    summary: Returns what the transactions of a block did, or null.
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
      - {name: Traces asked for, required: true, schema: {type: array, items: {type: string, enum: [trace, vmTrace, stateDiff]}}}
    result: {name: Traces, schema: {type: [array, 'null'], items: {title: As in OpenEthereum, type: object}}}
  - name: trace_replayTransaction
    summary: Returns what a transaction did.
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
      - {name: Traces asked for, required: true, schema: {type: array, items: {type: string, enum: [trace, vmTrace, stateDiff]}}}
    result: {name: Traces, schema: {title: As in OpenEthereum, type: [object, 'null']}}
  - name: trace_transaction
    summary: Returns all calls of a transaction, or null.
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Calls, schema: {type: [array, 'null'], items: {title: As in OpenEthereum, type: object}}}
  - name: admin_nodeInfo
    summary: 'What this node is: its name, its address in the cluster and its chain, in geth''s form.'
    description: 'There is no peer-to-peer network: `enode` is empty.'
    params: []
    result: {name: Node, schema: {type: object}}
  - name: admin_peers
    summary: 'The other members of the cluster, in geth''s form.'
    params: []
    result: {name: Peers, schema: {title: Peers, type: array, items: {type: object}}}
  - name: debug_accountRange
    summary: 'The accounts after a block, in order of their hashed addresses, in geth''s form.'
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
      - {name: First key, required: false, schema: {$ref: '#/components/schemas/bytes'}}
      - {name: Highest number of accounts, required: false, schema: {$ref: '#/components/schemas/uint'}}
      - {name: Without code, required: false, schema: {type: boolean}}
      - {name: Without storage, required: false, schema: {type: boolean}}
      - {name: With unknown addresses, required: false, schema: {type: boolean}}
    result: {name: Accounts and the next key, schema: {type: object}}
  - name: debug_chainConfig
    summary: The `config` of the genesis file, with the forks that were scheduled since.
    params: []
    result: {name: Config, schema: {type: object}}
  - name: debug_codeByHash
    summary: A contract's code by its keccak256; `null` where no contract has had it.
    params:
      - {name: Code hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
      - {name: Block, required: false, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
    result: {name: Code, schema: {oneOf: [{$ref: '#/components/schemas/bytes'}, {$ref: '#/components/schemas/notFound'}]}}
  - name: debug_executionWitness
    summary: The trie nodes, code and headers that suffice to execute a block and to compute its state root, in reth's form.
    description: >-
      The parent's state must be in the history. On a development chain, a block has no witness if test methods changed
      accounts after its parent.
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
    result: {name: Witness, schema: {$ref: '#/components/schemas/ExecutionWitness'}}
  - name: debug_executionWitnessByBlockHash
    summary: As debug_executionWitness.
    params:
      - {name: Block hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Witness, schema: {$ref: '#/components/schemas/ExecutionWitness'}}
  - name: debug_getModifiedAccountsByHash
    summary: 'Accounts that changed after the first block up to the second, or in the first alone.'
    params:
      - {name: First block, required: true, schema: {$ref: '#/components/schemas/hash32'}}
      - {name: Last block, required: false, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Addresses, schema: {title: Addresses, type: array, items: {$ref: '#/components/schemas/address'}}}
  - name: debug_getModifiedAccountsByNumber
    summary: 'Accounts that changed after the first block up to the second, or in the first alone.'
    params:
      - {name: First block, required: true, schema: {$ref: '#/components/schemas/uint'}}
      - {name: Last block, required: false, schema: {$ref: '#/components/schemas/uint'}}
    result: {name: Addresses, schema: {title: Addresses, type: array, items: {$ref: '#/components/schemas/address'}}}
  - name: debug_getRawBlockAccessList
    summary: Returns the RLP-encoded block access list of a block (EIP-7928).
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
    errors: [{code: -32001, message: Resource not found}, {code: 4444, message: Pruned history unavailable}]
    result: {name: Block access list RLP, schema: {$ref: '#/components/schemas/bytes'}}
  - name: debug_intermediateRoots
    summary: The state root after each transaction of a block.
    params:
      - {name: Block hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
      - {name: Options, required: false, schema: {type: object}}
    result: {name: Roots, schema: {title: Roots, type: array, items: {$ref: '#/components/schemas/hash32'}}}
  - name: debug_storageRangeAt
    summary: 'A contract''s slots before a transaction of a block, in order of their hashes.'
    params:
      - {name: Block hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
      - {name: Transaction index, required: true, schema: {$ref: '#/components/schemas/uint'}}
      - {name: Address, required: true, schema: {$ref: '#/components/schemas/address'}}
      - {name: First key, required: true, schema: {$ref: '#/components/schemas/bytes'}}
      - {name: Highest number of slots, required: true, schema: {$ref: '#/components/schemas/uint'}}
    result: {name: Slots and the next key, schema: {type: object}}
  - name: debug_traceBlock
    summary: Runs a block that is given as RLP under one of geth's tracers. Its parent must be in the chain.
    params:
      - {name: Block RLP, required: true, schema: {$ref: '#/components/schemas/bytes'}}
      - {name: Options, required: false, schema: {type: object}}
    result: {name: Traces, schema: {title: Traces, type: array, items: {type: object}}}
  - name: debug_traceCallMany
    summary: 'Traces calls that build on one another, a list of traces for each bundle.'
    params:
      - {name: Bundles, required: true, schema: {title: Bundles, type: array, items: {type: object}}}
      - {name: Place, required: false, schema: {type: object}}
      - {name: Options, required: false, schema: {type: object}}
    result: {name: Traces, schema: {title: Bundles, type: array, items: {title: Traces, type: array, items: {type: object}}}}
  - name: erigon_getHeaderByNumber
    summary: 'The header of a block, or null. Otterscan asks for it.'
    params:
      - {name: Block number, required: true, schema: {type: integer}}
    result: {name: Header, schema: {$ref: '#/components/schemas/HeaderOrNull'}}
  - name: eth_callMany
    summary: 'Runs calls that build on one another, a list of results for each bundle.'
    description: '`Place` is `{blockNumber, transactionIndex}`: the calls begin before that transaction of the block, or behind all of them.'
    params:
      - {name: Bundles, required: true, schema: {title: Bundles, type: array, items: {type: object}}}
      - {name: Place, required: false, schema: {type: object}}
      - {name: State overrides, required: false, schema: {$ref: '#/components/schemas/StateOverrides'}}
      - {name: Timeout, required: false, schema: {type: integer}}
    result: {name: Results, schema: {title: Bundles, type: array, items: {title: Results, type: array, items: {type: object}}}}
  - name: eth_fillTransaction
    summary: 'Completes a transaction: nonce, gas, fees and chain id. Nothing is signed or sent.'
    params:
      - {name: Transaction, required: true, schema: {$ref: '#/components/schemas/GenericTransaction'}}
    result: {name: Transaction, schema: {type: object}}
  - name: eth_getAccount
    summary: 'An account as the state trie holds it, or null.'
    params:
      - {name: Address, required: true, schema: {$ref: '#/components/schemas/address'}}
      - {name: Block, required: false, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
    result: {name: Account, schema: {oneOf: [{type: object}, {$ref: '#/components/schemas/notFound'}]}}
  - name: eth_getAccountInfo
    summary: 'Balance, nonce and code of an account.'
    params:
      - {name: Address, required: true, schema: {$ref: '#/components/schemas/address'}}
      - {name: Block, required: false, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
    result: {name: Account, schema: {type: object}}
  - name: eth_getBlockAccessList
    summary: 'Returns what a block looked at and changed, step by step (EIP-7928).'
    description: 'Null where there is no such block. Lists are kept for 113,056 blocks.'
    params:
      - {name: Block, required: true, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
    errors: [{code: -32001, message: Resource not found}, {code: 4444, message: Pruned history unavailable}]
    result: {name: Block access list, schema: {oneOf: [{$ref: '#/components/schemas/notFound'}, {$ref: '#/components/schemas/BlockAccessList'}]}}
  - name: eth_getTransactionBySenderAndNonce
    summary: 'The sender''s transaction with this nonce, in a block or in the pool, or null.'
    params:
      - {name: Sender, required: true, schema: {$ref: '#/components/schemas/address'}}
      - {name: Nonce, required: true, schema: {$ref: '#/components/schemas/uint'}}
    result: {name: Transaction, schema: {oneOf: [{$ref: '#/components/schemas/TransactionInfo'}, {$ref: '#/components/schemas/notFound'}]}}
  - name: eth_pendingTransactions
    summary: All transactions of the pool that could go into the next block.
    params: []
    result: {name: Transactions, schema: {title: Transactions, type: array, items: {type: object}}}
  - name: ots_getApiLevel
    summary: The version of Otterscan's interface that is served.
    params: []
    result: {name: Level, schema: {type: integer}}
  - name: ots_getBlockDetails
    summary: 'A block without its transactions, with its issuance and total fees.'
    params:
      - {name: Block number, required: true, schema: {type: integer}}
    result: {name: Block, schema: {oneOf: [{type: object}, {$ref: '#/components/schemas/notFound'}]}}
  - name: ots_getBlockDetailsByHash
    summary: 'As ots_getBlockDetails, by the block''s hash.'
    params:
      - {name: Block hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Block, schema: {oneOf: [{type: object}, {$ref: '#/components/schemas/notFound'}]}}
  - name: ots_getBlockTransactions
    summary: A page of a block's transactions with their receipts; page 0 has the last ones.
    params:
      - {name: Block number, required: true, schema: {type: integer}}
      - {name: Page, required: true, schema: {type: integer}}
      - {name: Page size, required: true, schema: {type: integer}}
    result: {name: Transactions, schema: {oneOf: [{type: object}, {$ref: '#/components/schemas/notFound'}]}}
  - name: ots_getContractCreator
    summary: 'The transaction that created a contract and the account that did it, or null.'
    params:
      - {name: Address, required: true, schema: {$ref: '#/components/schemas/address'}}
    result: {name: Creator, schema: {oneOf: [{type: object}, {$ref: '#/components/schemas/notFound'}]}}
  - name: ots_getInternalOperations
    summary: 'Ether that moved inside a transaction, and contracts created and destroyed there.'
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Operations, schema: {oneOf: [{title: Operations, type: array, items: {type: object}}, {$ref: '#/components/schemas/notFound'}]}}
  - name: ots_getTransactionBySenderAndNonce
    summary: 'The hash of the sender''s transaction with this nonce, or null.'
    params:
      - {name: Sender, required: true, schema: {$ref: '#/components/schemas/address'}}
      - {name: Nonce, required: true, schema: {type: integer}}
    result: {name: Hash, schema: {oneOf: [{$ref: '#/components/schemas/hash32'}, {$ref: '#/components/schemas/notFound'}]}}
  - name: ots_getTransactionError
    summary: What a reverted transaction returned; empty for one that succeeded.
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Output, schema: {$ref: '#/components/schemas/BytesOrNull'}}
  - name: ots_hasCode
    summary: Whether an address has code.
    params:
      - {name: Address, required: true, schema: {$ref: '#/components/schemas/address'}}
      - {name: Block, required: false, schema: {$ref: '#/components/schemas/BlockNumberOrTagOrHash'}}
    result: {name: Answer, schema: {type: boolean}}
  - name: ots_searchTransactionsAfter
    summary: 'Transactions that involve an account in blocks above a number, the latest first. An index names the blocks. Calls from contracts count if the block changed the account or has a log of it. A page ends before a block that needs pruned history, and fails if it would begin there.'
    params:
      - {name: Address, required: true, schema: {$ref: '#/components/schemas/address'}}
      - {name: Block number, required: true, schema: {type: integer}}
      - {name: Page size, required: true, schema: {type: integer}}
    result: {name: Transactions, schema: {type: object}}
  - name: ots_searchTransactionsBefore
    summary: 'Transactions that involve an account in blocks below a number (0: all), the latest first. An index names the blocks. Calls from contracts count if the block changed the account or has a log of it. A page ends before a block that needs pruned history, and fails if it would begin there.'
    params:
      - {name: Address, required: true, schema: {$ref: '#/components/schemas/address'}}
      - {name: Block number, required: true, schema: {type: integer}}
      - {name: Page size, required: true, schema: {type: integer}}
    result: {name: Transactions, schema: {type: object}}
  - name: ots_traceTransaction
    summary: The calls of a transaction in order.
    params:
      - {name: Transaction hash, required: true, schema: {$ref: '#/components/schemas/hash32'}}
    result: {name: Calls, schema: {oneOf: [{title: Calls, type: array, items: {type: object}}, {$ref: '#/components/schemas/notFound'}]}}

schemas:
  ExecutionWitness:
    title: Execution witness
    type: object
    required: [state, codes, keys, headers]
    properties:
      state: {title: RLP of trie nodes, type: array, items: {$ref: '#/components/schemas/bytes'}}
      codes: {title: Code that the block reads, type: array, items: {$ref: '#/components/schemas/bytes'}}
      keys: {title: Addresses and slots, type: array, items: {$ref: '#/components/schemas/bytes'}}
      headers: {title: RLP of ancestors up to the parent, type: array, items: {$ref: '#/components/schemas/bytes'}}
  BytesOrNull:
    oneOf: [{$ref: '#/components/schemas/bytes'}, {type: 'null'}]
  UintOrNull:
    oneOf: [{$ref: '#/components/schemas/uint'}, {type: 'null'}]
  SubscriptionId:
    type: string
    pattern: ^0x[0-9a-f]{1,32}$
  HeaderOrNull:
    oneOf:
      - type: object
        required: [number, hash, parentHash, stateRoot, timestamp]
      - type: 'null'
  PoolSummary:
    type: object
    required: [pending, queued]
    additionalProperties:
      type: object
      additionalProperties: {type: object, additionalProperties: {type: string}}
  Evidence:
    type: array
    items: {$ref: '#/components/schemas/AuditedBlockDifference'}
  AuditedBlockDifference:
    type: object
    required: [kind, blockNumber, blockHash, difference]
    additionalProperties: false
    properties:
      kind: {type: string, enum: [audit]}
      blockNumber: {type: integer}
      blockHash: {$ref: '#/components/schemas/hash32'}
      transactionIndex: {type: integer}
      transactionHash: {$ref: '#/components/schemas/hash32'}
      address: {$ref: '#/components/schemas/address'}
      slot: {$ref: '#/components/schemas/hash32'}
      difference: {type: string}
  TxTimelineOrNull:
    oneOf:
      - type: 'null'
      - type: object
        required: [transactionHash, blockNumber, blockHash, transactionIndex, nodeId, builderId, startUnixMicros, stages]
        additionalProperties: false
        properties:
          transactionHash: {$ref: '#/components/schemas/hash32'}
          blockNumber: {type: integer}
          blockHash: {$ref: '#/components/schemas/hash32'}
          transactionIndex: {type: integer}
          nodeId: {type: integer}
          builderId: {type: [integer, 'null']}
          executorId: {type: integer}
          localReason: {type: string}
          partition: {type: integer}
          shard: {type: integer}
          groupSize: {type: integer}
          anchorPartition: {type: integer}
          blockRemoteCount: {type: integer}
          blockKeptCount: {type: integer}
          recoveredBy: {type: integer}
          admittedBy: {type: integer}
          admitLogIndex: {type: integer}
          blockLogIndex: {type: integer}
          stateRoot: {$ref: '#/components/schemas/hash32'}
          startUnixMicros: {type: integer}
          stages:
            description: Microseconds after the start.
            type: object
            required: [received, admitted, begun, inBlock, executed, rooted, proposed, committed, applied]
            additionalProperties: false
            properties:
              received: {type: [integer, 'null']}
              admitted: {type: [integer, 'null']}
              begun: {type: [integer, 'null']}
              inBlock: {type: [integer, 'null']}
              executed: {type: [integer, 'null']}
              rooted: {type: [integer, 'null']}
              proposed: {type: [integer, 'null']}
              committed: {type: [integer, 'null']}
              applied: {type: [integer, 'null']}
  ForkConfigs:
    title: Rules of the forks
    type: object
    additionalProperties: false
    required: [current, next, last]
    properties:
      current: {$ref: '#/components/schemas/ForkConfig'}
      next: {$ref: '#/components/schemas/ForkConfig'}
      last: {$ref: '#/components/schemas/ForkConfig'}
  ForkConfig:
    title: Rules of a fork
    oneOf:
      - type: 'null'
      - type: object
        additionalProperties: false
        required: [activationTime, blobSchedule, chainId, forkId, precompiles, systemContracts]
        properties:
          activationTime: {title: "Seconds since 1970, 0 for the genesis block's", type: integer}
          blobSchedule:
            title: Blobs of a block
            oneOf:
              - type: 'null'
              - type: object
                additionalProperties: false
                required: [target, max, baseFeeUpdateFraction]
                properties:
                  target: {type: integer}
                  max: {type: integer}
                  baseFeeUpdateFraction: {type: integer}
          chainId: {$ref: '#/components/schemas/uint'}
          forkId: {title: Fork hash (EIP-6122), type: string, pattern: '^0x[0-9a-f]{8}$'}
          precompiles: {type: object, additionalProperties: {$ref: '#/components/schemas/address'}}
          systemContracts: {type: object, additionalProperties: {$ref: '#/components/schemas/address'}}
  NodeStatus:
    type: object
    required: [nodeId, role, term, leader, lastLogIndex, committedIndex, appliedIndex, members, blockNumber, blockHash, poolPending, poolQueued, clientVersion]
    additionalProperties: false
    properties:
      nodeId: {type: integer}
      role: {type: string, enum: [leader, follower, candidate, learner]}
      term: {type: integer}
      leader: {type: [integer, 'null']}
      lastLogIndex: {type: integer}
      committedIndex: {type: integer}
      appliedIndex: {type: integer}
      members:
        type: array
        items:
          type: object
          required: [id, raftAddr, rpcAddr, voter, matched, answers]
          additionalProperties: false
          properties:
            id: {type: integer}
            raftAddr: {type: string}
            rpcAddr: {type: string}
            voter: {type: boolean}
            matched: {type: [integer, 'null']}
            answers: {type: [boolean, 'null']}
      fault: {type: string}
      writeStop:
        type: object
        required: [cause, reason]
        properties:
          cause: {type: string}
          reason: {type: string}
      miningPause:
        type: object
        required: [node, reason]
        properties:
          node: {type: [integer, 'null']}
          reason: {type: string}
      notDialled: {type: array, items: {type: integer}}
      lacksDiskSpace: {type: boolean}
      warning: {type: string}
      follow:
        type: object
        required: [host, upstreamUp, startingBlock, highestBlock, lagBlocks, lagMs]
        additionalProperties: false
        properties:
          host: {type: [string, 'null']}
          upstreamUp: {type: boolean}
          startingBlock: {type: integer}
          highestBlock: {type: integer}
          lagBlocks: {type: integer}
          lagMs: {type: integer}
          fault: {type: string}
          invalidBlock: {$ref: '#/components/schemas/hash32'}
          error: {type: string}
      transfers:
        type: array
        items:
          type: object
          required: [id, percent, secondsLeft, needsUpgrade]
          additionalProperties: false
          properties:
            id: {type: integer}
            percent: {type: integer}
            secondsLeft: {type: [integer, 'null']}
            needsUpgrade: {type: boolean}
            waitsForSpace: {type: boolean}
      blockNumber: {type: integer}
      blockHash: {$ref: '#/components/schemas/hash32'}
      poolPending: {type: integer}
      poolQueued: {type: integer}
      clientVersion: {type: string}
      upstreamFailure: {type: string}
      retiredGenerations: {type: array, items: {type: string}}
  BlockAccessList:
    title: Block access list
    type: array
    items:
      type: object
      required: [address, storageChanges, storageReads, balanceChanges, nonceChanges, codeChanges]
      properties:
        address: {$ref: '#/components/schemas/address'}
        storageChanges:
          type: array
          items:
            type: object
            required: [key, changes]
            properties:
              key: {$ref: '#/components/schemas/hash32'}
              changes:
                type: array
                items:
                  type: object
                  required: [index, value]
                  properties:
                    index: {$ref: '#/components/schemas/uint'}
                    value: {$ref: '#/components/schemas/hash32'}
        storageReads:
          type: array
          items: {$ref: '#/components/schemas/hash32'}
        balanceChanges:
          type: array
          items:
            type: object
            required: [index, value]
            properties:
              index: {$ref: '#/components/schemas/uint'}
              value: {$ref: '#/components/schemas/uint'}
        nonceChanges:
          type: array
          items:
            type: object
            required: [index, value]
            properties:
              index: {$ref: '#/components/schemas/uint'}
              value: {$ref: '#/components/schemas/uint'}
        codeChanges:
          type: array
          items:
            type: object
            required: [index, code]
            properties:
              index: {$ref: '#/components/schemas/uint'}
              code: {$ref: '#/components/schemas/bytes'}

# Fields that schemas of the specification do not have yet.
properties:
  Block:
    slotNumber: {title: EIP-7843 slot number, $ref: '#/components/schemas/uint'}

# Optional parameters that methods of the specification also take, as in geth.
parameters:
  eth_call: &overrides
    - {name: State overrides, required: false, schema: {$ref: '#/components/schemas/StateOverrides'}}
    - {name: Block overrides, required: false, schema: {$ref: '#/components/schemas/BlockOverrides'}}
  eth_createAccessList: *overrides
  eth_estimateGas: *overrides

# Results that the specification's schemas forbid: an unknown transaction, no base fee before London, a history of no blocks.
results:
  debug_getRawTransaction: {$ref: '#/components/schemas/BytesOrNull'}
  eth_baseFee: {$ref: '#/components/schemas/UintOrNull'}
  eth_feeHistory: {required: [oldestBlock, gasUsedRatio]}

# Fields of the specification's schemas that are null in the pending block and in the pool.
nullable:
  Block: [hash, miner, nonce]
  Log: [blockHash]
  ReceiptInfo: [blockHash]
  TransactionInfo: [blockHash, blockNumber, blockTimestamp, transactionIndex]
