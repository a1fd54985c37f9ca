//! The process and its machine: output, signals, ports, memory and files.

pub(crate) mod client;
pub(crate) mod compression;
pub(crate) mod datadir;
pub(crate) mod files;
pub(crate) mod https;
pub(crate) mod interrupt;
pub(crate) mod logging;
pub(crate) mod memory;
pub(crate) mod output;
pub(crate) mod output_file;
pub(crate) mod ownership;
pub(crate) mod ports;
pub(crate) mod processors;
pub(crate) mod progress;
pub(crate) mod signals;
pub(crate) mod text_file;
