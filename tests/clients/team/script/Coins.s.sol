// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.30;

import {Coin, ERC1967Proxy, Mint} from "../src/Coin.sol";
import {Vm} from "./Deploy.s.sol";

/// Deploys two tokens with the same code. A transaction creates one proxy, and a factory the other.
contract Coins {
    function run() external {
        Vm(address(uint160(uint256(keccak256("hevm cheat code"))))).startBroadcast();
        address implementation = address(new Coin{salt: 0}());
        Coin(address(new ERC1967Proxy(implementation))).initialize("GOLD");
        Coin(new Mint().issue(implementation)).initialize("<img>");
    }
}
