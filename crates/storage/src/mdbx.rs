//! MDBX environments, and the encoding of their records.

pub(crate) mod append;
pub(crate) mod checksum;
pub(crate) mod codec;
pub(crate) mod env;
mod meta_pages;
pub(crate) mod prefetch;

/// MDBX page size. It is fixed, so that a data directory can move between machines.
const PAGE_BYTES: usize = 4096;
