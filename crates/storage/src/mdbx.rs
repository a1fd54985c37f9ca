//! MDBX environments, and the encoding of their records.

pub(crate) mod codec;
pub(crate) mod env;
mod meta_pages;
pub(crate) mod plain;
pub(crate) mod prefetch;
