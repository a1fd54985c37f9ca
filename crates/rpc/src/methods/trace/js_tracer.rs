//! JavaScript tracers. They run in a separate process, the *script host*, so that the operating
//! system bounds their time and memory and a crash of the engine spares the node. The host requests
//! the state that it needs from the node.

mod bindings;
mod child_process;
mod evm_state_view;
mod parent_process_connection;
#[cfg(test)]
mod tests;
mod tracer;

pub use child_process::run_js_tracer_host;

use super::timeout::{EXECUTION_TIMEOUT, TraceTimeouts};
use crate::{
    context::{RpcApi, workers::RpcWorkers},
    error::{RpcError, RpcResult},
    methods::eth::call_simulation::CallSimulation,
};
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::limits::{JS_TRACER_MEMORY_BYTES_MAX, RPC_RESPONSE_BYTES_MAX};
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

/// The environment variable that gives the process that runs JavaScript tracers its limit of
/// processor time, in seconds.
pub const JS_TRACER_CPU_SECONDS_ENV_VAR: &str = "BLOCKRAFT_SCRIPT_SECONDS";
/// The subcommand that starts the program as a script host, the child process that runs JavaScript
/// tracers.
const SCRIPT_HOST_SUBCOMMAND: &str = "host-scripts";
/// The signals that kill a process at its CPU time limit: `SIGKILL` and `SIGXCPU`.
const CPU_LIMIT_SIGNALS: [i32; 2] = [9, 24];
/// How often the wait for a JavaScript tracer checks whether its request was cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The node's request to its script host process: a transaction to execute under a JavaScript
/// tracer.
#[derive(Debug, Serialize, Deserialize)]
struct ScriptTraceJob {
    code: String,
    /// The `tracerConfig` of the RPC request.
    settings: Value,
    rules: CfgEnv,
    block: BlockEnv,
    tx: TxEnv,
    /// The accounts with state overrides, each with the address to which its precompile is moved,
    /// if any.
    overridden: Vec<(Address, Option<Address>)>,
    block_hash: Option<B256>,
    tx_hash: Option<B256>,
    tx_index: Option<usize>,
}

/// A message from the process that runs JavaScript tracers to the node, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
enum ScriptHostMessage {
    /// Requests an account. The node responds with an [`JsTracerAccountResponse`].
    Account(Address),
    /// Requests the value of a storage slot.
    Storage(Address, U256),
    /// Requests the bytecode with this hash.
    Code(B256),
    /// Requests the hash of the block with this number.
    BlockHash(u64),
    /// The JavaScript tracer's result. It stays text, because it may be nested more deeply than the
    /// parser allows.
    Result(Box<RawValue>),
    /// The error with which the JavaScript tracer failed.
    Failure(ScriptError),
}

/// The failure of a JavaScript tracer.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(untagged)]
pub(super) enum ScriptError {
    /// The JavaScript tracer exceeded its time limit and is still running.
    #[error("{EXECUTION_TIMEOUT}")]
    Timeout,
    /// The tracer script or the JavaScript engine failed with this message.
    #[error("{0}")]
    Failed(String),
}

impl ScriptError {
    fn failed(message: impl ToString) -> Self {
        Self::Failed(message.to_string())
    }
}

/// The node's response to the JavaScript tracer process's request for an account: balance, nonce
/// and code hash, or `None` if the account does not exist.
type JsTracerAccountResponse = Option<(U256, u64, B256)>;

/// The result of a JavaScript tracer, or the reason why it has none.
type JsTracerResult = Result<Box<RawValue>, ScriptError>;

/// A JavaScript tracer as a request supplies it.
#[derive(Clone, Copy)]
pub(super) struct TracerScript<'a> {
    pub(super) code: &'a str,
    /// The `tracerConfig` of the request.
    pub(super) config: &'a Value,
}

/// Runs the JavaScript tracers of one request, in a child process that starts on first use.
#[derive(Debug)]
pub(super) struct JsTracerRunner {
    /// The program that is started as the child process for scripts. Without it, JavaScript tracers
    /// are refused.
    host_program: Option<PathBuf>,
    workers: RpcWorkers,
    host: Option<JsTracerHostProcess>,
    /// The total size of the tracers' results so far, in bytes.
    result_bytes: usize,
    result_bytes_max: usize,
}

impl JsTracerRunner {
    pub(super) fn new(api: &RpcApi) -> Self {
        let result_bytes_max = api.rules.response_bytes_max as usize;
        Self {
            host_program: api.script_host.clone(),
            workers: api.workers.clone(),
            host: None,
            result_bytes: 0,
            result_bytes_max,
        }
    }

    /// Runs a transaction under a JavaScript tracer and returns the tracer's result. No state
    /// change is committed.
    pub(super) fn trace(
        &mut self,
        simulation: &CallSimulation<'_>,
        tx: &TxEnv,
        tx_context: TransactionContext,
        script: TracerScript<'_>,
        timeouts: &TraceTimeouts,
    ) -> RpcResult<JsTracerResult> {
        let host = match &mut self.host {
            Some(host) => host,
            none => {
                let program = self.host_program.as_ref();
                let program = program.ok_or_else(|| {
                    RpcError::invalid_params(
                        "this node does not support JavaScript tracers: use a built-in tracer",
                    )
                })?;
                let permit = self.workers.acquire_script_host_permit(&timeouts.cancel)?;
                simulation.check_not_cancelled()?;
                none.insert(JsTracerHostProcess::start(program, timeouts.per_request, permit)?)
            }
        };
        let result =
            host.trace(simulation, tx, tx_context, script, &timeouts.start_transaction_timer())?;
        if matches!(result, Err(ScriptError::Timeout)) {
            // The script is still running, so the next transaction needs a new host.
            self.host = None;
        }
        self.result_bytes +=
            result.as_ref().map_or_else(|error| error.to_string().len(), |json| json.get().len());
        if self.result_bytes > self.result_bytes_max {
            return Err(RpcError::response_too_large(self.result_bytes_max));
        }
        Ok(result)
    }
}

/// The node's handle to the child process that runs JavaScript tracers. Dropping it kills the
/// process.
#[derive(Debug)]
struct JsTracerHostProcess {
    process: Child,
    input: BufWriter<ChildStdin>,
    /// The host's standard output. It is a socket, because reads of a pipe have no timeout.
    output: BufReader<UnixStream>,
    _permit: OwnedSemaphorePermit,
}

impl JsTracerHostProcess {
    fn start(program: &Path, time_max: Duration, permit: OwnedSemaphorePermit) -> RpcResult<Self> {
        let start_error = |error: std::io::Error| {
            RpcError::server(format!("cannot start the process for JavaScript tracers: {error}"))
        };
        let (output, host_output) = UnixStream::pair().map_err(start_error)?;
        output.set_read_timeout(Some(CANCEL_CHECK_INTERVAL)).map_err(start_error)?;
        let mut process = Command::new(program)
            .arg(SCRIPT_HOST_SUBCOMMAND)
            // The allocator would otherwise reserve a gigabyte of address space at start.
            .env("MIMALLOC_ARENA_RESERVE", "0")
            .env(JS_TRACER_CPU_SECONDS_ENV_VAR, time_max.as_secs().saturating_add(1).to_string())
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
        simulation: &CallSimulation<'_>,
        tx: &TxEnv,
        tx_context: TransactionContext,
        script: TracerScript<'_>,
        is_expired: &dyn Fn() -> bool,
    ) -> RpcResult<JsTracerResult> {
        self.send(&ScriptTraceJob {
            code: script.code.to_owned(),
            settings: script.config.clone(),
            rules: simulation.env.cfg_env.clone(),
            block: simulation.env.block_env.clone(),
            tx: tx.clone(),
            overridden: simulation.overridden_accounts.clone(),
            block_hash: tx_context.block_hash,
            tx_hash: tx_context.tx_hash,
            tx_index: tx_context.tx_index,
        })?;
        let state = &simulation.state;
        loop {
            match self.receive(simulation, is_expired)? {
                ScriptHostMessage::Account(address) => {
                    let info = state.basic_ref(address).map_err(RpcError::server)?;
                    let response: JsTracerAccountResponse =
                        info.map(|info| (info.balance, info.nonce, info.code_hash));
                    self.send(&response)?;
                }
                ScriptHostMessage::Storage(address, slot) => {
                    self.send(&state.storage_ref(address, slot).map_err(RpcError::server)?)?;
                }
                ScriptHostMessage::Code(hash) => {
                    let code = state.code_by_hash_ref(hash).map_err(RpcError::server)?;
                    self.send(&code.original_bytes())?;
                }
                ScriptHostMessage::BlockHash(number) => {
                    self.send(&state.block_hash_ref(number).map_err(RpcError::server)?)?;
                }
                ScriptHostMessage::Result(result) => return Ok(Ok(result)),
                ScriptHostMessage::Failure(error) => return Ok(Err(error)),
            }
        }
    }

    fn send(&mut self, message: &impl Serialize) -> RpcResult<()> {
        write_json_line(&mut self.input, message).map_err(|_| self.exit_error())
    }

    fn receive(
        &mut self,
        simulation: &CallSimulation<'_>,
        is_expired: &dyn Fn() -> bool,
    ) -> RpcResult<ScriptHostMessage> {
        let mut output = self.output.by_ref().take(RPC_RESPONSE_BYTES_MAX.into());
        let mut line = Vec::new();
        loop {
            simulation.check_not_cancelled()?;
            if is_expired() {
                return Ok(ScriptHostMessage::Failure(ScriptError::Timeout));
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

    /// Returns the error for a JavaScript tracer process that does not respond.
    fn exit_error(&mut self) -> RpcError {
        // A host that still runs has sent an invalid message.
        let _ = self.process.kill();
        let signal = self.process.wait().ok().and_then(|status| status.signal());
        RpcError::server(match signal {
            Some(signal) if CPU_LIMIT_SIGNALS.contains(&signal) => EXECUTION_TIMEOUT.to_owned(),
            _ => memory_error_text(),
        })
    }
}

impl Drop for JsTracerHostProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn memory_error_text() -> String {
    format!(
        "the tracer needed more than {} MiB of memory, or overflowed its stack",
        JS_TRACER_MEMORY_BYTES_MAX >> 20
    )
}

fn write_json_line(output: &mut impl Write, message: &impl Serialize) -> std::io::Result<()> {
    serde_json::to_writer(&mut *output, message)?;
    output.write_all(b"\n")?;
    output.flush()
}

/// Reads the next line as a message. Returns `None` at the end of input, or if the line is invalid
/// or too long for a response.
fn read_json_line<T: DeserializeOwned>(input: &mut impl BufRead) -> Option<T> {
    let mut line = Vec::new();
    input.take(RPC_RESPONSE_BYTES_MAX.into()).read_until(b'\n', &mut line).ok()?;
    serde_json::from_slice(&line).ok()
}
