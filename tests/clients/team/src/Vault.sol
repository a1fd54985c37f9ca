// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.30;

contract Vault {
    // The code differs from the artifact's, because it contains this value.
    uint256 public immutable createdAt = block.timestamp;
    mapping(address => uint256) public deposits;

    event Deposited(uint256 amount, address indexed owner, string note);

    error InsufficientDeposit(address owner, uint256 requested, uint256 available);

    function deposit(string calldata note) external payable returns (uint256 total) {
        emit Deposited(msg.value, msg.sender, note);
        return deposits[msg.sender] += msg.value;
    }

    function withdraw(uint256 amount) external {
        require(amount <= deposits[msg.sender], InsufficientDeposit(msg.sender, amount, deposits[msg.sender]));
        deposits[msg.sender] -= amount;
    }
}

contract VaultProxy {
    address private immutable implementation;

    constructor(address target) {
        implementation = target;
    }

    fallback(bytes calldata input) external payable returns (bytes memory) {
        (bool succeeded, bytes memory output) = implementation.delegatecall(input);
        if (succeeded) return output;
        assembly {
            revert(add(output, 32), mload(output))
        }
    }
}
