//! Deploys an Aave V3 market, in which all assets have the same constant price.

use super::{
    ETHER,
    abi::{
        ReserveInput, addPoolAdminCall, borrowCall, configureReserveAsCollateralCall,
        initReservesCall, setACLAdminCall, setACLManagerCall, setPoolConfiguratorImplCall,
        setPoolImplCall, setPriceOracleCall, setReserveBorrowingCall, setReserveFactorCall,
        supplyCall,
    },
    deployment::{ContractDeployment, DEPLOYER},
    lending_actions::{RESERVE_COUNT, VARIABLE_RATE_MODE},
    npm_artifacts::ContractArtifact,
};
use alloy_primitives::{Address, U256};
use alloy_sol_types::SolValue;

const AAVE_PACKAGE: &str = "@aave/core-v3@1.19.3";
/// The libraries of the pool and its configurator. Each is linked only to earlier ones.
const LIBRARY_NAMES: [&str; 8] = [
    "SupplyLogic",
    "BorrowLogic",
    "FlashLoanLogic",
    "LiquidationLogic",
    "BridgeLogic",
    "EModeLogic",
    "PoolLogic",
    "ConfiguratorLogic",
];
/// One in Aave's fixed-point numbers.
const RAY: u128 = 1_000_000_000 * ETHER;
/// The price of every asset: one unit of the base currency, which has eight decimals.
const ASSET_PRICE: u64 = 100_000_000;
/// The parameters of the interest rates in percent, in the order of the strategy's constructor.
const INTEREST_RATE_PERCENTS: [u128; 9] = [
    80, // optimal usage of a reserve
    1,  // variable rate: base
    4,  // variable rate: slope below the optimal usage
    60, // variable rate: slope above it
    1,  // stable rate: slope below the optimal usage
    60, // stable rate: slope above it
    1,  // stable rate: base offset
    8,  // stable rate: premium for excess stable debt
    20, // optimal share of stable debt
];
/// The deployer's deposit in each reserve.
const RESERVE_DEPOSIT: u128 = 10_000_000 * ETHER;
/// The deployer's loan from each reserve, which makes interest accrue in every block. It is taken
/// at timestamp 1, so decades of interest have doubled the reserve's usage by the first block.
const RESERVE_LOAN: u128 = RESERVE_DEPOSIT / 5;
/// The collateral of each sender, which covers about 50,000 of its calls.
const SENDER_COLLATERAL: u128 = 500 * ETHER;

/// The addresses that calls of a deployed market need.
#[derive(Clone, Copy, Debug)]
pub(super) struct LendingMarket {
    pub(super) pool: Address,
    /// The token of each reserve.
    pub(super) assets: [Address; RESERVE_COUNT],
}

impl LendingMarket {
    /// Deploys the market, with a deposit and a loan in each reserve.
    pub(super) fn deploy(deployment: &mut ContractDeployment) -> anyhow::Result<Self> {
        for name in LIBRARY_NAMES {
            let library = deploy_contract(deployment, "protocol/libraries/logic", name, &[])?;
            deployment.register_library(name, library);
        }
        let provider = deploy_addresses_provider(deployment)?;
        let pool = deploy_pool(deployment, provider)?;
        let configurator = deploy_configurator(deployment, provider)?;

        let mut assets = [Address::ZERO; RESERVE_COUNT];
        for (number, asset) in assets.iter_mut().enumerate() {
            *asset = deployment.ensure_instance_deployed(ContractArtifact::Token, number)?;
        }
        deploy_oracle(deployment, provider, &assets)?;

        let market = Self { pool, assets };
        let template = deploy_reserve_template(deployment, provider, pool)?;
        for asset in assets {
            let input = ReserveInput { underlyingAsset: asset, ..template.clone() };
            add_reserve(deployment, configurator, input)?;
            market.add_liquidity(deployment, asset)?;
        }
        Ok(market)
    }

    /// Makes a deposit for `holder`. The pool marks a first deposit as collateral.
    pub(super) fn add_collateral(
        &self,
        deployment: &mut ContractDeployment,
        holder: Address,
        reserve: usize,
    ) -> anyhow::Result<()> {
        let supply = supplyCall {
            asset: self.assets[reserve],
            amount: U256::from(SENDER_COLLATERAL),
            onBehalfOf: holder,
            referralCode: 0,
        };
        deployment.call_as_deployer(self.pool, &supply, 0).map(drop)
    }

    fn add_liquidity(
        &self,
        deployment: &mut ContractDeployment,
        asset: Address,
    ) -> anyhow::Result<()> {
        deployment.approve(asset, DEPLOYER, self.pool)?;
        let supply = supplyCall {
            asset,
            amount: U256::from(RESERVE_DEPOSIT),
            onBehalfOf: DEPLOYER,
            referralCode: 0,
        };
        deployment.call_as_deployer(self.pool, &supply, 0)?;

        let borrow = borrowCall {
            asset,
            amount: U256::from(RESERVE_LOAN),
            interestRateMode: VARIABLE_RATE_MODE,
            referralCode: 0,
            onBehalfOf: DEPLOYER,
        };
        deployment.call_as_deployer(self.pool, &borrow, 0).map(drop)
    }
}

/// Deploys the registry of the market's contracts, and makes the deployer its administrator.
fn deploy_addresses_provider(deployment: &mut ContractDeployment) -> anyhow::Result<Address> {
    let folder = "protocol/configuration";
    let arguments = ("Market".to_owned(), DEPLOYER).abi_encode_params();
    let provider = deploy_contract(deployment, folder, "PoolAddressesProvider", &arguments)?;
    // The constructor of the role manager reads this administrator.
    deployment.call_as_deployer(provider, &setACLAdminCall { admin: DEPLOYER }, 0)?;

    let manager = deploy_contract(deployment, folder, "ACLManager", &provider.abi_encode())?;
    deployment.call_as_deployer(provider, &setACLManagerCall { manager }, 0)?;
    deployment.call_as_deployer(manager, &addPoolAdminCall { admin: DEPLOYER }, 0)?;
    Ok(provider)
}

/// Deploys the pool, and returns the proxy that the provider creates for it.
fn deploy_pool(deployment: &mut ContractDeployment, provider: Address) -> anyhow::Result<Address> {
    let implementation =
        deploy_contract(deployment, "protocol/pool", "Pool", &provider.abi_encode())?;
    let proxy = deployment.next_created_address(provider);
    deployment.call_as_deployer(provider, &setPoolImplCall { implementation }, 0)?;
    Ok(proxy)
}

/// Deploys the configurator of an existing pool, and returns the proxy that the provider creates
/// for it.
fn deploy_configurator(
    deployment: &mut ContractDeployment,
    provider: Address,
) -> anyhow::Result<Address> {
    let implementation = deploy_contract(deployment, "protocol/pool", "PoolConfigurator", &[])?;
    let proxy = deployment.next_created_address(provider);
    deployment.call_as_deployer(provider, &setPoolConfiguratorImplCall { implementation }, 0)?;
    Ok(proxy)
}

/// Deploys the market's oracle, with a price feed for each asset.
fn deploy_oracle(
    deployment: &mut ContractDeployment,
    provider: Address,
    assets: &[Address],
) -> anyhow::Result<()> {
    let price = U256::from(ASSET_PRICE);
    let mut feeds = Vec::new();
    for _ in assets {
        let folder = "mocks/oracle/CLAggregators";
        feeds.push(deploy_contract(deployment, folder, "MockAggregator", &price.abi_encode())?);
    }

    // There is no fallback oracle, and the base currency is not a token.
    let arguments =
        (provider, assets.to_vec(), feeds, Address::ZERO, Address::ZERO, price).abi_encode_params();
    let oracle = deploy_contract(deployment, "misc", "AaveOracle", &arguments)?;
    deployment.call_as_deployer(provider, &setPriceOracleCall { oracle }, 0).map(drop)
}

/// Deploys the contracts that all reserves share, and returns a reserve's input without its asset.
fn deploy_reserve_template(
    deployment: &mut ContractDeployment,
    provider: Address,
    pool: Address,
) -> anyhow::Result<ReserveInput> {
    let rates = INTEREST_RATE_PERCENTS.map(|percent| U256::from(RAY / 100 * percent));
    let arguments = (provider, rates).abi_encode_params();
    let name = "DefaultReserveInterestRateStrategy";
    let strategy = deploy_contract(deployment, "protocol/pool", name, &arguments)?;

    let mut deploy_token =
        |name: &str| deploy_contract(deployment, "protocol/tokenization", name, &pool.abi_encode());
    Ok(ReserveInput {
        aTokenImpl: deploy_token("AToken")?,
        stableDebtTokenImpl: deploy_token("StableDebtToken")?,
        variableDebtTokenImpl: deploy_token("VariableDebtToken")?,
        underlyingAssetDecimals: 18,
        interestRateStrategy: strategy,
        treasury: DEPLOYER,
        ..Default::default()
    })
}

/// Adds a reserve whose asset can be borrowed and can serve as collateral.
fn add_reserve(
    deployment: &mut ContractDeployment,
    configurator: Address,
    input: ReserveInput,
) -> anyhow::Result<()> {
    let asset = input.underlyingAsset;
    deployment.call_as_deployer(configurator, &initReservesCall { inputs: vec![input] }, 0)?;

    // These shares are in hundredths of a percent.
    let collateral = configureReserveAsCollateralCall {
        asset,
        loanToValue: U256::from(7_500),
        liquidationThreshold: U256::from(8_000),
        liquidationBonus: U256::from(10_500),
    };
    let treasury_share = setReserveFactorCall { asset, factor: U256::from(1_000) };
    let borrowing = setReserveBorrowingCall { asset, enabled: true };
    deployment.call_as_deployer(configurator, &collateral, 0)?;
    deployment.call_as_deployer(configurator, &borrowing, 0)?;
    deployment.call_as_deployer(configurator, &treasury_share, 0).map(drop)
}

/// Deploys the contract `name`, whose source is in `folder` of the package's contracts.
fn deploy_contract(
    deployment: &mut ContractDeployment,
    folder: &str,
    name: &str,
    arguments: &[u8],
) -> anyhow::Result<Address> {
    let path = format!("artifacts/contracts/{folder}/{name}.sol/{name}.json");
    deployment.deploy(AAVE_PACKAGE, &path, arguments)
}
