// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity 0.8.37;

/// An election in which voters pass their votes to other voters, or cast them for candidates.
/// Each account has one slot, so two calls conflict exactly if they name a common account.
contract Voting {
    struct Account {
        bool isVoter;
        bool isCandidate;
        /// Votes that the account can still transfer or cast.
        uint96 votes;
        /// Votes that were cast for the account.
        uint96 tally;
    }

    mapping(address => Account) public accounts;
    address public immutable registrar;
    /// Number of hashes that each transfer and each vote computes in addition to its work.
    uint256 public immutable weight;

    event VoteTransferred(address indexed from, address indexed to, uint96 count, bytes32 digest);
    event VoteCast(address indexed voter, address indexed candidate, bytes32 digest);

    constructor(uint256 hashes) {
        registrar = msg.sender;
        weight = hashes;
    }

    function registerVoters(address[] calldata voters, uint96 votes) external {
        require(msg.sender == registrar, "not the registrar");
        for (uint256 i = 0; i < voters.length; i++) {
            Account storage voter = accounts[voters[i]];
            require(!voter.isVoter, "already a voter");
            voter.isVoter = true;
            voter.votes = votes;
        }
    }

    function registerCandidates(address[] calldata candidates) external {
        require(msg.sender == registrar, "not the registrar");
        for (uint256 i = 0; i < candidates.length; i++) {
            accounts[candidates[i]].isCandidate = true;
        }
    }

    function transferVote(address to, uint96 count) external {
        require(accounts[to].isVoter, "not a voter");
        accounts[msg.sender].votes -= count;
        accounts[to].votes += count;
        emit VoteTransferred(msg.sender, to, count, work(to));
    }

    function castVote(address candidate) external {
        require(accounts[candidate].isCandidate, "not a candidate");
        accounts[msg.sender].votes -= 1;
        accounts[candidate].tally += 1;
        emit VoteCast(msg.sender, candidate, work(candidate));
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
