//! Services for operators: the command socket, reports and the background scrub.

pub mod backup;
pub mod operator;
pub(crate) mod reporter;
pub(crate) mod scrub;
