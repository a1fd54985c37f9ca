//! `blockraft host-scripts`: the child process that runs a node's JavaScript tracers.

use blockraft_primitives::limits::{JS_TRACER_MEMORY_BYTES_MAX, RPC_TRACE_TIMEOUT_MS};
use blockraft_rpc::JS_TRACER_CPU_SECONDS_ENV_VAR;
use nix::sys::resource::{Resource, setrlimit};
use std::{io, process::ExitCode};

/// Whether the system has a reliable memory limit.
const IS_LINUX: bool = cfg!(all(target_os = "linux", not(portable)));

/// Sets the resource limits of this process, then runs the JavaScript tracers that arrive on
/// standard input.
pub(crate) fn run() -> anyhow::Result<ExitCode> {
    let limit = |resource, value| setrlimit(resource, value, value);
    let seconds =
        std::env::var(JS_TRACER_CPU_SECONDS_ENV_VAR).ok().and_then(|text| text.parse().ok());
    limit(Resource::RLIMIT_CPU, seconds.unwrap_or(RPC_TRACE_TIMEOUT_MS / 1000))?;
    limit(Resource::RLIMIT_CORE, 0)?;
    // macOS refuses a limit below what the process has mapped. There, only the CPU time limit
    // bounds a script.
    let memory = limit(Resource::RLIMIT_DATA, JS_TRACER_MEMORY_BYTES_MAX);
    if IS_LINUX {
        memory?;
    }
    blockraft_rpc::run_js_tracer_host(Box::new(io::stdin().lock()), Box::new(io::stdout().lock()));
    Ok(ExitCode::SUCCESS)
}
