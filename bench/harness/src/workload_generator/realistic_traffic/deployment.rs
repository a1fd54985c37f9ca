//! The contracts that traffic calls. Each is deployed in memory when it is first needed, and the
//! result becomes part of the genesis.

use super::{
    ETHER,
    abi::{
        Position, addLiquidityETHCall, approveCall, createAccountCall,
        createAndInitializePoolIfNecessaryCall, createProxyWithNonceCall, depositToCall, mintCall,
        setupCall,
    },
    npm_artifacts::{CompiledContract, ContractArtifact},
};
use crate::{genesis::CHAIN_ID, stdout::BenchOutputFormat, workload_generator::transferCall};
use alloy_consensus::{Header, SignableTransaction, TxEip1559, transaction::Recovered};
use alloy_genesis::GenesisAccount;
use alloy_primitives::{
    Address, B256, Signature, TxKind, U160, U256,
    aliases::{I24, U24},
};
use alloy_sol_types::{SolCall, SolValue};
use anyhow::{Context, ensure};
use blockraft_execution::execute_transaction;
use blockraft_primitives::{ChainSpec, MemoryState, Receipt, fixture_network_config};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The account that deploys the contracts and provides their liquidity. It is not in the genesis.
pub(super) const DEPLOYER: Address = Address::repeat_byte(0xde);
const SETUP_GAS_LIMIT: u64 = 10_000_000;
/// The initial amount on each side of a pool and in each holder's balance, in the token's smallest
/// unit.
const INITIAL_LIQUIDITY: u128 = 1_000_000 * ETHER;
/// The fee tier of the V3 pools: 0.3 %.
pub(super) const UNISWAP_V3_FEE: U24 = U24::from_limbs([3_000]);
/// Half the width of the V3 pools' only position, in ticks.
const UNISWAP_V3_HALF_RANGE_TICKS: i32 = 6_000;

/// The version of Uniswap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum UniswapVersion {
    V2,
    V3,
}

/// An in-memory state in which contracts are deployed on first use.
pub(super) struct ContractDeployment {
    format: BenchOutputFormat,
    spec: ChainSpec,
    state: MemoryState,
    /// The addresses of contracts, by artifact and number of the instance.
    contracts: BTreeMap<(ContractArtifact, usize), Address>,
    /// The addresses of libraries, by name.
    libraries: BTreeMap<String, Address>,
    /// The tokens that have a Uniswap pool, by Uniswap version.
    pools: BTreeSet<(UniswapVersion, Address)>,
    /// The `(token, account)` pairs for which the account has received its initial token balance.
    funded_holders: BTreeSet<(Address, Address)>,
}

impl ContractDeployment {
    pub(super) fn new(format: BenchOutputFormat) -> anyhow::Result<Self> {
        let mut state = MemoryState::default();
        state.accounts.entry(DEPLOYER).or_default().balance = U256::from(u128::MAX);
        Ok(Self {
            format,
            spec: ChainSpec::new(&fixture_network_config("Shanghai", CHAIN_ID)?)?,
            state,
            contracts: BTreeMap::new(),
            libraries: BTreeMap::new(),
            pools: BTreeSet::new(),
            funded_holders: BTreeSet::new(),
        })
    }

    /// Returns the address of the first instance of a contract, and deploys it on first use.
    pub(super) fn ensure_deployed(
        &mut self,
        artifact: ContractArtifact,
    ) -> anyhow::Result<Address> {
        self.ensure_instance_deployed(artifact, 0)
    }

    /// Returns the address of a numbered instance of a contract, and deploys it on first use.
    pub(super) fn ensure_instance_deployed(
        &mut self,
        artifact: ContractArtifact,
        number: usize,
    ) -> anyhow::Result<Address> {
        if let Some(address) = self.contracts.get(&(artifact, number)) {
            return Ok(*address);
        }
        let arguments = match artifact {
            ContractArtifact::Weth
            | ContractArtifact::V3Factory
            | ContractArtifact::Safe
            | ContractArtifact::SafeFactory
            | ContractArtifact::EntryPoint => Vec::new(),
            ContractArtifact::Token => {
                ("Token".to_owned(), "T".to_owned(), U256::from(u128::MAX), DEPLOYER)
                    .abi_encode_params()
            }
            ContractArtifact::V2Factory => DEPLOYER.abi_encode(),
            ContractArtifact::V2Router => (
                self.ensure_deployed(ContractArtifact::V2Factory)?,
                self.ensure_deployed(ContractArtifact::Weth)?,
            )
                .abi_encode_params(),
            ContractArtifact::V3Router => (
                self.ensure_deployed(ContractArtifact::V3Factory)?,
                self.ensure_deployed(ContractArtifact::Weth)?,
            )
                .abi_encode_params(),
            ContractArtifact::V3Positions => (
                self.ensure_deployed(ContractArtifact::V3Factory)?,
                self.ensure_deployed(ContractArtifact::Weth)?,
                Address::ZERO,
            )
                .abi_encode_params(),
            ContractArtifact::AccountFactory => {
                self.ensure_deployed(ContractArtifact::EntryPoint)?.abi_encode()
            }
        };

        let (package, path) = artifact.package_and_path();
        let address = self.deploy(package, path, &arguments)?;
        self.contracts.insert((artifact, number), address);
        Ok(address)
    }

    /// Deploys the artifact at `path` in an npm package, with encoded constructor arguments, and
    /// returns its address.
    pub(super) fn deploy(
        &mut self,
        package: &str,
        path: &str,
        arguments: &[u8],
    ) -> anyhow::Result<Address> {
        let cannot_deploy = || format!("cannot deploy {path} of {package}");
        let contract = CompiledContract::load(package, path, self.format)?;
        let mut input = contract.link(&self.libraries).with_context(cannot_deploy)?;
        input.extend_from_slice(arguments);

        let address = self.next_created_address(DEPLOYER);
        self.apply_transaction(DEPLOYER, TxKind::Create, input, 0).with_context(cannot_deploy)?;
        Ok(address)
    }

    /// Links the contracts that are deployed from now on to the library at `address`.
    pub(super) fn register_library(&mut self, name: &str, address: Address) {
        self.libraries.insert(name.to_owned(), address);
    }

    /// Returns the address of the next contract that an existing account creates with `CREATE`.
    pub(super) fn next_created_address(&self, creator: Address) -> Address {
        creator.create(self.state.accounts[&creator].nonce)
    }

    /// Returns the Uniswap router through which `token` trades against ether.
    pub(super) fn router_for_token(
        &mut self,
        version: UniswapVersion,
        token: Address,
    ) -> anyhow::Result<Address> {
        if self.pools.insert((version, token)) {
            match version {
                UniswapVersion::V2 => self.add_v2_pool(token)?,
                UniswapVersion::V3 => self.add_v3_pool(token)?,
            }
        }
        self.ensure_deployed(match version {
            UniswapVersion::V2 => ContractArtifact::V2Router,
            UniswapVersion::V3 => ContractArtifact::V3Router,
        })
    }

    /// Gives an account its initial token balance, unless it was funded before.
    pub(super) fn fund_with_tokens(
        &mut self,
        token: Address,
        holder: Address,
    ) -> anyhow::Result<()> {
        if self.funded_holders.insert((token, holder)) {
            self.call_as_deployer(
                token,
                &transferCall { to: holder, value: U256::from(INITIAL_LIQUIDITY) },
                0,
            )?;
        }
        Ok(())
    }

    /// Lets `spender` spend all tokens of `holder`.
    pub(super) fn approve(
        &mut self,
        token: Address,
        holder: Address,
        spender: Address,
    ) -> anyhow::Result<()> {
        let input = approveCall { spender, value: U256::MAX }.abi_encode();
        self.apply_transaction(holder, token.into(), input, 0).map(drop)
    }

    /// Creates a Safe that needs two signatures, and returns its address.
    pub(super) fn add_safe(
        &mut self,
        owners: Vec<Address>,
        salt: usize,
    ) -> anyhow::Result<Address> {
        let setup = setupCall { owners, threshold: U256::from(2), ..Default::default() };
        let create = createProxyWithNonceCall {
            singleton: self.ensure_deployed(ContractArtifact::Safe)?,
            initializer: setup.abi_encode().into(),
            salt: U256::from(salt),
        };
        let factory = self.ensure_deployed(ContractArtifact::SafeFactory)?;
        Ok(self.call_as_deployer(factory, &create, 0)?.logs[0].address)
    }

    /// Creates an ERC-4337 account with a deposit for its fees, and returns its address.
    pub(super) fn add_smart_account(&mut self, owner: Address) -> anyhow::Result<Address> {
        let factory = self.ensure_deployed(ContractArtifact::AccountFactory)?;
        let created =
            self.call_as_deployer(factory, &createAccountCall { owner, salt: U256::ZERO }, 0)?;
        let account = created.logs[0].address;
        let entry_point = self.ensure_deployed(ContractArtifact::EntryPoint)?;
        self.call_as_deployer(entry_point, &depositToCall { account }, INITIAL_LIQUIDITY)?;
        Ok(account)
    }

    /// Returns the contracts as a genesis allocation. Senders are left out, so their nonces stay
    /// zero.
    pub(super) fn into_genesis_alloc(mut self) -> BTreeMap<Address, GenesisAccount> {
        let mut allocation = BTreeMap::new();
        for (address, account) in
            self.state.accounts.iter().filter(|(_, account)| account.has_code())
        {
            let slots = self.state.storage.remove(address).unwrap_or_default().into_iter();
            let storage = slots.map(|(slot, value)| (B256::from(slot), B256::from(value)));
            let contract = GenesisAccount::default()
                .with_nonce(Some(account.nonce))
                .with_balance(account.balance)
                .with_code(Some(self.state.codes[&account.code_hash].clone()))
                .with_storage(Some(storage.collect()));
            allocation.insert(*address, contract);
        }
        allocation
    }

    fn add_v2_pool(&mut self, token: Address) -> anyhow::Result<()> {
        let router = self.ensure_deployed(ContractArtifact::V2Router)?;
        self.approve(token, DEPLOYER, router)?;
        let add = addLiquidityETHCall {
            token,
            amount: U256::from(INITIAL_LIQUIDITY),
            tokenMin: U256::ZERO,
            etherMin: U256::ZERO,
            to: DEPLOYER,
            deadline: U256::MAX,
        };
        self.call_as_deployer(router, &add, INITIAL_LIQUIDITY).map(drop)
    }

    fn add_v3_pool(&mut self, token: Address) -> anyhow::Result<()> {
        let weth = self.ensure_deployed(ContractArtifact::Weth)?;
        let positions = self.ensure_deployed(ContractArtifact::V3Positions)?;
        let token0 = token.min(weth);
        let token1 = token.max(weth);
        self.approve(token, DEPLOYER, positions)?;
        // A price of one, as a square root with 96 fractional bits.
        let create = createAndInitializePoolIfNecessaryCall {
            token0,
            token1,
            fee: UNISWAP_V3_FEE,
            sqrtPrice: U160::from(1_u128 << 96),
        };
        self.call_as_deployer(positions, &create, 0)?;
        let position = Position {
            token0,
            token1,
            fee: UNISWAP_V3_FEE,
            tickLower: I24::unchecked_from(-UNISWAP_V3_HALF_RANGE_TICKS),
            tickUpper: I24::unchecked_from(UNISWAP_V3_HALF_RANGE_TICKS),
            amount0: U256::from(INITIAL_LIQUIDITY),
            amount1: U256::from(INITIAL_LIQUIDITY),
            amount0Min: U256::ZERO,
            amount1Min: U256::ZERO,
            recipient: DEPLOYER,
            deadline: U256::MAX,
        };
        self.call_as_deployer(positions, &mintCall { position }, INITIAL_LIQUIDITY).map(drop)
    }

    /// Executes a call from [`DEPLOYER`], and fails unless it succeeds.
    pub(super) fn call_as_deployer<C: SolCall>(
        &mut self,
        to: Address,
        call: &C,
        wei: u128,
    ) -> anyhow::Result<Receipt> {
        self.apply_transaction(DEPLOYER, to.into(), call.abi_encode(), wei)
            .with_context(|| format!("cannot call {} at {to}", C::SIGNATURE))
    }

    /// Executes an unsigned transaction without fees, and fails unless it succeeds.
    fn apply_transaction(
        &mut self,
        from: Address,
        to: TxKind,
        input: Vec<u8>,
        wei: u128,
    ) -> anyhow::Result<Receipt> {
        let tx = TxEip1559 {
            chain_id: CHAIN_ID,
            nonce: self.state.accounts.get(&from).map_or(0, |account| account.nonce),
            gas_limit: SETUP_GAS_LIMIT,
            to,
            value: U256::from(wei),
            input: input.into(),
            ..Default::default()
        };
        let envelope = tx.into_signed(Signature::test_signature()).into();
        let header = Header {
            number: 1,
            timestamp: 1,
            gas_limit: SETUP_GAS_LIMIT,
            base_fee_per_gas: Some(0),
            ..Default::default()
        };
        let tx = Arc::new(Recovered::new_unchecked(envelope, from));
        let (receipt, diff) = execute_transaction(&self.spec, &self.state, &header, &tx)?;
        ensure!(
            receipt.status.coerce_status(),
            "a transaction that sets up the contracts reverted or ran out of gas"
        );
        self.state.apply(&diff);
        Ok(receipt)
    }
}
