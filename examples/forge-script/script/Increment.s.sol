// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.30;

import {Counter} from "../src/Counter.sol";

/// The cheatcodes that the script uses. Projects with forge-std inherit from its `Script` instead.
interface Vm {
    function envOr(string calldata name, uint256 defaultValue) external view returns (uint256);
    function startBroadcast(uint256 privateKey) external;
    function stopBroadcast() external;
}

/// Sends `TRANSACTIONS` transactions, 20 by default: the first deploys a counter, and the others increment it.
contract Increment {
    Vm private constant VM = Vm(address(uint160(uint256(keccak256("hevm cheat code")))));
    /// The key of the first development account, which is public.
    uint256 private constant DEVELOPMENT_KEY = 0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80;

    function run() external returns (Counter counter) {
        uint256 count = VM.envOr("TRANSACTIONS", 20);
        require(count > 0, "TRANSACTIONS must be at least 1");
        VM.startBroadcast(VM.envOr("PRIVATE_KEY", DEVELOPMENT_KEY));
        counter = new Counter();
        for (uint256 i = 1; i < count; i++) {
            counter.increment();
        }
        VM.stopBroadcast();
    }
}
