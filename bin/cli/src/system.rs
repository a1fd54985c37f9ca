//! The process and its machine: output, signals, ports, memory and files.

pub(crate) mod datadir;
pub(crate) mod datadir_owner;
pub(crate) mod host_address;
pub(crate) mod huge_pages;
pub(crate) mod logging;
pub(crate) mod network_names;
pub(crate) mod output_file;
pub(crate) mod ports;
pub(crate) mod progress_bar;
pub(crate) mod rpc_client;
pub(crate) mod running_program;
pub(crate) mod runtimes;
pub(crate) mod signal_cleanup;
pub(crate) mod signals;
pub(crate) mod startup_notes;
pub(crate) mod terminal_output;
pub(crate) mod text_file;
pub(crate) mod thread_count;
pub(crate) mod tls_certificate;
