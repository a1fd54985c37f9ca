// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.30;

import {Vault, VaultProxy} from "../src/Vault.sol";

interface Vm {
    function startBroadcast() external;
}

contract Deploy {
    function run() external {
        Vm(address(uint160(uint256(keccak256("hevm cheat code"))))).startBroadcast();
        new VaultProxy(address(new Vault()));
    }
}
