//! The test methods for a server's configuration, and the table of all methods.

use super::{anvil_overrides, test_methods};
use blockraft_rpc::{DeclaredRpcMethod, TestMethodProvider, extension::RpcMethodTable};
use blockraft_rpc_transport::idempotent_requests::MethodClass;
use std::sync::LazyLock;

/// The test methods, which a server registers if its chain is for development.
pub const TEST_METHODS: TestMethodProvider = TestMethodProvider {
    register: test_methods::register,
    register_anvil_overrides: anvil_overrides::register,
    classify: classify_rpc_method,
};

/// Every method that any kind of node serves.
static ALL_METHODS: LazyLock<RpcMethodTable> =
    LazyLock::new(|| RpcMethodTable::with_all_methods(TEST_METHODS));

/// Returns every method that any kind of node serves, sorted by name.
pub fn declared_rpc_methods() -> impl Iterator<Item = DeclaredRpcMethod> {
    ALL_METHODS.declarations()
}

/// Returns the class of a method that any kind of node serves.
pub fn classify_rpc_method(name: &str) -> Option<MethodClass> {
    ALL_METHODS.classify(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_rpc::{
        BlockParamLocation, ForkRpcRouting, RpcMethodCredential, RpcMethodProperties,
        RpcMethodSideEffect,
    };
    use blockraft_rpc_transport::{
        error_responses::response_dropped_error,
        idempotent_requests::{RequestClass, RequestEffect::*},
    };

    /// Returns the types of a method's parameters.
    fn param_types(method: &DeclaredRpcMethod) -> Vec<&'static str> {
        let mut depth = 0;
        let is_separator = |c| {
            depth += i32::from("(<".contains(c)) - i32::from(")>".contains(c));
            c == ',' && depth == 1
        };
        method.params_type.split(is_separator).collect()
    }

    #[test]
    fn every_block_parameter_is_declared_and_has_a_route_on_forks() {
        let mut count = 0;
        for method in declared_rpc_methods() {
            let DeclaredRpcMethod { name, declaration, .. } = method;
            let declared = match declaration.block_param {
                BlockParamLocation::None => None,
                BlockParamLocation::Index(index)
                | BlockParamLocation::Field(index, _)
                | BlockParamLocation::Range(index) => Some(index),
            };
            let block_types = ["::BlockId", "NumberOr", "::StateContext", "Filter"];
            let names_block = |param: &&str| block_types.iter().any(|part| param.contains(part));
            if let Some(index) = param_types(&method).iter().position(names_block) {
                assert_eq!(declared, Some(index), "{name}");
                count += 1;
            }
            assert!(
                declared.is_none() || declaration.fork_route != ForkRpcRouting::Local,
                "{name}"
            );
        }
        assert!(count > 40, "types are recognised");
    }

    #[test]
    fn only_the_faucet_changes_the_chain_without_a_key_and_no_change_reaches_an_upstream() {
        for DeclaredRpcMethod { name, declaration, .. } in declared_rpc_methods() {
            let RpcMethodProperties { access, effect, fork_route, .. } = declaration;
            let is_open_change =
                effect == RpcMethodSideEffect::ChangeChain && access == RpcMethodCredential::Public;
            assert_eq!(is_open_change, name == "blockraft_requestFunds", "{name}");
            assert!(
                effect == RpcMethodSideEffect::Read || fork_route == ForkRpcRouting::Local,
                "{name}"
            );
            if let ForkRpcRouting::BlockAlias(standard) = fork_route {
                assert!(classify_rpc_method(standard).is_some(), "{name}");
            }
        }
    }

    #[test]
    fn only_reads_of_the_chain_and_signed_transactions_are_balanced() {
        for name in [
            "eth_blockNumber",
            "eth_call",
            "eth_chainId",
            "eth_estimateGas",
            "eth_feeHistory",
            "eth_fillTransaction",
            "eth_gasPrice",
            "eth_getBlockByNumber",
            "eth_getLogs",
            "eth_getTransactionCount",
            "eth_getTransactionReceipt",
            "eth_maxPriorityFeePerGas",
            "eth_sendRawTransaction",
        ] {
            assert!(classify_rpc_method(name).unwrap().is_balanced, "{name}");
        }

        let local = "admin_ anvil_ blockraft_ engine_ evm_ hardhat_ perm_ testing_ eth_accounts \
                     eth_sendTransaction eth_sign eth_syncing subscribe Filter BadBlock";
        let balanced = declared_rpc_methods().filter(|method| method.declaration.is_balanced());
        let mut names: Vec<_> = balanced.map(|method| method.name).collect();
        names.retain(|name| local.split(' ').any(|part| name.contains(part)));
        assert_eq!(names, [""; 0]);
    }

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

    #[test]
    fn dropped_response_has_a_status_that_clients_repeat_only_if_the_request_may_be_repeated() {
        for (method, status) in [
            ("eth_getLogs", 503),
            ("eth_sendRawTransactionSync", 503),
            ("eth_sendTransactionSync", 200),
            ("evm_mine", 200),
        ] {
            let request = format!(r#"{{"jsonrpc":"2.0","id":1,"method":"{method}"}}"#);
            assert_eq!(
                response_dropped_error(request.as_bytes(), classify_rpc_method).status(),
                status,
                "{method}"
            );
        }
    }
}
