//! Methods that upload a project's artifacts, name and list its contracts, and list the failed
//! estimates that those names explain.

use alloy_primitives::{Address, Selector};
use blockraft_contract_abi::{ContractArtifact, ContractNameQuery, ContractNames};
use blockraft_primitives::limits::CONTRACT_NAME_QUERY_LEN_MAX;
use blockraft_rpc::{
    ParamListLimit, RpcMethodProperties,
    extension::{
        FreeTextParam, JsonArrayLimitScope, JsonPathStep, LOCAL_READ, MethodRegistry, RpcApi,
        RpcError, RpcMethodThreadPolicy, RpcResult, TEST_READ,
    },
};

/// The limit on each of the two lists of `blockraft_contractNames`.
const QUERY_LIMIT: ParamListLimit = ParamListLimit {
    item_name: "addresses or selectors",
    count_max: CONTRACT_NAME_QUERY_LEN_MAX,
    path: &[JsonPathStep::Each],
    scope: JsonArrayLimitScope::EachList,
    error: |_| {
        RpcError::invalid_params(format!(
            "too many addresses or selectors (max {CONTRACT_NAME_QUERY_LEN_MAX})"
        ))
    },
};

pub(super) fn register(module: &mut MethodRegistry) {
    let query = RpcMethodProperties { param_list_limits: &[QUERY_LIMIT], ..LOCAL_READ };
    module.add(RpcMethodThreadPolicy::Scan, "blockraft_contractNames", query, contract_names);
    module.add(
        RpcMethodThreadPolicy::Scan,
        "blockraft_addressBook",
        LOCAL_READ,
        |api, (FreeTextParam(search), cursor): (FreeTextParam<Option<String>>, Option<usize>)| {
            api.address_book(&search.unwrap_or_default(), cursor.unwrap_or(0))
        },
    );
    module.add_async("blockraft_failedEstimates", TEST_READ, |api, ()| async move {
        Ok(api.collect_failed_estimates().await)
    });
    // An upload does not change the chain, and may be repeated.
    module.add(RpcMethodThreadPolicy::Scan, "blockraft_uploadArtifacts", TEST_READ, upload);
}

fn contract_names(
    api: &RpcApi,
    (addresses, selectors): (Vec<Address>, Vec<Selector>),
) -> RpcResult<ContractNames> {
    api.contract_names(&ContractNameQuery {
        addresses: addresses.into_iter().collect(),
        selectors: selectors.into_iter().collect(),
    })
}

fn upload(
    api: &RpcApi,
    (FreeTextParam(artifacts),): (FreeTextParam<Vec<ContractArtifact>>,),
) -> RpcResult<usize> {
    let artifacts = artifacts.into_iter().map(ContractArtifact::into_validated);
    let artifacts = artifacts.collect::<Result<_, _>>();
    let artifacts = artifacts.map_err(|error| RpcError::invalid_argument(0, error))?;
    let store = api.dev_chain.artifacts.as_ref();
    let store = store.ok_or_else(|| {
        RpcError::server("this node stores no artifacts: start it with --artifacts DIR")
    })?;
    store.save_upload(artifacts).map_err(RpcError::server)
}
