//! Validation of a payload by the rules of its hardfork.

use super::{BranchState, PayloadInput, recovery::SenderRecovery};
use crate::{
    chain::{BlockBuilder, Chain, ParentAccess},
    clock::Stopwatch,
    error::NodeError,
    import::ImportError,
};
use alloy_consensus::{Block, Header, Sealed, TxEnvelope};
use alloy_eips::eip7928::{BlockAccessList, validate_block_access_list};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256};
use blockraft_execution::{
    BlockInput, ExecutedBlock, ExecutionError, HeaderMismatch, Outcome, execute_block_with_roots,
    request_contracts,
};
use blockraft_primitives::{
    AccountChange, ChainSpec, DiffIndex, PayloadEntry, StateDiff, StateError, StateReader,
    Transaction,
};
use blockraft_replica::{Branch, Candidate, Origin};
use blockraft_validation::{
    Ancestor, ConsensusError, HeaderRules, OMMER_DEPTH_MAX, check_body, check_header, check_ommers,
};
use std::sync::Arc;

/// The rules by which payloads are validated under the chain's current settings.
#[derive(Clone, Debug)]
pub(super) struct PayloadRules {
    pub(super) spec: Arc<ChainSpec>,
    headers: HeaderRules,
    /// Whether a block is invalid if its system contracts are missing. A cluster's own chain does
    /// not require them.
    system_contracts: bool,
}

/// Outcomes of a block's first transactions, which ran while the senders of later ones were
/// recovered.
type EarlyOutcomes = Vec<(usize, Outcome)>;

/// The result of validating a payload.
#[derive(Debug)]
pub(super) enum Verdict {
    /// The payload is valid and may become the head.
    Valid(Box<Candidate>),
    /// The payload is invalid.
    Invalid(Box<ImportError>),
}

impl PayloadRules {
    pub(super) fn new(builder: &BlockBuilder) -> Self {
        let genesis = builder.chain.store.genesis();
        let headers = HeaderRules { gasless: genesis.options.gasless, ..HeaderRules::default() };
        let system_contracts = !genesis.genesis.config.extra_fields.contains_key("blockraft");
        Self { spec: builder.payload_spec(), headers, system_contracts }
    }

    /// Returns the rules of a followed chain's block. A BlockRaFT cluster's blocks have the
    /// exceptions of its own chain.
    pub(super) fn of_followed(builder: &BlockBuilder, header: &Header) -> Self {
        let store = &builder.chain.store;
        let spec = builder.spec_of_payload(header);
        // Proof-of-authority rules decide on equal timestamps themselves, and such a genesis has
        // the `blockraft` key only for its block time.
        let is_poa = spec.signers().is_some();
        let has_blockraft_key =
            store.genesis().genesis.config.extra_fields.contains_key("blockraft");
        let is_cluster_block = Origin::is_marked(header) || (has_blockraft_key && !is_poa);
        let gasless = store.settings().at(header.number).gasless;
        let headers = HeaderRules {
            equal_timestamps: is_cluster_block,
            gasless,
            genesis_base_fee: store.genesis().genesis.base_fee_per_gas,
        };
        Self { spec, headers, system_contracts: !is_cluster_block && !is_poa }
    }

    /// Returns whether blocks of this chain have no base fee.
    pub(super) fn gasless(&self) -> bool {
        self.headers.gasless
    }
}

/// Validates and executes a payload at the tip of `branch`, whose header is `parent`. An error
/// means that this node could not determine the payload's validity. `recovered` holds the block's
/// transactions with their senders, if the caller has them.
pub(super) fn validate(
    builder: &BlockBuilder,
    rules: &PayloadRules,
    branch: &Branch,
    parent: &Sealed<Header>,
    payload: PayloadInput<'_>,
    recovered: Option<&[Transaction]>,
) -> Result<Verdict, NodeError> {
    let PayloadInput { hash, block, access_list } = payload;
    let chain = &builder.chain;
    let state = BranchState::new(chain, branch)?;
    let early_state = access_list.is_none().then_some(&state);
    let (transactions, early) = match check(builder, rules, parent, block, recovered, early_state) {
        Ok(checked) => checked,
        Err(error) => return Ok(Verdict::Invalid(Box::new(error))),
    };
    if !block.body.ommers.is_empty() {
        let ancestors = ancestors(chain, branch)?;
        if let Err(error) = check_ommers(&rules.spec, &block.header, &block.body.ommers, &ancestors)
        {
            return Ok(Verdict::Invalid(Box::new(error.into())));
        }
    }
    let input = input_of(&rules.spec, block, &transactions);
    let root_of = |diff: &Arc<StateDiff>| {
        let hashing = Stopwatch::start();
        let root = chain.trie.root_after(branch, diff, |_| hash);
        hashing.record_stage("root");
        root
    };
    let bal_result = match access_list {
        Some(list) => builder.execute_listed(input, list, &state, root_of)?,
        None => None,
    };
    let executed = match bal_result {
        Some((executed, root)) => Ok((executed, Some(root))),
        None => run(builder, input, early, branch, &state)?
            .map(|executed| (executed, None))
            .map_err(|error| name_rule(error, access_list, transactions.len())),
    };
    let (executed, root) = match executed {
        Ok(executed) => executed,
        Err(ImportError::Execution(ExecutionError::State(error))) => {
            return Err(NodeError::Execution(ExecutionError::State(error)));
        }
        Err(error) => return Ok(Verdict::Invalid(Box::new(error))),
    };
    let header = &block.header;
    let contracts = request_contracts(&rules.spec, header.timestamp);
    if rules.system_contracts
        && let Some(address) = missing_contract(contracts, &executed.diff, &state)?
    {
        let error = ConsensusError::SystemContract { address };
        return Ok(Verdict::Invalid(Box::new(error.into())));
    }
    let access_list = executed.access_list;
    let diff = Arc::new(executed.diff);
    let expected = root.map_or_else(|| root_of(&diff), Ok)?;
    if header.state_root != expected {
        let error = ImportError::StateRoot { got: header.state_root, expected };
        return Ok(Verdict::Invalid(Box::new(error)));
    }
    let index = Arc::new(DiffIndex::new(&diff));
    let entry = PayloadEntry {
        header: header.clone(),
        transactions,
        withdrawals: block.body.withdrawals.clone().map(|list| list.into_inner()),
        receipts: executed.receipts,
        diff: (*diff).clone(),
        access_list,
        ommers: block.body.ommers.clone(),
    };
    let header = Sealed::new_unchecked(header.clone(), hash);
    Ok(Verdict::Valid(Box::new(Candidate { header, entry: Arc::new(entry), index })))
}

/// Runs the checks that need no execution, and returns the transactions with their senders. Given
/// the parent's `state`, execution may begin during sender recovery.
fn check(
    builder: &BlockBuilder,
    rules: &PayloadRules,
    parent: &Sealed<Header>,
    block: &Block<TxEnvelope>,
    recovered: Option<&[Transaction]>,
    state: Option<&BranchState<'_>>,
) -> Result<(Vec<Transaction>, EarlyOutcomes), ImportError> {
    let spec = &*rules.spec;
    let number = block.header.number;
    check_header(spec, rules.headers, parent, &block.header)?;
    check_body(spec, block)?;
    if let Some(recovered) = recovered {
        return Ok((recovered.to_vec(), Vec::new()));
    }
    let recovery = SenderRecovery::new(builder, spec, number, &block.body.transactions);
    let (transactions, early) = match state {
        Some(state) => recovery.recover_and_execute(builder, &input_of(spec, block, &[]), state),
        None => (recovery.recover(), Vec::new()),
    };
    Ok((transactions?, early))
}

fn input_of<'a>(
    spec: &'a ChainSpec,
    block: &'a Block<TxEnvelope>,
    transactions: &'a [Transaction],
) -> BlockInput<'a> {
    let withdrawals = block.body.withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
    BlockInput {
        spec,
        header: &block.header,
        transactions,
        ommers: &block.body.ommers,
        withdrawals,
    }
}

/// Refines an access list hash mismatch into the structural rule that the list violates, if there
/// is one.
fn name_rule(
    error: ImportError,
    access_list: Option<&BlockAccessList>,
    transaction_count: usize,
) -> ImportError {
    let is_bal_hash_mismatch = matches!(
        &error,
        ImportError::Execution(ExecutionError::Header {
            mismatch: HeaderMismatch::AccessListHash { .. },
            ..
        })
    );
    let broken = access_list
        .filter(|_| is_bal_hash_mismatch)
        .and_then(|list| validate_block_access_list(list, transaction_count).err());
    broken.map_or(error, |rule| ConsensusError::AccessList { rule }.into())
}

/// Executes a block without using a block access list. The inner error means an invalid block or a
/// failed state read.
fn run(
    builder: &BlockBuilder,
    input: BlockInput<'_>,
    early: EarlyOutcomes,
    branch: &Branch,
    state: &BranchState<'_>,
) -> Result<Result<ExecutedBlock, ImportError>, NodeError> {
    let execution = Stopwatch::start();
    let mut failure = None;
    let executed = if input.spec.is_byzantium_active_at_block(input.header.number) {
        builder.execute_payload(input, early, access_of(branch), state)
    } else {
        // Receipts carry the state root after their transaction. These changes belong to no block,
        // so they get no hash.
        execute_block_with_roots(&input, state, &mut |diff| {
            let root =
                builder.chain.trie.root_after(branch, &Arc::new(diff.clone()), |_| B256::ZERO);
            root.unwrap_or_else(|error| {
                failure = Some(error);
                B256::ZERO
            })
        })
    };
    execution.record_stage("execute");
    failure.map_or(Ok(executed.map_err(Into::into)), Err)
}

/// Returns the last blocks of a branch that an ommer may descend from, newest first.
fn ancestors(chain: &Chain, branch: &Branch) -> Result<Vec<Ancestor>, NodeError> {
    let on_branch = branch.payloads.iter().rev().take(OMMER_DEPTH_MAX);
    let mut ancestors: Vec<_> =
        on_branch.map(|it| Ancestor::new(it.header.clone(), &it.entry.ommers)).collect();
    for number in (0..=branch.ancestor.0).rev().take(OMMER_DEPTH_MAX - ancestors.len()) {
        let Some(block) = chain.store.block(number)? else { break };
        ancestors.push(Ancestor::new(block.header.clone(), &block.ommers));
    }
    Ok(ancestors)
}

/// Returns which members have the state at the tip of a branch.
pub(super) fn access_of(branch: &Branch) -> ParentAccess {
    if branch.payloads.is_empty() { ParentAccess::Everywhere } else { ParentAccess::OnlyHere }
}

/// Returns the first of the required system contracts that has no code after the block.
fn missing_contract(
    contracts: &[Address],
    diff: &StateDiff,
    before: &BranchState<'_>,
) -> Result<Option<Address>, StateError> {
    for &address in contracts {
        let change = diff.accounts.iter().find(|account| account.address == address);
        let account = match change.map(|account| account.change) {
            Some(AccountChange::Set(account)) => Some(account),
            Some(AccountChange::Deleted) => None,
            Some(AccountChange::Unchanged) | None => before.account(address)?,
        };
        if !account.is_some_and(|account| account.has_code()) {
            return Ok(Some(address));
        }
    }
    Ok(None)
}
