// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.30;

// As in Chainlink's feeds, each round has its own slots, and a proxy names the aggregator.
contract Aggregator {
    uint80 private round;
    mapping(uint80 => int256) private answers;
    mapping(uint80 => uint256) private times;

    function transmit(int256 answer) external {
        answers[++round] = answer;
        times[round] = block.timestamp;
    }

    function latestRoundData() external view returns (uint80, int256, uint256, uint256, uint80) {
        return (round, answers[round], times[round], times[round], round);
    }
}

contract Feed {
    Aggregator private aggregator = new Aggregator();

    function transmit(int256 answer, bool replacesAggregator) external {
        if (replacesAggregator) aggregator = new Aggregator();
        aggregator.transmit(answer);
    }

    function latestRoundData() external view returns (uint80, int256, uint256, uint256, uint80) {
        return aggregator.latestRoundData();
    }
}
