"""Serves the state before a mainnet block, from the pack `mainnet-blocks.tar.zst`."""

import json
import subprocess
from pathlib import Path

from nodes import Json

PACK = "mainnet-blocks.tar.zst"


def read(pack: Path, name: str) -> Json:
    """Returns a JSON file of the pack."""
    return json.loads(subprocess.check_output(["tar", "--zstd", "-xOf", pack, f"pevm/{name}"]))


class Mainnet:
    """A node whose head is the parent of a block, and that knows the values which this block reads."""

    def __init__(self, pack: Path, number: int) -> None:
        block = read(pack, f"complete/{number}/block.json")
        self.accounts, self.codes = read(pack, f"complete/{number}/pre_state.json"), read(pack, "bytecodes.json")
        self.head = {**block, "number": hex(number - 1), "hash": block["parentHash"], "transactions": []}
        self.calls = [
            {"from": tx["from"], "to": tx["to"], "data": tx["input"], "value": tx["value"], "gas": tx["gas"]}
            for tx in block["transactions"]
            if tx["to"] and tx["input"] != "0x"
        ]

    def respond(self, call: Json) -> Json:
        """Returns `{"result": ..}` or `{"error": ..}`."""
        method, params = call["method"], call.get("params") or [""]
        account = self.accounts.get(str(params[0]).lower(), {})
        results = {
            "eth_chainId": lambda: "0x1",
            "eth_blockNumber": lambda: self.head["number"],
            "eth_gasPrice": lambda: self.head["baseFeePerGas"],
            "eth_getBlockByNumber": lambda: self.head,
            "eth_getBlockByHash": lambda: self.head,
            "eth_getBalance": lambda: account.get("balance", "0x0"),
            "eth_getTransactionCount": lambda: hex(account.get("nonce", 0)),
            "eth_getCode": lambda: self.codes.get(account.get("code_hash"), "0x"),
            "eth_getStorageAt": lambda: f"0x{int(account.get('storage', {}).get(hex(int(params[1], 16)), '0'), 16):064x}",
        }
        if method not in results:
            return {"error": {"code": -32601, "message": f"the method {method} does not exist"}}
        return {"result": results[method]()}
