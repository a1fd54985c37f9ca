//! The declaration of a method: the properties that the middleware, the forwarder and the reference
//! read.
//!
//! No property has a default. A registration names one of the kinds below, each of which states
//! every property, and replaces the properties in which its method differs.

use super::list_limits::ParamListLimit;

/// The properties of a method, apart from the thread on which it runs.
#[derive(Clone, Copy, Debug)]
pub struct MethodDeclaration {
    /// The credential that a caller needs.
    pub access: MethodAccess,
    /// The effect of a call on the chain.
    pub effect: MethodEffect,
    /// The parameter that names a block.
    pub block_param: BlockParamLocation,
    /// The source of the result on a fork of another chain.
    pub fork_route: ForkRoute,
    /// The source of the result on a node that follows another chain.
    pub follower_route: FollowerRoute,
    /// The condition under which a call reads the pool.
    pub pool_read: PoolReadCondition,
    /// The limit on the size of a response.
    pub response_limit: ResponseSizeLimit,
    /// The limits on list lengths, which are checked before the parameters are decoded.
    pub list_limits: &'static [ParamListLimit],
}

impl MethodDeclaration {
    /// Returns whether two executions of a call change the chain no more than one does.
    pub fn is_repeatable(&self) -> bool {
        self.effect != MethodEffect::ChangeChain
    }
}

/// The credential that a method requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodAccess {
    /// The method needs no credential.
    Public,
    /// The method needs the test key, on a node that has one.
    TestKey,
    /// The method needs the admin key.
    AdminKey,
    /// The method needs a JWT, which the Engine API's port checks.
    EngineToken,
}

/// The effect of a call on the chain. It decides retries, and the order within a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodEffect {
    /// The call changes nothing. Public reads of one batch run concurrently.
    Read,
    /// The call submits a signed transaction. Neighbours in a batch are submitted together.
    SubmitTransaction,
    /// Each execution may change the chain. The call runs alone in a batch, and is never retried.
    ChangeChain,
}

/// The place in the parameters that names a block. Indexes count from zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockParamLocation {
    /// The method names no block.
    None,
    /// The block is the parameter at this index.
    Index(usize),
    /// The block is this field of the object at this index.
    Field(usize, &'static str),
    /// The blocks are `fromBlock` and `toBlock` of the object at this index.
    Range(usize),
}

/// Selects the calls of a method that a fork sends to its upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForkRoute {
    /// The fork serves every call itself.
    Local,
    /// The upstream serves the states below the forked block.
    State,
    /// As [`Self::State`]. The upstream also serves the states inside the forked block, which a
    /// transaction index in this field of this parameter selects.
    StateOrTxIndex(usize, &'static str),
    /// The upstream serves the forked block and those below it.
    Block,
    /// As [`Self::Block`], for an alias that the upstream may know only by this name.
    BlockAlias(&'static str),
    /// As [`Self::Block`], for a block that the first parameter contains as RLP.
    EncodedBlock,
    /// As [`Self::Block`], for a range whose optional end follows its start.
    BlockPair,
    /// As [`Self::Block`]. Later blocks are refused, because they have no state trie.
    Proof,
    /// As [`Self::State`]. Later states are refused, because a fork cannot enumerate them.
    StateEnumeration,
    /// The upstream serves the transactions of its blocks. The first parameter is the hash.
    Transaction,
    /// As [`Self::Transaction`], for a result that has the number of its block.
    Receipt,
    /// The range is divided at the forked block, and the results are joined.
    SplitRange(BlockRangeQuery),
    /// The result for an old block is composed from the upstream's standard methods.
    OtterscanBlock(OtterscanBlockQuery),
    /// The result for an old transaction is composed from the upstream's `trace_transaction`.
    OtterscanTrace(OtterscanTraceQuery),
    /// A search for an account's transactions continues across the forked block.
    OtterscanSearch(OtterscanSearchDirection),
}

/// A method whose range of blocks may span the forked block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockRangeQuery {
    /// A query for the logs that match a filter.
    Logs,
    /// A query for the traces that match a filter.
    Traces,
    /// A query for the fee history.
    FeeHistory,
    /// Installs a log filter.
    NewFilter,
    /// Returns all logs of an installed filter.
    FilterLogs,
    /// Polls an installed filter.
    FilterChanges,
}

/// The data that an Otterscan method returns for a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtterscanBlockQuery {
    /// The block header.
    Header,
    /// Whether an account has code.
    HasCode,
    /// The block with its fees.
    Details,
    /// A page of the block's transactions.
    Transactions,
}

/// The data that an Otterscan method derives from a transaction's trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtterscanTraceQuery {
    /// All call frames of the transaction.
    Calls,
    /// Internal value transfers, contract creations and self-destructs.
    InternalOperations,
    /// The transaction's revert data.
    RevertData,
}

/// The direction of an Otterscan search for an account's transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtterscanSearchDirection {
    /// Searches older blocks, towards the genesis.
    Before,
    /// Searches newer blocks, towards the head.
    After,
}

/// The part of a result that a following node takes from its upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowerRoute {
    /// The node serves the whole result from its own data.
    Local,
    /// The upstream supplies the nonce at `pending`.
    PendingNonce,
    /// The upstream supplies transactions that the following node does not know.
    UnknownTransaction,
    /// The upstream supplies the suggested fee.
    FeeSuggestion,
    /// The upstream supplies the result of a submitted transaction, which the gateway forwards to
    /// it.
    Submission,
}

/// The condition under which a call reads the pool. Before such a call, a member applies the
/// admissions that are in its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolReadCondition {
    /// No call reads the pool.
    Never,
    /// A call reads the pool if it names the `pending` block.
    IfPendingBlock,
    /// A call reads the pool if its first parameter is the hash of a transaction that is not in
    /// memory.
    IfUnknownHash,
    /// Every call reads the pool.
    Always,
}

/// The limit on the size of a method's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseSizeLimit {
    /// The port's usual response size limit.
    Standard,
    /// The higher limit for the transactions, receipts or logs of a block, because a client cannot
    /// request less than one block.
    WholeBlock,
}

/// Declares a public read that names no block, and that every node serves from its own data.
pub(crate) const LOCAL_READ: MethodDeclaration = MethodDeclaration {
    access: MethodAccess::Public,
    effect: MethodEffect::Read,
    block_param: BlockParamLocation::None,
    fork_route: ForkRoute::Local,
    follower_route: FollowerRoute::Local,
    pool_read: PoolReadCondition::Never,
    response_limit: ResponseSizeLimit::Standard,
    list_limits: &[],
};

/// Declares a public read of the pool.
pub(crate) const POOL_READ: MethodDeclaration =
    MethodDeclaration { pool_read: PoolReadCondition::Always, ..LOCAL_READ };

/// Declares a public read of a mined transaction, whose hash is the first parameter.
pub(crate) const MINED_TX_READ: MethodDeclaration =
    MethodDeclaration { fork_route: ForkRoute::Transaction, ..LOCAL_READ };

/// Declares the submission of a signed transaction.
pub(crate) const TX_SUBMISSION: MethodDeclaration = MethodDeclaration {
    effect: MethodEffect::SubmitTransaction,
    follower_route: FollowerRoute::Submission,
    ..LOCAL_READ
};

/// Declares the submission of a transaction that the node fills in and signs, each time with the
/// next nonce.
pub(crate) const NODE_SIGNED_SUBMISSION: MethodDeclaration = MethodDeclaration {
    access: MethodAccess::TestKey,
    effect: MethodEffect::ChangeChain,
    pool_read: PoolReadCondition::Always,
    ..TX_SUBMISSION
};

/// Declares a test method or a signing method that changes nothing.
pub(crate) const TEST_READ: MethodDeclaration =
    MethodDeclaration { access: MethodAccess::TestKey, ..LOCAL_READ };

/// Declares a test method that changes the chain or its controls.
pub(crate) const TEST_COMMAND: MethodDeclaration =
    MethodDeclaration { effect: MethodEffect::ChangeChain, ..TEST_READ };

/// Declares an Engine API method that only reads.
pub(crate) const ENGINE_READ: MethodDeclaration =
    MethodDeclaration { access: MethodAccess::EngineToken, ..LOCAL_READ };

/// Declares an Engine API method that imports, selects or builds a block.
pub(crate) const ENGINE_COMMAND: MethodDeclaration =
    MethodDeclaration { effect: MethodEffect::ChangeChain, ..ENGINE_READ };

/// Declares a public read that names a block.
pub(crate) const fn read_with_block_param(
    block_param: BlockParamLocation,
    fork_route: ForkRoute,
) -> MethodDeclaration {
    MethodDeclaration {
        block_param,
        fork_route,
        pool_read: PoolReadCondition::IfPendingBlock,
        ..LOCAL_READ
    }
}

/// Declares a public read of the state after the block that the parameter at `index` names.
pub(crate) const fn state_read_at_param(index: usize) -> MethodDeclaration {
    read_with_block_param(BlockParamLocation::Index(index), ForkRoute::State)
}

/// Declares a public read of the contents of the block that the parameter at `index` names.
pub(crate) const fn block_read_at_param(index: usize) -> MethodDeclaration {
    read_with_block_param(BlockParamLocation::Index(index), ForkRoute::Block)
}

/// Declares a public read of the state trie at the block that the parameter at `index` names.
pub(crate) const fn proof_read_at_param(index: usize) -> MethodDeclaration {
    read_with_block_param(BlockParamLocation::Index(index), ForkRoute::Proof)
}
