//! The interface for RPC methods that another crate implements: the registry, the server's shared
//! state, parameters, errors, and simulated calls.

pub use crate::{
    context::{
        RpcApi,
        address_book::AddressBookPage,
        call_database::CallDatabase,
        dev_account_keys::DevelopmentWallet,
        dev_method_auth::is_unauthenticated,
        failed_estimates::ClusterFailedEstimates,
        forked_state_reads::{ForkPrefetchScope, retry_until_fetched},
        json_conversion::{to_consensus_receipt, to_rpc_block},
        rpc_rules::RpcRules,
        workers::{CancelToken, RpcWorkers},
    },
    error::{RpcError, RpcResult},
    methods::{
        anvil::anvil_gas_price,
        console_log::{ConsoleLogInspector, format_function_selector},
        eth::{
            call::invalid_call_error,
            call_simulation::{
                CachedCallState, CallSimulation, CallSimulationResult, CancelInspector,
                DynInspector, EthCallParams, halt_reason_text,
            },
            state::parse_storage_slot,
            state_overrides::StateOverrides,
        },
        method_metadata::{
            LOCAL_READ, MEMBER_INFO, NODE_SIGNED_SUBMISSION, TEST_COMMAND, TEST_READ,
            state_read_at_param,
        },
        otterscan::to_trace_entry,
        param_array_limits::{JsonArrayLimitScope, JsonPathStep},
        params::{
            DeferredParams, FreeFormParam, FreeTextParam, FromParams, IgnoredParam, RpcParam,
        },
        registry::{
            MethodRegistry, RpcMethodDeclarationSource, RpcMethodNames, RpcMethodTable,
            RpcMethodThreadPolicy, SearchLimits,
        },
        trace::{inspect_block, trace_call},
        transaction_args::TransactionArgs,
    },
};
