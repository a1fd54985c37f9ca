"""Serves the state before a mainnet block, from the pack `mainnet-blocks.tar.zst`."""

import json
import struct
import subprocess
from pathlib import Path

from nodes import Json

PACK = "mainnet-blocks.tar.zst"


def extract(pack: Path, name: str) -> bytes:
    """Returns a file of the pack."""
    return subprocess.check_output(["tar", "--zstd", "-xOf", pack, f"pevm/{name}"])


def read(pack: Path, name: str) -> Json:
    """Returns a JSON file of the pack."""
    return json.loads(extract(pack, name))


def block_hashes(pack: Path, number: int) -> dict[int, str]:
    """Returns the hashes that a block may read with `BLOCKHASH`, by number."""
    older = read(pack, "block_hashes_older.json").get(str(number), {})
    # The bincode file has a count of one byte. Each entry has a marker, a 32-bit number, a length and a hash.
    entries = struct.iter_unpack("<xIx32s", extract(pack, "block_hashes.bincode")[1:])
    return {int(at): block_hash for at, block_hash in older.items()} | {at: f"0x{raw.hex()}" for at, raw in entries}


class Mainnet:
    """A node whose head is the parent of a block, and that knows the values which this block reads."""

    def __init__(self, pack: Path, number: int) -> None:
        self.block = block = read(pack, f"complete/{number}/block.json")
        self.accounts, self.codes = read(pack, f"complete/{number}/pre_state.json"), read(pack, "bytecodes.json")
        self.head = {**block, "number": hex(number - 1), "hash": block["parentHash"], "transactions": []}
        self.blocks = {hex(at): {**self.head, "number": hex(at), "hash": it} for at, it in block_hashes(pack, number).items()}
        self.blocks |= {"latest": self.head, hex(number - 1): self.head, hex(number): block}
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
            "eth_getBlockByNumber": lambda: self.blocks.get(params[0]),
            "eth_getBlockByHash": lambda: self.head,
            "eth_getTransactionByHash": lambda: next((tx for tx in self.block["transactions"] if tx["hash"] == params[0]), None),
            "eth_getBalance": lambda: account.get("balance", "0x0"),
            "eth_getTransactionCount": lambda: hex(account.get("nonce", 0)),
            "eth_getCode": lambda: self.codes.get(account.get("code_hash"), "0x"),
            "eth_getStorageAt": lambda: f"0x{int(account.get('storage', {}).get(hex(int(params[1], 16)), '0'), 16):064x}",
        }
        if method not in results:
            return {"error": {"code": -32601, "message": f"the method {method} does not exist"}}
        return {"result": results[method]()}
