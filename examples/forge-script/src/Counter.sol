// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.30;

contract Counter {
    uint256 public number;

    event Incremented(uint256 number);

    function increment() external {
        number += 1;
        emit Incremented(number);
    }
}
