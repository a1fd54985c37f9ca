//! Accept: any member decodes transactions, recovers their senders, and submits them to the leader.

pub(crate) mod gateway;
pub mod kzg_trusted_setup;
pub(crate) mod sender_recovery;
pub(crate) mod write_stop_refresh;

pub use gateway::TransactionGateway;
pub use sender_recovery::{
    SENDER_RECOVERY_CHUNK_LEN_MAX, SenderRecoveryService, recover_senders,
    recover_senders_in_parallel, recover_senders_serially,
};
pub use write_stop_refresh::refresh_build_failure_stop;
