//! Derives from a method's declaration how a forwarder routes and retries its calls.

use super::{
    BUILT_IN_METHODS,
    method_metadata::{RpcMethodSideEffect, UpstreamRpcRouting},
    registry::RpcMethodTable,
};
use blockraft_rpc_transport::idempotent_requests::{MethodClass, RequestEffect};

/// Returns the class of a method that this crate implements.
pub(crate) fn classify_built_in_method(name: &str) -> Option<MethodClass> {
    BUILT_IN_METHODS.classify(name)
}

impl RpcMethodTable {
    /// Returns the class of a method; `None` if it is not in this table.
    pub fn classify(&self, name: &str) -> Option<MethodClass> {
        let method = &self.get(name)?.declaration;
        let effect = match (method.effect, method.follower_route) {
            (RpcMethodSideEffect::Read, _) => RequestEffect::Read,
            (RpcMethodSideEffect::SubmitTransaction, _) => RequestEffect::SignedTransaction,
            (RpcMethodSideEffect::ChangeChain, UpstreamRpcRouting::Submission) => {
                RequestEffect::NodeSignedTransaction
            }
            (RpcMethodSideEffect::ChangeChain, _) => RequestEffect::Command,
        };
        Some(MethodClass {
            effect,
            is_balanced: method.is_balanced(),
            reads_chain: method.reads_chain,
            pool_read_condition: method.pool_read_condition,
        })
    }
}
