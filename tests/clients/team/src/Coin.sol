// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.30;

contract Coin {
    uint8 public constant decimals = 2;
    string public symbol;
    mapping(address => uint256) public balanceOf;

    event Transfer(address indexed from, address indexed to, uint256 value);

    error TooFewCoins(uint256 wanted, uint256 held);

    function initialize(string calldata ticker) external {
        symbol = ticker;
        balanceOf[msg.sender] = 1_000_000;
        emit Transfer(address(0), msg.sender, 1_000_000);
    }

    function transfer(address to, uint256 amount) external {
        require(amount <= balanceOf[msg.sender], TooFewCoins(amount, balanceOf[msg.sender]));
        balanceOf[msg.sender] -= amount;
        balanceOf[to] += amount;
        emit Transfer(msg.sender, to, amount);
    }
}

contract ERC1967Proxy {
    uint256 private constant SLOT = uint256(keccak256("eip1967.proxy.implementation")) - 1;

    constructor(address target) {
        uint256 slot = SLOT;
        assembly {
            sstore(slot, target)
        }
    }

    fallback(bytes calldata input) external returns (bytes memory) {
        uint256 slot = SLOT;
        address target;
        assembly {
            target := sload(slot)
        }
        (bool succeeded, bytes memory output) = target.delegatecall(input);
        if (succeeded) return output;
        assembly {
            revert(add(output, 32), mload(output))
        }
    }
}

contract Mint {
    function issue(address implementation) external returns (address) {
        return address(new ERC1967Proxy(implementation));
    }
}
