//! MDBX environments, and the encoding of their records.

pub(crate) mod codec;
pub(crate) mod env;
pub(crate) mod plain;
pub(crate) mod prefetch;
