//! A mix of transactions like mainnet's, for `replay --generate` and `load`. Of ten transactions,
//! three are value transfers, four move tokens, and three are swaps. Most token transfers are of
//! one token, every third swap is in one pool, and some payments go to one account.

use alloy_consensus::TxEip1559;
use alloy_primitives::{Address, B256, TxKind, U256, hex, keccak256};
use anyhow::ensure;
use blockraft_primitives::Hardfork;
use std::collections::BTreeMap;

const TOKEN: &str = include_str!("../../contracts/Token.bin");
const POOL: &str = include_str!("../../contracts/Pool.bin");

/// The oldest hardfork on which the contracts run: they use `PUSH0`.
const OLDEST_HARDFORK: Hardfork = Hardfork::Shanghai;

/// Wei in one ether.
pub(crate) const ETHER: u128 = 1_000_000_000_000_000_000;
/// Wei in one gwei.
pub(crate) const GWEI: u128 = 1_000_000_000;

/// An unsigned transaction without chain id and fees, and the index of the user that sends it.
pub(crate) type UserTransaction = (usize, TxEip1559);

/// Generates the transaction mix for users whose nonces begin at 0. The result depends only on the
/// users, the number of swap pools and the hardfork.
pub(crate) struct Workload {
    users: Vec<Address>,
    nonces: Vec<u64>,
    pool_count: u64,
    gas_limits: GasLimits,
    /// The number of swaps generated for each swap pool. Their directions alternate, so that prices
    /// stay where they are.
    swap_counts: BTreeMap<Address, u64>,
}

/// The gas limit of each kind of transaction.
struct GasLimits {
    creation: u64,
    transfer: u64,
    call: u64,
}

impl GasLimits {
    fn of(hardfork: Hardfork) -> Self {
        // New accounts, slots and code cost state gas, to which the cap of 2^24 does not apply
        // (EIP-8037).
        if hardfork >= Hardfork::Amsterdam {
            Self { creation: 25_000_000, transfer: 250_000, call: 1_000_000 }
        } else {
            Self { creation: 1 << 24, transfer: 21_000, call: 500_000 }
        }
    }
}

/// Fails if the contracts cannot run under the given hardfork.
pub(crate) fn check_hardfork(hardfork: Hardfork) -> anyhow::Result<()> {
    ensure!(
        hardfork >= OLDEST_HARDFORK,
        "the generated workload needs {OLDEST_HARDFORK} or a later hard fork, because its contracts use PUSH0: \
         choose one with --hardfork, or upgrade a running chain with `blockraft settings set --hardfork`"
    );
    Ok(())
}

/// Returns an address that is derived from a number and has no known key.
pub(crate) fn numbered_address(number: u64) -> Address {
    Address::from_word(keccak256(number.to_be_bytes()))
}

impl Workload {
    /// Creates the generator for at least two users. Fails if the contracts cannot run under
    /// `hardfork`.
    pub(crate) fn new(
        users: Vec<Address>,
        pool_count: u64,
        hardfork: Hardfork,
    ) -> anyhow::Result<Self> {
        check_hardfork(hardfork)?;
        let nonces = vec![0; users.len()];
        Ok(Self {
            users,
            nonces,
            pool_count,
            gas_limits: GasLimits::of(hardfork),
            swap_counts: BTreeMap::new(),
        })
    }

    /// Returns the transactions that must come first: user 0 deploys two tokens and the pools and
    /// mints for all, and every user approves its pool.
    pub(crate) fn set_up(&mut self) -> anyhow::Result<Vec<UserTransaction>> {
        let token_code = hex::decode(TOKEN.trim())?;
        let large_amount = word(1_000_000_000 * ETHER);
        let tokens = [self.token(0), self.token(1)];
        let mut pool_code = hex::decode(POOL.trim())?;
        pool_code.extend(tokens.iter().flat_map(|token| token.into_word()));
        let codes = [token_code.clone(), token_code].into_iter();
        let codes = codes.chain(std::iter::repeat_n(pool_code, self.pool_count as usize));
        let mut set_up: Vec<_> =
            codes.map(|code| self.transaction(0, TxKind::Create, code, U256::ZERO)).collect();
        let pools = (0..self.pool_count).map(|number| self.users[0].create(2 + number));
        let holders: Vec<Address> = self.users.iter().copied().chain(pools).collect();
        for token in tokens {
            for holder in &holders {
                let mint = call_data("mint(address,uint256)", &[holder.into_word(), large_amount]);
                set_up.push(self.transaction(0, token.into(), mint, U256::ZERO));
            }
            for user in 0..self.users.len() {
                let pool = self.pool_of(user).into_word();
                let approve = call_data("approve(address,uint256)", &[pool, large_amount]);
                set_up.push(self.transaction(user, token.into(), approve, U256::ZERO));
            }
        }
        Ok(set_up)
    }

    /// Generates a pseudo-random transaction, using `serial` as the seed.
    pub(crate) fn draw(&mut self, serial: u64) -> UserTransaction {
        let random = U256::from_be_bytes(keccak256(serial.to_le_bytes()).0).into_limbs();
        let user_count = self.users.len() as u64;
        let user = (random[0] % user_count) as usize;
        let kind = random[1] % 10;
        // One payment of ten goes to an exchange, and half of the others to an account that sends
        // nothing.
        let receiver = if random[2].is_multiple_of(10) { 1 } else { random[3] % (2 * user_count) };
        let known = self.users.get(receiver as usize).copied();
        let receiver = known.unwrap_or_else(|| numbered_address(receiver));
        let (to, input) = match kind {
            0..3 => return self.transfer(user, receiver, U256::ONE),
            3..7 => (
                self.token(u64::from(kind == 6)),
                call_data("transfer(address,uint256)", &[receiver.into_word(), word(1)]),
            ),
            _ => {
                let pool = self.pool_of(user);
                let count = self.swap_counts.entry(pool).or_default();
                *count += 1;
                let arguments =
                    [word((*count % 2).into()), word(19_000 * ETHER), self.users[user].into_word()];
                (pool, call_data("swap(bool,uint256,address)", &arguments))
            }
        };
        self.transaction(user, to.into(), input, U256::ZERO)
    }

    /// Returns a user's next transaction, which sends ether.
    pub(crate) fn transfer(&mut self, user: usize, to: Address, wei: U256) -> UserTransaction {
        self.transaction(user, to.into(), Vec::new(), wei)
    }

    /// Returns a user's address, and the nonce of its next transaction.
    pub(crate) fn user(&self, user: usize) -> (Address, u64) {
        (self.users[user], self.nonces[user])
    }

    /// Returns a token's address. The contracts are the first creations of user 0: two tokens, then
    /// the pools.
    fn token(&self, number: u64) -> Address {
        self.users[0].create(number)
    }

    /// Returns the pool that a user swaps in.
    fn pool_of(&self, user: usize) -> Address {
        let number = if user.is_multiple_of(3) { 0 } else { user as u64 / 3 % self.pool_count };
        self.users[0].create(2 + number)
    }

    fn transaction(
        &mut self,
        user: usize,
        to: TxKind,
        input: Vec<u8>,
        value: U256,
    ) -> UserTransaction {
        let nonce = self.nonces[user];
        self.nonces[user] += 1;
        let gas_limit = match to {
            TxKind::Create => self.gas_limits.creation,
            TxKind::Call(_) if input.is_empty() => self.gas_limits.transfer,
            TxKind::Call(_) => self.gas_limits.call,
        };
        let input = input.into();
        (user, TxEip1559 { nonce, gas_limit, to, value, input, ..TxEip1559::default() })
    }
}

fn call_data(signature: &str, words: &[B256]) -> Vec<u8> {
    [&keccak256(signature)[..4], &words.iter().flat_map(|word| word.0).collect::<Vec<_>>()].concat()
}

fn word(value: u128) -> B256 {
    U256::from(value).into()
}
