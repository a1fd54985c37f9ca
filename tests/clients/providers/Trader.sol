// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.0;

interface Token {
    function transfer(address to, uint256 amount) external returns (bool);
}

interface Market {
    function token0() external view returns (Token);
    function token1() external view returns (Token);
}

interface Pair is Market {
    function getReserves() external view returns (uint112, uint112, uint32);
    function mint(address to) external returns (uint256);
    function swap(uint256 out0, uint256 out1, address to, bytes calldata data) external;
}

interface Pool is Market {
    function mint(address to, int24 low, int24 high, uint128 amount, bytes calldata data) external returns (uint256, uint256);
    function swap(address to, bool zeroForOne, int256 amount, uint160 limit, bytes calldata data) external returns (int256, int256);
}

/// Provides liquidity to Uniswap V2 pairs and V3 pools, and swaps in them, with its own tokens.
contract Trader {
    uint160 constant LOWEST_PRICE = 4295128740;
    uint160 constant HIGHEST_PRICE = 1461446703485210103287273052203988822378723970341;

    function provideV2(Pair pair, uint256 amount) external {
        pay(pair, int256(amount), int256(amount));
        pair.mint(address(this));
    }

    function provideV3(Pool pool, int24 low, int24 high, uint128 amount) external {
        pool.mint(address(this), low, high, amount, "");
    }

    function swapV2(Pair pair, uint256 amount) external returns (uint256 out) {
        (uint256 reserve0, uint256 reserve1,) = pair.getReserves();
        out = amount * 997 * reserve1 / (reserve0 * 1000 + amount * 997);
        pay(pair, int256(amount), 0);
        pair.swap(0, out, address(this), "");
    }

    function swapV3(Pool pool, bool zeroForOne, int256 amount) external returns (int256, int256) {
        return pool.swap(address(this), zeroForOne, amount, zeroForOne ? LOWEST_PRICE : HIGHEST_PRICE, "");
    }

    function uniswapV3MintCallback(uint256 amount0, uint256 amount1, bytes calldata) external {
        pay(Market(msg.sender), int256(amount0), int256(amount1));
    }

    function uniswapV3SwapCallback(int256 amount0, int256 amount1, bytes calldata) external {
        pay(Market(msg.sender), amount0, amount1);
    }

    function pay(Market market, int256 amount0, int256 amount1) private {
        if (amount0 > 0) market.token0().transfer(address(market), uint256(amount0));
        if (amount1 > 0) market.token1().transfer(address(market), uint256(amount1));
    }
}
