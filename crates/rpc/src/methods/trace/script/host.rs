//! The process that scripts run in.

use super::{AccountAnswer, Job, Message, read_line, write_line};
use crate::methods::eth::evm::replace_precompiles;
use alloy_evm::{Evm, EvmEnv, EvmFactory, eth::EthEvmFactory};
use alloy_primitives::{Address, B256, Bytes, U256};
use revm::{
    DatabaseRef,
    database::CacheDB,
    database_interface::DBErrorMarker,
    state::{AccountInfo, Bytecode},
};
use revm_inspectors::tracing::{
    TransactionContext,
    js::{JsInspector, RECURSION_LIMIT, RuntimeLimits},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{
    cell::RefCell,
    fmt,
    io::{BufRead, Write},
};

/// The JavaScript that wraps every script.
const GUARD: &str = include_str!("guard.js");

/// Runs tracer scripts for the connected node until it disconnects. The caller sets the resource limits of the process.
pub fn host_scripts(input: Box<dyn BufRead>, output: Box<dyn Write>) {
    let node = Node(RefCell::new((input, output)));
    while let Some(job) = node.receive::<Job>() {
        let message = match run(&node, job) {
            Ok(result) => Message::Result(result),
            Err(text) => Message::Failure(text),
        };
        if node.send(&message).is_err() {
            return;
        }
    }
}

fn run(node: &Node, job: Job) -> Result<Value, String> {
    let Job { code, settings, rules, block, tx, overridden, .. } = job;
    let place = TransactionContext {
        block_hash: job.block_hash,
        tx_hash: job.tx_hash,
        tx_index: job.tx_index,
    };
    // The script's last line may be a comment.
    let code = format!("{GUARD}({code}\n)");
    let mut tracer = JsInspector::with_transaction_context(code, settings, place)
        .map_err(|error| error.to_string().replace("failed to evaluate JS code: ", ""))?;
    // Time is limited from outside.
    let mut limits = RuntimeLimits::default();
    limits.set_recursion_limit(RECURSION_LIMIT);
    tracer.set_runtime_limits(limits);

    let env = EvmEnv { cfg_env: rules, block_env: block };
    let mut state = CacheDB::new(node);
    let mut evm =
        EthEvmFactory::default().create_evm_with_inspector(&mut state, env.clone(), &mut tracer);
    // The node has done the same before.
    let _ = replace_precompiles(evm.precompiles_mut(), &overridden);
    let ran = evm.transact_raw(tx.clone()).map_err(|error| error.to_string())?;
    drop(evm);
    let result = tracer.json_result(ran, &tx, &env.block_env, &state);
    match result.map_err(|error| error.to_string())? {
        Value::Array(mut result) if result.len() == 1 => Ok(result.remove(0)),
        Value::String(failure) => Err(failure),
        other => Err(format!("the tracer returned {other}")),
    }
}

/// The node, which has the state.
struct Node(RefCell<(Box<dyn BufRead>, Box<dyn Write>)>);

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Node")
    }
}

/// The node has stopped responding.
#[derive(Debug, thiserror::Error)]
#[error("the node is gone")]
struct PipeError;

impl DBErrorMarker for PipeError {}

impl Node {
    fn receive<T: DeserializeOwned>(&self) -> Option<T> {
        read_line(&mut self.0.borrow_mut().0)
    }

    fn send(&self, message: &impl Serialize) -> Result<(), PipeError> {
        write_line(&mut self.0.borrow_mut().1, message).map_err(|_| PipeError)
    }

    fn ask<T: DeserializeOwned>(&self, question: Message) -> Result<T, PipeError> {
        self.send(&question)?;
        self.receive().ok_or(PipeError)
    }
}

impl DatabaseRef for Node {
    type Error = PipeError;

    fn basic_ref(&self, address: Address) -> Result<Option<AccountInfo>, PipeError> {
        let account: AccountAnswer = self.ask(Message::Account(address))?;
        Ok(account.map(|(balance, nonce, code_hash)| AccountInfo {
            balance,
            nonce,
            code_hash,
            code: None,
            ..AccountInfo::default()
        }))
    }

    fn code_by_hash_ref(&self, code_hash: B256) -> Result<Bytecode, PipeError> {
        self.ask::<Bytes>(Message::Code(code_hash)).map(Bytecode::new_raw)
    }

    fn storage_ref(&self, address: Address, slot: U256) -> Result<U256, PipeError> {
        self.ask(Message::Storage(address, slot))
    }

    fn block_hash_ref(&self, number: u64) -> Result<B256, PipeError> {
        self.ask(Message::BlockHash(number))
    }
}
