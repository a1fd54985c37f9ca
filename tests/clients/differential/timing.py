#!/usr/bin/env python3
"""Times what test suites do most, on anvil and on `blockraft anvil`, turn by turn."""

import argparse
import json
import statistics
import time
from collections import defaultdict

from nodes import Node
from steps import SIGNERS, STRANGERS

TURN_COUNT = 3
ROUND_COUNT = 1000


def transaction(node: Node) -> None:
    """a transaction with its receipt"""
    sent = node.call("eth_sendTransaction", {"from": SIGNERS[0], "to": STRANGERS[0], "gas": "0x5208"})
    while not node.call("eth_getTransactionReceipt", sent):
        pass


def revert(node: Node) -> None:
    """a snapshot and its revert"""
    node.call("evm_revert", node.call("evm_snapshot"))


def set_balance(node: Node) -> None:
    """anvil_setBalance"""
    node.call("anvil_setBalance", STRANGERS[0], hex(time.time_ns()))


def main() -> None:
    """Prints the median time of each on both nodes, and the ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("anvil")
    parser.add_argument("blockraft")
    parser.add_argument("-o", "--output", choices=("text", "json"), default="text")
    args = parser.parse_args()
    anvil, blockraft = args.anvil, args.blockraft
    actions = (transaction, revert, set_balance)
    seconds: dict[tuple[str, str], list[float]] = defaultdict(list)
    for command in [[anvil], [blockraft, "anvil"]] * TURN_COUNT:
        node = Node(command)
        try:
            node.wait_until_serving()
            for action in actions:
                for _ in range(ROUND_COUNT):
                    began = time.perf_counter()
                    action(node)
                    seconds[command[0], action.__name__].append(time.perf_counter() - began)
        finally:
            node.stop()
    rows: dict[str, dict[str, float]] = {}
    for action in actions:
        theirs, ours = (statistics.median(seconds[program, action.__name__]) * 1e3 for program in (anvil, blockraft))
        rows[action.__name__] = {"blockraftMs": ours, "anvilMs": theirs, "ratio": ours / theirs}
        if args.output == "text":
            print(f"{action.__doc__:32} blockraft {ours:.2f} ms  anvil {theirs:.2f} ms  {ours / theirs:.2f}x")
    if args.output == "json":
        print(json.dumps(rows))


if __name__ == "__main__":
    main()
