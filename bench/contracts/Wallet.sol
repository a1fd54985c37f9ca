// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity 0.8.37;

/// A shared wallet that keeps the ether of its holders. A transfer touches the balances of two holders and no other slot.
contract Wallet {
    mapping(address => uint256) public balanceOf;
    /// Number of hashes that each call computes in addition to its work.
    uint256 public immutable weight;

    event Transfer(address indexed from, address indexed to, uint256 value, bytes32 digest);

    constructor(uint256 hashes) {
        weight = hashes;
    }

    function deposit() external payable {
        balanceOf[msg.sender] += msg.value;
        emit Transfer(address(0), msg.sender, msg.value, work(msg.sender));
    }

    /// Deposits an equal part of the value for each holder.
    function depositFor(address[] calldata holders) external payable {
        uint256 part = msg.value / holders.length;
        require(part * holders.length == msg.value, "the value has no equal parts");
        for (uint256 i = 0; i < holders.length; i++) {
            balanceOf[holders[i]] += part;
        }
    }

    function withdraw(uint256 value) external {
        balanceOf[msg.sender] -= value;
        emit Transfer(msg.sender, address(0), value, work(msg.sender));
        (bool paid,) = msg.sender.call{value: value}("");
        require(paid, "the holder refused the payment");
    }

    function transfer(address to, uint256 value) external {
        balanceOf[msg.sender] -= value;
        balanceOf[to] += value;
        emit Transfer(msg.sender, to, value, work(to));
    }

    /// Computes a chain of `weight` hashes. Each input has 96 bytes, because nodes cache the hashes of 64 bytes.
    function work(address other) private view returns (bytes32 digest) {
        uint256 hashes = weight;
        assembly ("memory-safe") {
            let input := mload(0x40)
            mstore(add(input, 32), caller())
            mstore(add(input, 64), other)
            for {} hashes { hashes := sub(hashes, 1) } {
                mstore(input, digest)
                digest := keccak256(input, 96)
            }
        }
    }
}
