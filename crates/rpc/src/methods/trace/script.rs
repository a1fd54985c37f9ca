//! JavaScript tracers. They run in a separate process, the *script host*, so that the operating
//! system bounds their time and memory and a crash of the engine spares the node. The host requests
//! the state that it needs from the node.

mod bindings;
mod host;
mod node_connection;
#[cfg(test)]
mod tests;
mod tracer;
mod view;

pub use host::host_scripts;

use super::timeout::{EXECUTION_TIMEOUT, Timeouts};
use crate::{
    context::{api::Api, workers::Workers},
    error::{RpcError, RpcResult},
    methods::eth::evm::Simulation,
};
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::limits::{RPC_RESPONSE_BYTES_MAX, SCRIPT_MEMORY_BYTES_MAX};
use revm::{
    DatabaseRef,
    context::{BlockEnv, CfgEnv, TxEnv},
};
use revm_inspectors::tracing::TransactionContext;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, value::RawValue};
use std::{
    io::{BufRead, BufReader, BufWriter, ErrorKind, Read, Write},
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::ExitStatusExt},
    },
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
    time::Duration,
};
use tokio::sync::OwnedSemaphorePermit;

/// The environment variable that gives a script host its limit of processor time, in seconds.
pub const SCRIPT_SECONDS_VARIABLE: &str = "BLOCKRAFT_SCRIPT_SECONDS";
/// The subcommand that starts the program as a script host.
const COMMAND: &str = "host-scripts";
/// The signals that kill a process at its CPU time limit: `SIGKILL` and `SIGXCPU`.
const TIME_SIGNALS: [i32; 2] = [9, 24];
/// How often the wait for a script checks whether its request was cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The node's request to a script host: a transaction to execute under a JavaScript tracer.
#[derive(Debug, Serialize, Deserialize)]
struct Job {
    code: String,
    /// The `tracerConfig` of the RPC request.
    settings: Value,
    rules: CfgEnv,
    block: BlockEnv,
    tx: TxEnv,
    /// The overridden accounts, as in [`Simulation::overridden`].
    overridden: Vec<(Address, Option<Address>)>,
    block_hash: Option<B256>,
    tx_hash: Option<B256>,
    tx_index: Option<usize>,
}

/// A message from the script host to the node, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
enum Message {
    /// Requests an account. The node responds with an [`AccountAnswer`].
    Account(Address),
    /// Requests the value of a storage slot.
    Storage(Address, U256),
    /// Requests the bytecode with this hash.
    Code(B256),
    /// Requests the hash of the block with this number.
    BlockHash(u64),
    /// The script's result. It stays text, because it may be nested more deeply than the parser
    /// allows.
    Result(Box<RawValue>),
    /// The error with which the script failed.
    Failure(ScriptError),
}

/// The failure of a JavaScript tracer.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(untagged)]
pub(super) enum ScriptError {
    /// The script exceeded its time limit and is still running.
    #[error("{EXECUTION_TIMEOUT}")]
    Timeout,
    /// The script or its engine failed with this message.
    #[error("{0}")]
    Failed(String),
}

impl ScriptError {
    fn failed(message: impl ToString) -> Self {
        Self::Failed(message.to_string())
    }
}

/// The node's response to an account request: balance, nonce and code hash, or `None` if the
/// account does not exist.
type AccountAnswer = Option<(U256, u64, B256)>;

/// The result of a script, or the reason why it has none.
type ScriptResult = Result<Box<RawValue>, ScriptError>;

/// A JavaScript tracer as a request supplies it.
#[derive(Clone, Copy)]
pub(super) struct TracerScript<'a> {
    pub(super) code: &'a str,
    /// The `tracerConfig` of the request.
    pub(super) config: &'a Value,
}

/// Runs the JavaScript tracers of one request, in a script host that starts on first use.
#[derive(Debug)]
pub(super) struct Scripts {
    /// The program that hosts scripts. Without it, JavaScript tracers are refused.
    program: Option<PathBuf>,
    workers: Workers,
    host: Option<ScriptHost>,
    /// The total size of the results so far, and its limit.
    bytes: usize,
    bytes_max: usize,
}

impl Scripts {
    pub(super) fn new(api: &Api) -> Self {
        let bytes_max = api.rules.response_bytes_max as usize;
        Self {
            program: api.script_host.clone(),
            workers: api.workers.clone(),
            host: None,
            bytes: 0,
            bytes_max,
        }
    }

    /// Runs a transaction under a script and returns the script's result. Nothing is written.
    pub(super) fn trace(
        &mut self,
        simulation: &Simulation<'_>,
        tx: &TxEnv,
        tx_context: TransactionContext,
        script: TracerScript<'_>,
        timeouts: &Timeouts,
    ) -> RpcResult<ScriptResult> {
        let host = match &mut self.host {
            Some(host) => host,
            none => {
                let program = self.program.as_ref();
                let program = program.ok_or_else(|| {
                    RpcError::invalid_params("this node runs no tracers in JavaScript")
                })?;
                let permit = self.workers.script_host_permit(&timeouts.cancel)?;
                simulation.check_time()?;
                none.insert(ScriptHost::start(program, timeouts.request, permit)?)
            }
        };
        let result = host.trace(simulation, tx, tx_context, script, &timeouts.start_timer())?;
        if matches!(result, Err(ScriptError::Timeout)) {
            // The script is still running, so the next transaction needs a new host.
            self.host = None;
        }
        self.bytes +=
            result.as_ref().map_or_else(|error| error.to_string().len(), |json| json.get().len());
        if self.bytes > self.bytes_max {
            return Err(RpcError::response_too_large(self.bytes_max));
        }
        Ok(result)
    }
}

/// The node's handle to a script host. Dropping it kills the process.
#[derive(Debug)]
struct ScriptHost {
    process: Child,
    input: BufWriter<ChildStdin>,
    /// The host's standard output. It is a socket, because reads of a pipe have no timeout.
    output: BufReader<UnixStream>,
    _permit: OwnedSemaphorePermit,
}

impl ScriptHost {
    fn start(program: &Path, time_max: Duration, permit: OwnedSemaphorePermit) -> RpcResult<Self> {
        let start_error =
            |error: std::io::Error| RpcError::server(format!("cannot run a tracer: {error}"));
        let (output, host_output) = UnixStream::pair().map_err(start_error)?;
        output.set_read_timeout(Some(CANCEL_CHECK_INTERVAL)).map_err(start_error)?;
        let mut process = Command::new(program)
            .arg(COMMAND)
            // The allocator would otherwise reserve a gigabyte of address space at start.
            .env("MIMALLOC_ARENA_RESERVE", "0")
            .env(SCRIPT_SECONDS_VARIABLE, time_max.as_secs().saturating_add(1).to_string())
            .stdin(Stdio::piped())
            .stdout(OwnedFd::from(host_output))
            .stderr(Stdio::null())
            .spawn()
            .map_err(start_error)?;
        let input = process.stdin.take().expect("the input is a pipe");
        Ok(Self {
            process,
            input: BufWriter::new(input),
            output: BufReader::new(output),
            _permit: permit,
        })
    }

    fn trace(
        &mut self,
        simulation: &Simulation<'_>,
        tx: &TxEnv,
        tx_context: TransactionContext,
        script: TracerScript<'_>,
        is_expired: &dyn Fn() -> bool,
    ) -> RpcResult<ScriptResult> {
        self.send(&Job {
            code: script.code.to_owned(),
            settings: script.config.clone(),
            rules: simulation.env.cfg_env.clone(),
            block: simulation.env.block_env.clone(),
            tx: tx.clone(),
            overridden: simulation.overridden.clone(),
            block_hash: tx_context.block_hash,
            tx_hash: tx_context.tx_hash,
            tx_index: tx_context.tx_index,
        })?;
        let state = &simulation.state;
        loop {
            match self.receive(simulation, is_expired)? {
                Message::Account(address) => {
                    let info = state.basic_ref(address).map_err(RpcError::server)?;
                    let response: AccountAnswer =
                        info.map(|info| (info.balance, info.nonce, info.code_hash));
                    self.send(&response)?;
                }
                Message::Storage(address, slot) => {
                    self.send(&state.storage_ref(address, slot).map_err(RpcError::server)?)?;
                }
                Message::Code(hash) => {
                    let code = state.code_by_hash_ref(hash).map_err(RpcError::server)?;
                    self.send(&code.original_bytes())?;
                }
                Message::BlockHash(number) => {
                    self.send(&state.block_hash_ref(number).map_err(RpcError::server)?)?;
                }
                Message::Result(result) => return Ok(Ok(result)),
                Message::Failure(error) => return Ok(Err(error)),
            }
        }
    }

    fn send(&mut self, message: &impl Serialize) -> RpcResult<()> {
        write_line(&mut self.input, message).map_err(|_| self.exit_error())
    }

    fn receive(
        &mut self,
        simulation: &Simulation<'_>,
        is_expired: &dyn Fn() -> bool,
    ) -> RpcResult<Message> {
        let mut output = self.output.by_ref().take(RPC_RESPONSE_BYTES_MAX.into());
        let mut line = Vec::new();
        loop {
            simulation.check_time()?;
            if is_expired() {
                return Ok(Message::Failure(ScriptError::Timeout));
            }
            match output.read_until(b'\n', &mut line) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                _ if output.limit() == 0 => {
                    return Err(RpcError::response_too_large(RPC_RESPONSE_BYTES_MAX as usize));
                }
                _ => return serde_json::from_slice(&line).map_err(|_| self.exit_error()),
            }
        }
    }

    /// Returns the error for a host that does not respond.
    fn exit_error(&mut self) -> RpcError {
        // A host that still runs has sent an invalid message.
        let _ = self.process.kill();
        let signal = self.process.wait().ok().and_then(|status| status.signal());
        RpcError::server(match signal {
            Some(signal) if TIME_SIGNALS.contains(&signal) => EXECUTION_TIMEOUT.to_owned(),
            _ => memory_error_text(),
        })
    }
}

impl Drop for ScriptHost {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn memory_error_text() -> String {
    format!(
        "the tracer needed more than {} MiB, or too deep a stack",
        SCRIPT_MEMORY_BYTES_MAX >> 20
    )
}

fn write_line(output: &mut impl Write, message: &impl Serialize) -> std::io::Result<()> {
    serde_json::to_writer(&mut *output, message)?;
    output.write_all(b"\n")?;
    output.flush()
}

/// Reads the next line as a message. Returns `None` at the end of input, or if the line is invalid
/// or too long for a response.
fn read_line<T: DeserializeOwned>(input: &mut impl BufRead) -> Option<T> {
    let mut line = Vec::new();
    input.take(RPC_RESPONSE_BYTES_MAX.into()).read_until(b'\n', &mut line).ok()?;
    serde_json::from_slice(&line).ok()
}
