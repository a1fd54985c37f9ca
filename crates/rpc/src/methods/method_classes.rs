//! Derives from a method's declaration how a forwarder routes and retries its calls.

use super::{
    ALL_METHODS,
    method_metadata::{RpcMethodSideEffect, UpstreamRpcRouting},
};
use blockraft_rpc_transport::idempotent_requests::{MethodClass, RequestEffect};

/// Returns the class of a method that any kind of node serves.
pub fn classify_rpc_method(name: &str) -> Option<MethodClass> {
    let method = &ALL_METHODS.get(name)?.declaration;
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

#[cfg(test)]
mod tests {
    use super::{RequestEffect::*, *};
    use blockraft_rpc_transport::idempotent_requests::RequestClass;

    #[test]
    fn only_reads_of_the_pool_demand_it_however_the_tag_is_spelled() {
        use blockraft_rpc_transport::idempotent_requests::ReadScope::*;
        for (method, params, expected) in [
            ("blockraft_status", "", Member),
            ("eth_chainId", "", Member),
            ("eth_getFilterChanges", r#""0x1""#, Chain),
            ("eth_subscribe", r#""newHeads""#, Chain),
            ("eth_getBalance", r#""latest""#, Chain),
            ("eth_estimateGas", "{}", GasEstimate),
            ("eth_getBalance", r#""pending""#, Pool),
            ("eth_getBalance", r#""Pending""#, Pool),
            ("eth_getBalance", r#""p\u0065nding""#, Pool),
            ("eth_getBalance", r#"{"blockNumber":"PENDING"}"#, Pool),
            ("txpool_status", "", Pool),
            ("evm_mine", "", Pool),
        ] {
            let text =
                format!(r#"{{"jsonrpc":"2.0","id":1,"method":"{method}","params":[{params}]}}"#);
            let class = RequestClass::of_request(text.as_bytes(), classify_rpc_method);
            assert_eq!(class.scope, expected, "{text}");
        }
    }

    #[test]
    fn request_has_the_strongest_effect_of_its_calls() {
        for (method, expected) in [
            ("eth_call", Read),
            ("eth_sendRawTransactionSync", SignedTransaction),
            ("eth_getFilterChanges", Read),
            ("eth_signTypedData_v4", Read),
            ("anvil_nodeInfo", Read),
            ("eth_sendTransaction", NodeSignedTransaction),
            (r"eth_\u0073endTransaction", NodeSignedTransaction),
            ("evm_mine", Command),
            ("debug_setHead", Command),
            ("perm_addAccountsToAllowlist", Command),
            ("eth_futureMethod", Command),
        ] {
            let call = format!(r#"{{"jsonrpc":"2.0","id":1,"method":"{method}"}}"#);
            let notification = call.replace(r#""id":1,"#, "");
            let batch = format!(r#"[{{"jsonrpc":"2.0","id":2,"method":"eth_chainId"}},7,{call}]"#);
            for text in [call, notification, batch] {
                assert_eq!(
                    RequestClass::of_request(text.as_bytes(), classify_rpc_method).effect,
                    expected,
                    "{text}"
                );
            }
        }
    }
}
